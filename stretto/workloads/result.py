"""The job that the agents of ``stretto train`` get, their progress messages and outcomes, and the combined result.

The launcher shares a private folder with its agents. Agents write progress messages to a FIFO there, as JSON lines;
when the FIFO is full, messages are dropped, so that training does not slow down. At its end each agent writes its
outcome to a file, which appears only when it is complete.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import msgspec
import torch

from stretto.core.decoding import decode_msgpack
from stretto.core.linux import usable_cores


class Baseline(msgspec.Struct, frozen=True):
    """The ``value`` of a ``metric`` that a simple ``method`` reaches on the test data."""

    method: str
    metric: str
    value: float


class Job(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The training job of an agent.

    Attributes:
        batch_size: samples of one agent in a step.
        folder: the folder that is shared with the launcher.
        tests: test the model after every epoch, and not only at the end.
        has_curve: test it four times per epoch, for a chart.
        threads: number of torch threads.
        prepared: a file with the data as the command has read them; see :mod:`prepared_data`.
        saved_model: the file to which the trained model is written; none by default.
        settings: of a run that is resumed, where they differ from those of the workload.
        baseline: for the result.
    """

    workload: str
    model: str
    strategy: str
    link: str
    batch_size: int
    seed: int
    folder: str
    data: str | None = None
    epochs: int | None = None
    seconds: float | None = None
    target: float | None = None
    tests: bool = True
    has_curve: bool = False
    threads: int = 1
    prepared: str | None = None
    saved_model: str | None = None
    settings: dict[str, Any] = {}
    baseline: Baseline | None = None


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """A progress message, which each agent sends several times a second.

    Attributes:
        rank: number of the agent in the launch.
        agents: current number of agents.
        samples: samples that this agent trained in this session.
        seconds: training time of the run, with earlier sessions.
        loss: of the last batch.
        accuracy: result of the last test.
        sent_training: see :class:`Result`.
        earlier: the part of ``seconds`` from earlier sessions.
        done, seconds_left: the share of the epochs or of the time limit that is over, and the expected time for the
            rest. A target can end the training earlier.
    """

    rank: int
    agents: int
    step: int
    epoch: int
    samples: int
    seconds: float
    loss: float
    accuracy: float | None
    sent_training: int
    waiting: float
    earlier: float = 0.0
    done: float = 0.0
    seconds_left: float | None = None


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one agent. For the other fields see :class:`Result`.

    Attributes:
        samples: samples that this process trained.
        trained: samples that all agents trained, from the record of trained samples (``proof``).
        before: samples and seconds of earlier sessions, if the run resumed from a checkpoint. ``trained`` and
            ``seconds`` include them.
    """

    rank: int
    agents: int
    steps: int
    samples: int
    trained: int
    proof: str
    seconds: float
    accuracy: float
    loss: float
    rmse: float | None = None
    floor: float | None = None
    metrics: dict[str, float] = {}
    metrics_by_type: dict[str, dict[str, float]] = {}
    bytes_sent: int
    bytes_received: int
    wire_sent: int
    wire_received: int
    waiting: float
    sent_training: int
    sent_by_allreduce: int
    allreduce_steps: int
    last_strategy: str
    codec_seconds: float
    cpu_seconds: float = 0.0
    dense: int
    coded: int
    staleness: dict[int, int] = {}
    rate: float
    digest: str
    curve: list[tuple[float, int, float]] = []
    before: tuple[int, float] = (0, 0.0)


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a training run. Lists have one entry for each agent, ordered by rank.

    Attributes:
        batch_size: samples of one agent in a step.
        steps: number of optimizer steps.
        samples: samples trained by all agents together.
        seconds: training time, without loading data and testing.
        before: samples and seconds of earlier sessions, if the run resumed from a checkpoint. ``samples`` and
            ``seconds`` include them.
        accuracy, loss: on the test data, at the end.
        rmse: root of the loss if it is a mean squared error; null otherwise.
        floor: lowest possible RMSE; null if it is not known.
        ratio: ``rmse`` divided by ``floor``.
        metrics: other metrics of the workload on the test data, by name.
        metrics_by_type: for a tagger, these metrics for each type of entity, and its ``support``: how many there are.
        baseline: the result of the strongest simple method; null if the workload has none.
        reached: whether the target accuracy was reached; null without a target.
        proof: text about how often each sample was trained, from the record of trained samples.
        finished: numbers of the agents in the lists.
        bytes_sent, bytes_received: counted by Stretto, including all headers.
        wire_sent, wire_received: counted by the operating system for the interface or the sockets.
        sent_training: bytes of the strategy, without the traffic of the start. An all-reduce in shared memory counts
            as much as in a ring.
        sent_by_allreduce, allreduce_steps: the bytes and steps of uncompressed all-reduce in a ring, for the samples
            of this session.
        last_strategy: the strategy at the end, which ``auto`` may have chosen.
        codec_seconds: CPU time of the codecs.
        cpu_seconds: CPU time of the agent and its communicator.
        dense, coded: bytes before and after compression; 0 without a codec.
        staleness: for parameter servers, the number of pushes of all agents by their staleness (in pushes).
        rate: network rate in bytes per second, as measured by the agents.
        computing, waiting: seconds; waiting is the time for other agents, computing the rest.
        digests: checksums of the weights; equal checksums mean equal bits.
        curve: the seconds, the samples and the held-out loss at each test of this session.
    """

    workload: str
    model: str
    strategy: str
    agents: int
    link: str
    seed: int
    batch_size: int
    steps: int
    samples: int
    seconds: float
    before: tuple[int, float] = (0, 0.0)
    accuracy: float
    loss: float
    rmse: float | None
    floor: float | None
    ratio: float | None
    metrics: dict[str, float] = {}
    metrics_by_type: dict[str, dict[str, float]] = {}
    baseline: Baseline | None = None
    reached: bool | None
    proof: str
    finished: list[int]
    bytes_sent: list[int]
    bytes_received: list[int]
    wire_sent: list[int]
    wire_received: list[int]
    sent_training: list[int]
    sent_by_allreduce: list[int]
    allreduce_steps: int
    last_strategy: str
    codec_seconds: list[float]
    cpu_seconds: list[float]
    dense: list[int]
    coded: list[int]
    staleness: dict[int, int]
    rate: float
    computing: list[float]
    waiting: list[float]
    digests: list[str]
    curve: list[tuple[float, int, float]] = []
    versions: dict[str, str]
    machine: dict[str, str | int]

    @property
    def speed(self) -> float:
        """Samples per second of all agents together, in this session."""
        samples, seconds = self.session
        return samples / seconds if seconds > 0 else 0.0

    @property
    def session(self) -> tuple[int, float]:
        """Samples and seconds of this session."""
        return self.samples - self.before[0], self.seconds - self.before[1]


