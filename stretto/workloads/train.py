"""The training loop that ``stretto train`` runs in each agent: that of a user's script, with measurements."""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import starmap
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from stretto.autotune.auto import parse_strategy_or_auto
from stretto.core import Strategy
from stretto.core.devices import CPU
from stretto.core.tensor_info import derive_seed
from stretto.strategies.server_options import ServerOptions
from stretto.workloads import learning_rate
from stretto.workloads import saved_model as saved_models
from stretto.workloads.agent_protocol import Agent, Report, Shard
from stretto.workloads.allreduce_traffic import AllReduceTraffic, steps_for
from stretto.workloads.base import IGNORED, Data, Split, Workload
from stretto.workloads.best_weights import BestWeights
from stretto.workloads.phases import phase, tracked
from stretto.workloads.result import Outcome, Progress
from stretto.workloads.saved_model import Description
from stretto.workloads.type_metrics import TypeMetrics

UNLIMITED_EPOCHS = 1_000_000
"""Number of epochs if a time limit ends the training."""

MAX_EPOCHS_FACTOR = 20
"""With only a target accuracy, training ends after this many times the workload's default number of epochs."""

CLOCK_CHECK_STEPS = 10
"""Steps after which the agents compare their clocks; more if they synchronize less often."""

PROGRESS_INTERVAL = 0.2
"""Seconds between two progress messages."""

TEST_BATCH_SIZE = 250
"""Batch size for tests."""


@dataclass(frozen=True, slots=True)
class Score:
    """The result of a test. ``metrics``: those of the workload, by name; ``by_type``: those of each type."""

    accuracy: float
    loss: float
    metrics: Mapping[str, float] = field(default_factory=dict)
    by_type: Mapping[str, dict[str, float]] = field(default_factory=dict)

    @property
    def main(self) -> float:
        """The first metric of the workload, or the accuracy. Higher is better."""
        return next(iter(self.metrics.values()), self.accuracy)


