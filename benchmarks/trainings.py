"""Trains a workload with four agents, on this machine or on emulated hosts, and measures it at intervals.

At each measurement the agents save their weights, and the clock stops meanwhile. The models are tested when the
training is over, so that tests do not influence the measured times and traffic. The tested model is the mean of the
agents' weights, which all agents would have if training ended there. Equal weights are tested only once.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec
import numpy as np
import torch
from msgspec import Struct
from torch import Tensor, nn

from stretto import workloads
from stretto.agent import Agent
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.lab import Laboratory
from stretto.workloads.base import Data, Split
from stretto.workloads.train import count_correct

AGENTS: Final = 4
INTERVAL: Final = 48
"""Steps between two measurements. The length of a run is a multiple of it, and so are exchange intervals or divide it.
"""
SLOW_AGENT: Final = 3
"""Rank of the agent that may be slow."""
_STEP_PER_FORWARD: Final = 3.0
"""Time of a step, relative to its forward pass."""
_MANY_EPOCHS: Final = 1_000_000
_STARTED: Final = "started"


class Training(Struct, frozen=True, kw_only=True):
    """A training.

    Attributes:
        data: folder of the data, if the workload needs one.
        batch_size: samples of an agent in a step.
        slow: times in seconds, and the slowdown of :data:`SLOW_AGENT` from then on.
    """

    workload: str
    model: str
    data: str | None
    strategy: str
    batch_size: int
    steps: int
    seed: int
    lr: float
    slow: tuple[tuple[float, float], ...] = ()


class Mark(Struct, frozen=True, kw_only=True):
    """The state of all agents at a step. The fields are stored in result files.

    Attributes:
        end: after the final synchronization.
        seconds: of the slowest agent.
        waiting, sent: means over agents.
        digest: checksum of the weights of all agents.
        accuracy, loss: of the mean of the weights, on the test data.
    """

    step: int
    end: bool
    seconds: float
    waiting: float
    sent: float
    digest: str
    accuracy: float
    loss: float


class Measurement(Struct, frozen=True, kw_only=True):
    """The state of one agent at a step. Seconds and bytes are totals."""

    step: int
    end: bool
    seconds: float
    waiting: float
    sent: int


class Recorder:
    """Writes the measurements and weights of an agent to files."""

    def __init__(self, agent: Agent, model: nn.Module, folder: Path) -> None:
        self._agent, self._model, self._folder = agent, model, folder
        self._measurements: list[Measurement] = []
        report = agent.report()
        self._waited, self._sent = report.waiting, report.bytes_sent
        self._begin = time.monotonic()

    def record(self, step: int, *, end: bool = False) -> None:
        now, report = time.monotonic(), self._agent.report()
        self._measurements.append(
            Measurement(
                step=step,
                end=end,
                seconds=now - self._begin,
                waiting=report.waiting - self._waited,
                sent=report.bytes_sent - self._sent,
            )
        )
        weights = nn.utils.parameters_to_vector(self._model.parameters())
        weights.detach().numpy().tofile(self._folder / _weights_file(self._agent.label, step, end=end))
        path = self._folder / _measurements_file(self._agent.label)
        path.with_suffix(".new").write_bytes(msgspec.json.encode(self._measurements))
        path.with_suffix(".new").rename(path)  # the file is always complete, also if the agent is killed
        self._begin += time.monotonic() - now


def _measurements_file(label: int) -> str:
    return f"measurements-{label}.json"


def _weights_file(label: int, step: int, *, end: bool) -> str:
    """Returns the name of a file with the weights as float32, in the order of the model's parameters."""
    return f"weights-{label}-{step}{'-end' if end else ''}"


@lru_cache(maxsize=1)
def load(workload: str, data: str | None) -> Data:
    """Returns the data of a workload. Processes that are forked afterwards share them."""
    return workloads.get(workload).load(Path(data) if data else None)