def combine(job: Job, outcomes: Sequence[Outcome]) -> Result:
    """Combines the outcomes of all agents, ordered by rank, into one result."""
    first, seconds = outcomes[0], max(o.seconds for o in outcomes)
    return Result(
        workload=job.workload,
        model=job.model,
        strategy=job.strategy,
        agents=len(outcomes),
        link=job.link,
        seed=job.seed,
        batch_size=job.batch_size,
        steps=first.steps,
        samples=first.trained,
        seconds=seconds,
        before=first.before,
        accuracy=first.accuracy,
        loss=first.loss,
        rmse=first.rmse,
        floor=first.floor,
        ratio=first.rmse / first.floor if first.rmse and first.floor else None,
        metrics=first.metrics,
        metrics_by_type=first.metrics_by_type,
        baseline=job.baseline,
        reached=None if job.target is None else first.accuracy >= job.target,
        proof=first.proof,
        finished=[o.rank for o in outcomes],
        bytes_sent=[o.bytes_sent for o in outcomes],
        bytes_received=[o.bytes_received for o in outcomes],
        wire_sent=[o.wire_sent for o in outcomes],
        wire_received=[o.wire_received for o in outcomes],
        sent_training=[o.sent_training for o in outcomes],
        sent_by_allreduce=[o.sent_by_allreduce for o in outcomes],
        allreduce_steps=max(o.allreduce_steps for o in outcomes),
        last_strategy=first.last_strategy,
        codec_seconds=[o.codec_seconds for o in outcomes],
        cpu_seconds=[o.cpu_seconds for o in outcomes],
        dense=[o.dense for o in outcomes],
        coded=[o.coded for o in outcomes],
        staleness=first.staleness,
        rate=first.rate,
        computing=[max(0.0, o.seconds - o.waiting) for o in outcomes],
        waiting=[o.waiting for o in outcomes],
        digests=[o.digest for o in outcomes],
        curve=first.curve,
        versions=versions(),
        machine=machine(),
    )


def versions() -> dict[str, str]:
    """Returns the versions of the software that can influence a result."""
    try:
        ours = version("stretto")
    except PackageNotFoundError:
        ours = "not installed"
    return {"stretto": ours, "torch": str(torch.__version__), "python": platform.python_version()}


def machine() -> dict[str, str | int]:
    """Returns a description of this machine without the name of the host."""
    return {"system": platform.platform(), "processor": platform.machine(), "cores": usable_cores()}


PROGRESS_FIFO = "news"


class ProgressPipe:
    """Writes an agent's progress messages to the FIFO; does nothing if there is no reader."""

    def __init__(self, folder: Path) -> None:
        try:
            self._pipe = os.open(folder / PROGRESS_FIFO, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            self._pipe = -1

    def send(self, progress: Progress) -> None:
        """Sends a message, or drops it if the FIFO is full or the reader has gone.

        A message is shorter than PIPE_BUF, so it is written completely or not at all.
        """
        if self._pipe < 0:
            return
        try:
            os.write(self._pipe, msgspec.json.encode(progress) + b"\n")
        except BlockingIOError, BrokenPipeError:
            return

    def close(self) -> None:
        if self._pipe >= 0:
            os.close(self._pipe)
            self._pipe = -1


def write_outcome(folder: Path, outcome: Outcome) -> None:
    """Writes the outcome of an agent. It gets its final name last, so the launcher never sees an incomplete file."""
    path = folder / f"outcome-{outcome.rank}"
    path.with_suffix(".part").write_bytes(msgspec.msgpack.encode(outcome))
    path.with_suffix(".part").replace(path)


def read_outcomes(folder: Path, agents: int) -> Iterator[Outcome]:
    """Yields the outcomes by rank; agents that did not write one are left out."""
    for rank in range(agents):
        path = folder / f"outcome-{rank}"
        if path.exists():
            yield decode_msgpack(path.read_bytes(), Outcome)