class TrainingStats:
    """Counts what an agent has trained, and the training time of the run, without the time of tests.

    Its state also has the description of the model, which predictions from a checkpoint need, and its best weights.
    """

    def __init__(
        self,
        agent: Agent,
        samples: int,
        description: Description,
        allreduce: AllReduceTraffic,
        shared_bytes: Callable[[], int] = int,
    ) -> None:
        self.agent = agent
        self._allreduce = allreduce
        self._shared_bytes = shared_bytes
        self._curve: dict[int, tuple[float, int, float]] = {}
        self._description = description
        self.trained = 0
        self.best = BestWeights()
        self._samples = samples
        self._waited_before = 0.0
        self._sent_before = 0
        self._begin = time.monotonic()
        self._agreed = 0.0
        self._earlier = 0.0
        self._before: tuple[int, float] | None = None
        self._planned = 0
        self._time_limit: float | None = None
        self._testing = 0.0

    def start(self, planned: int = 0, time_limit: float | None = None) -> None:
        """Starts the clock of a training that ends after ``planned`` samples or at the time limit, if not before."""
        self._planned = planned
        self._time_limit = time_limit
        report = self.agent.report()
        self._waited_before = report.waiting
        self._sent_before = report.bytes_sent + self._shared_bytes()
        self._begin = time.monotonic()

    def record_test(self, samples: int, loss: float) -> None:
        """Adds a point to the curve. All agents together have trained ``samples``."""
        self._curve[samples] = self.seconds(), samples, loss

    def mean_seconds(self) -> float:
        """Returns the mean of the clocks of all agents."""
        self._agreed = self.agent.mean(self.seconds())
        return self._agreed

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for checkpoints and joining agents."""
        state = {"seconds": self._agreed, saved_models.STATE_KEY: self._description.to_text()}
        best = self.best.state_dict()
        return state | {"best": best} if best else state  # (a checkpoint of format 1 has no best weights)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises DataError if the state is of a training with other classes, characters and so on."""
        self._description.check_same_data(state.get(saved_models.STATE_KEY))
        self.best.load_state_dict(state.get("best", {}))
        self._agreed = self._earlier = float(state["seconds"])
        self._begin = time.monotonic() - self._agreed
        self._before = None

    def record_batch(self, shard: Shard, samples: int) -> None:
        """Counts a trained batch. The first one shows where this session began."""
        self.trained += samples
        self._allreduce.count(shard.sample_progress, self.agent.size)
        if self._before is None:
            self._before = shard.sample_progress[0], self._earlier

    def seconds(self) -> float:
        return time.monotonic() - self._begin

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stops the clock and the counting of waiting time while the context is open."""
        since, waited = self.seconds(), self.agent.report().waiting
        yield
        pause = self.seconds() - since
        self._begin += pause
        self._testing += pause
        self._waited_before += self.agent.report().waiting - waited

    def _share(self, samples: int, seconds: float) -> float:
        """Returns how much of the way to the nearest limit these samples and seconds are."""
        return min(1.0, max(samples / (self._planned or math.inf), seconds / (self._time_limit or math.inf)))

    def _seconds_left(self, done: float) -> float | None:
        """Returns the time to the nearest limit at the pace of this session, with its tests."""
        gained = done - self._share(*self._before) if self._before else 0.0
        return (self.seconds() - self._earlier + self._testing) * (1 - done) / gained if gained > 0 else None

    def progress(self, shard: Shard, loss: float, accuracy: float | None) -> Progress:
        report = self.agent.report()
        done = self._share(shard.sample_progress[1], self.seconds())
        return Progress(
            rank=self.agent.label,
            agents=self.agent.size,
            step=self.agent.steps,
            epoch=max(0, shard.sample_progress[1] - 1) // self._samples,
            samples=self.trained,
            seconds=self.seconds(),
            loss=loss,
            accuracy=accuracy,
            sent_training=report.bytes_sent + self._shared_bytes() - self._sent_before,
            waiting=report.waiting - self._waited_before,
            earlier=self._earlier,
            done=done,
            seconds_left=self._seconds_left(done),
        )

    def outcome(
        self,
        last: Progress,
        shard: Shard,
        score: Score,
        report: Report,
        *,
        rmse: float | None,
        floor: float | None,
    ) -> Outcome:
        if self.trained:  # (with local steps, the last samples count only at the last exchange)
            self._allreduce.count(shard.sample_progress, last.agents)
        return Outcome(
            rank=last.rank,
            agents=last.agents,
            steps=last.step,
            samples=last.samples,
            trained=shard.sample_progress[1],
            proof=shard.proof(),
            seconds=last.seconds,
            accuracy=score.accuracy,
            loss=score.loss,
            rmse=rmse,
            floor=floor,
            metrics=dict(score.metrics),
            metrics_by_type=dict(score.by_type),
            bytes_sent=report.bytes_sent,
            bytes_received=report.bytes_received,
            wire_sent=report.wire_sent,
            wire_received=report.wire_received,
            waiting=last.waiting,
            sent_training=last.sent_training,
            sent_by_allreduce=self._allreduce.sent,
            allreduce_steps=self._allreduce.steps,
            last_strategy=str(self.agent.strategy),
            curve=list(self._curve.values()),
            codec_seconds=report.codec_cpu,
            cpu_seconds=time.process_time() + report.communicator_cpu,
            dense=report.dense,
            coded=report.coded,
            staleness=report.staleness,
            rate=self.agent.network.rate,
            digest=self.agent.digest(),
            before=self._before or (shard.sample_progress[1], self._earlier),
        )


def train(
    agent: Agent,
    workload: Workload,
    model_name: str,
    *,
    strategy: str = "allreduce",
    epochs: int | None = None,
    seconds: float | None = None,
    target: float | None = None,
    tests: bool = True,
    has_curve: bool = False,
    shared_bytes: Callable[[], int] = int,
    batch_size: int | None = None,
    seed: int = 0,
    data: Path | None = None,
    progress: Callable[[Progress], None] = lambda _: None,
    saved_model: Path | None = None,
) -> Outcome:
    """Trains until ``epochs``, ``seconds`` or ``target`` is reached. All agents stop at the same step.

    Args:
        target: accuracy on the test data, from 0 to 1.
        tests: test the model after every epoch (four times per epoch with a ``target``), and not only at the end.
        has_curve: test it four times per epoch in any case.
        shared_bytes: returns the payload that the agent has exchanged through shared memory.
        batch_size: samples of this agent in a step; by default the workload's batch size, divided by the agents.
        data: the file or folder of the data, if the workload needs one.
        progress: called with a progress message several times a second.
        saved_model: the file to which the first agent writes the trained model.
    """
    workload = workload.with_model(model_name)
    loaded = workload.load(data)
    samples = len(loaded.train[1])
    requested, batch_size = batch_size, batch_size or workload.batch_size_for(agent.size)
    epochs = epochs or _default_epochs(workload.epochs_for(samples), seconds, target)
    tests_an_epoch = 0 if not tests else 4 if has_curve or target is not None else 1

    model, device = _create_model(workload, model_name, loaded, strategy, seed, agent.device)
    description = saved_models.describe(workload, model_name, loaded)
    stats = TrainingStats(agent, samples, description, AllReduceTraffic(model, samples, batch_size), shared_bytes)
    model, optimizer, _ = agent.prepare(model, workload.optimizer(model), stats, strategy=strategy, own_random=False)
    planned = samples * epochs if workload.decays and seconds is None and target is None else None
    set_learning_rate = learning_rate.schedule(optimizer, workload.lr, planned)
    torch.manual_seed(derive_seed(seed, agent.label))  # agents drop out different units
    agent.mean(0.0)  # waits for all agents, so that the clocks start together
    stats.start(samples * epochs, seconds)
    evaluator = _Evaluator(
        agent,
        stats,
        lambda split: evaluate(agent, workload, model, split, loaded),
        lambda: shard.sample_progress[1],
        model,
        loaded,
        tests,
        target,
        seconds,
    )
    shard: Shard = agent.shard(
        loaded.training_set(),
        batch_size,
        epochs=epochs,
        seed=seed,
        shuffle=workload.shuffle,
        meet=samples // (tests_an_epoch or 4),
        on_meet=evaluator.on_barrier,
    )
    last_progress, loss = -PROGRESS_INTERVAL, torch.tensor(0.0)
    for x, y in shard:
        if evaluator.over:
            break
        loss = workload.loss(model(x.to(device)), y.to(device))
        _backward(loss, model, workload.greatest_norm)
        agent.observe(loss.detach())
        set_learning_rate(shard.sample_progress[0])
        optimizer.step()
        optimizer.zero_grad()

        # Decisions that must be equal on all agents depend only on the shard's progress, which all agents share. The
        # steps of an agent that joined later differ.
        before, after = (trained * tests_an_epoch // samples for trained in shard.sample_progress)
        stats.record_batch(shard, len(y))
        now = stats.seconds()
        if now - last_progress >= PROGRESS_INTERVAL:
            last_progress = now
            progress(stats.progress(shard, loss.item(), evaluator.accuracy))
        if not shard.lockstep:
            continue
        if after > before and evaluator.test():
            break
        batch = agent.size * (requested or workload.batch_size_for(agent.size))
        before, after = (steps_for(trained, samples, batch) // CLOCK_CHECK_STEPS for trained in shard.sample_progress)
        if seconds is not None and after > before and stats.mean_seconds() >= seconds:
            break

    agent.synchronize()
    report, last = agent.report(), stats.progress(shard, loss.item(), evaluator.accuracy)
    score = evaluator.final_result()
    if saved_model is not None and agent.rank == 0:
        saved_models.write(saved_model, description, model)
        if workload.page is not None:
            saved_models.write_page(saved_model.with_suffix(".html"), workload.page(copy.deepcopy(model).cpu(), loaded))
    progress(msgspec.structs.replace(last, accuracy=score.accuracy, seconds_left=None))
    rmse = math.sqrt(score.loss) if workload.reports_rmse else None
    return stats.outcome(last, shard, score, report, rmse=rmse, floor=loaded.floor)


def _backward(loss: Tensor, model: nn.Module, greatest_norm: float | None) -> None:
    loss.backward()
    if greatest_norm is not None:
        nn.utils.clip_grad_norm_(model.parameters(), greatest_norm)


@phase("creating the model")
def _create_model(
    workload: Workload, name: str, data: Data, strategy: str, seed: int, device: torch.device
) -> tuple[nn.Module, torch.device]:
    """Returns the model and its device. Parameter servers need tables with sparse gradients in CPU memory.

    Metrics are computed in float64, which MPS lacks.
    """
    torch.manual_seed(seed)
    sparse = _sparse_argument(workload, strategy)
    model, device = (
        workload.model(name, **data.model_arguments, **sparse),
        CPU if sparse or device.type == "mps" else device,
    )
    if data.weights:
        model.load_state_dict({**model.state_dict(), **data.weights})
    return model.to(device), device


class _Evaluator:
    """Tests the model with ``evaluate()`` and decides when training is ``over``, equally on all agents.

    With development data, it tests the model on these, and the result is that of the best epoch.
    """

    def __init__(
        self,
        agent: Agent,
        stats: TrainingStats,
        evaluate: Callable[[Split], Score],
        count_samples: Callable[[], int],
        model: nn.Module,
        data: Data,
        tests: bool,
        target: float | None,
        seconds: float | None,
    ) -> None:
        self._agent, self._stats, self._evaluate, self._model = agent, stats, evaluate, model
        self._test_data, self._development = data.test, data.development if tests and target is None else None
        self._tests, self._target, self._seconds = tests, target, seconds
        self._count_samples = count_samples
        self._tested = 0
        self._score: Score | None = None
        self.over = False

    @property
    def accuracy(self) -> float | None:
        """That of the last test."""
        return self._score.accuracy if self._score else None

    def test(self, *, weights_differ: bool = True) -> bool:
        """Tests the model; returns whether it has reached the target.

        Args:
            weights_differ: whether agents may have different weights now. All keep those of the best epoch, so these
                must be equal.
        """
        with self._stats.paused():
            if self._development is not None and weights_differ:
                self._agent.synchronize()
            self._score = self._evaluate(self._development or self._test_data)
            if self._development is not None:
                self._stats.best.record(self._score.main, self._model)
        self._stats.record_test(self._count_samples(), self._score.loss)
        split = "test" if self._development is None else "development"
        self._agent.log({split: {"accuracy": self._score.accuracy, "loss": self._score.loss, **self._score.metrics}})
        self._tested = self._agent.steps
        self.over = self._target is not None and self._score.accuracy >= self._target
        return self.over

    def on_barrier(self) -> None:
        """Called when all agents are at a barrier: tests the model and checks the time limit."""
        if self._tests:
            self.test(weights_differ=False)
        self.over |= self._seconds is not None and self._stats.mean_seconds() >= self._seconds

    def final_result(self) -> Score:
        """Returns the score at the end."""
        if self._development is not None:
            if self._tested != self._agent.steps:  # (with local steps the last exchange can come after the last batch)
                self.test(weights_differ=False)
            self._stats.best.restore(self._model)
        if self._development is not None or self._score is None or self._tested != self._agent.steps:
            with self._stats.paused():
                self._score = self._evaluate(self._test_data)
        if self._development is None:
            self._stats.record_test(self._count_samples(), self._score.loss)
        return self._score


def evaluate(agent: Agent, workload: Workload, model: nn.Module, split: Split, data: Data) -> Score:
    """Returns the score on a split of ``data``, which is equal on all agents. Each agent tests a part of the split.

    If an agent dies during the test, the result covers the parts of the others.
    """
    inputs, targets = (t.tensor_split(agent.size)[agent.rank] for t in split)
    batches = tracked(_test_batches(inputs, targets), "evaluating", math.ceil(len(targets) / TEST_BATCH_SIZE))
    by_type = TypeMetrics(workload, data)
    sums = sum_over_tests(workload, model, starmap(data.batch, batches), by_type.add)
    correct, counted, loss, samples, *others = (agent.mean(x) for x in sums)
    others = [x * agent.size for x in others]  # the metrics take sums, not means
    metrics = workload.metrics(others) if others else {}
    return Score(correct / max(counted, 1e-9), loss / samples, metrics, by_type.of_all_agents(agent))


def count_correct(workload: Workload, model: nn.Module, inputs: Tensor, targets: Tensor) -> tuple[int, float, int]:
    """Returns the number of correct outputs, the sum of their losses, and their number. For text, each character
    counts.
    """
    correct, counted, loss, samples = sum_over_tests(workload, model, _test_batches(inputs, targets))[:4]
    return int(correct), loss / max(samples, 1) * counted, int(counted)


def _test_batches(inputs: Tensor, targets: Tensor) -> Iterable[Split]:
    return zip(inputs.split(TEST_BATCH_SIZE), targets.split(TEST_BATCH_SIZE), strict=True) if len(targets) else ()


@torch.no_grad()
def sum_over_tests(
    workload: Workload,
    model: nn.Module,
    batches: Iterable[Split],
    on_output: Callable[[Any, Tensor], None] = lambda *_: None,
) -> list[float]:
    """Returns sums over test data: correct outputs, targets that count, the losses of the samples, the number of
    samples, and then the sums that the workload has for its own metrics.

    Args:
        on_output: called with the output of the model and the targets of each batch.
    """
    total = [0.0] * (4 + workload.number_of_sums)
    model.eval()
    device = next((p.device for p in model.parameters()), CPU)
    for batch in batches:
        x, y = (one.to(device) for one in batch)
        output, counts = model(x), y != IGNORED
        on_output(output, y)
        correct = int((workload.is_correct(output, y) & counts).sum())
        loss = float(workload.loss(output, y)) * len(y)
        found = (correct, int(counts.sum()), loss, len(y), *workload.sums(output, y))
        total = [a + float(b) for a, b in zip(total, found, strict=True)]
    model.train()
    return total


def _sparse_argument(workload: Workload, strategy: str) -> dict[str, bool]:
    """Returns the model argument for sparse gradients, if the strategy and the model support them."""
    chosen = parse_strategy_or_auto(strategy)
    served = isinstance(chosen, Strategy) and isinstance(chosen.exchange, ServerOptions) and chosen.signal == "gradient"
    return {"sparse": True} if workload.supports_sparse and served else {}


def _default_epochs(usual: int, seconds: float | None, target: float | None) -> int:
    if seconds is not None:
        return UNLIMITED_EPOCHS
    return usual * (1 if target is None else MAX_EPOCHS_FACTOR)