class Trainer:
    """The training in one agent.

    Args:
        run: name of the run that the agents join.
        trace: file for the event log.

    Attributes:
        batches: the batches of this agent, without end.
    """

    def __init__(self, group: BenchmarkGroup, training: Training, run: str, trace: Path | None = None) -> None:
        self._workload = replace(workloads.get(training.workload), lr=training.lr)
        self._is_slow, self._slow = group.rank == SLOW_AGENT, training.slow
        self.agent = agent = group.agent(run, "tcp", trace=trace)
        torch.manual_seed(training.seed)
        model = self._workload.model(training.model)
        self.model, self._optimizer = agent.prepare(model, self._workload.optimizer(model), strategy=training.strategy)
        train = load(training.workload, training.data).train
        self.batches = agent.shard(train, training.batch_size, _MANY_EPOCHS, training.seed)
        agent.mean(0.0)  # waits for all agents, so that the clocks start together
        self._begin = time.monotonic()

    def step(self, x: Tensor, y: Tensor) -> None:
        """Trains one batch."""
        before = time.monotonic()
        loss = self._workload.loss(self.model(x), y)
        if self._is_slow and self._slow:
            slowdown = next((factor for at, factor in reversed(self._slow) if before - self._begin >= at), 1.0)
            time.sleep((slowdown - 1) * _STEP_PER_FORWARD * (time.monotonic() - before))
        loss.backward()
        self.agent.observe(loss.detach())
        self._optimizer.step()
        self._optimizer.zero_grad()


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs in each agent."""
    training = msgspec.convert(options["training"], Training)
    trainer = Trainer(group, training, "training", Path(options["trace"]) if options["trace"] else None)
    group.report(_STARTED)
    recorder = Recorder(trainer.agent, trainer.model, Path(options["folder"]))
    for step, (x, y) in enumerate(trainer.batches, 1):
        trainer.step(x, y)
        if step % INTERVAL == 0:
            recorder.record(step)
        if step == training.steps:
            break
    trainer.agent.synchronize()
    recorder.record(training.steps, end=True)
    trainer.agent.leave()


class Tester:
    """Tests the models of a workload.

    Args:
        known: accuracy and loss by the checksum of weights that were tested before.
        samples: number of test samples; by default all.
    """

    def __init__(
        self,
        workload: str,
        model: str,
        data: Path | None,
        known: dict[str, tuple[float, float]] | None = None,
        samples: int | None = None,
    ) -> None:
        self._workload, self._model, self._data, self._samples = workloads.get(workload), model, data, samples
        self._known = {} if known is None else known
        self._split: Split | None = None

    def test(self, weights: Sequence[np.ndarray[tuple[int], np.dtype[np.float32]]]) -> tuple[str, float, float]:
        """Returns the checksum of all agents' weights, and the accuracy and loss of their mean."""
        digest = hashlib.blake2b(b"".join(w.tobytes() for w in weights), digest_size=8).hexdigest()
        if digest not in self._known:
            mean = np.mean(weights, axis=0, dtype=np.float64).astype(np.float32)
            self._known[digest] = self._evaluate(torch.from_numpy(mean))
        return digest, *self._known[digest]

    def _evaluate(self, weights: Tensor) -> tuple[float, float]:
        if self._split is None:
            x, y = load(self._workload.name, str(self._data) if self._data else None).test
            self._split = x[: self._samples], y[: self._samples]
        model = self._workload.model(self._model)
        nn.utils.vector_to_parameters(weights, model.parameters())
        correct, loss, count = count_correct(self._workload, model, *self._split)
        return correct / count, loss / count


def train(
    training: Training,
    tester: Tester,
    *,
    lab: Laboratory | None = None,
    trace: Path | None = None,
    limit: float | None = None,
    on_start: Callable[[], object] = lambda: None,
    only_end: bool = False,
) -> list[Mark]:
    """Runs a training and tests its models.

    Args:
        lab: an emulated network with a host for each agent; by default the agents are on this machine without one.
        trace: file for the event log.
        limit: seconds after which the training is stopped.
        on_start: called when the training begins.
        only_end: test only the final model. Otherwise every second one of many is tested, because tests take time.

    Raises:
        ScriptFailed: an agent failed (its error has been printed), or nothing was measured within the limit.
    """
    load(training.workload, training.data)
    with TemporaryDirectory(prefix="stretto-training-") as name:
        folder = Path(name)
        options = {"training": msgspec.to_builtins(training), "folder": name, "trace": str(trace) if trace else None}
        for _ in run_group(AGENTS, run_process, options, runs=("training",), lab=lab, limit=limit):
            on_start()
        paths = [folder / _measurements_file(n) for n in range(AGENTS)]
        if not all(path.exists() for path in paths):
            raise ScriptFailed(
                f"{training.strategy} made fewer than {INTERVAL} steps within {limit} s; is this machine busy?"
            )
        measurements = [msgspec.json.decode(path.read_bytes(), type=list[Measurement]) for path in paths]
        together = list(zip(*measurements, strict=False))  # if the run was stopped, some agents have one more
        if only_end:
            together = together[-1:]
        elif len(together) > 8:
            together = together[1:-1:2] + together[-1:]
        return [_mark(folder, one, tester) for one in together]


def _mark(folder: Path, measurements: Sequence[Measurement], tester: Tester) -> Mark:
    step, end = measurements[0].step, measurements[0].end
    weights = [np.fromfile(folder / _weights_file(n, step, end=end), np.float32) for n in range(AGENTS)]
    digest, accuracy, loss = tester.test(weights)
    return Mark(
        step=step,
        end=end,
        seconds=max(one.seconds for one in measurements),
        waiting=sum(one.waiting for one in measurements) / AGENTS,
        sent=sum(one.sent for one in measurements) / AGENTS,
        digest=digest,
        accuracy=accuracy,
        loss=loss,
    )
