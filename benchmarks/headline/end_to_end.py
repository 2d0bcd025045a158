"""Trains a GPT to the same test loss with one machine, Stretto, DDP and torchft, and times each training as a whole.

    python -m benchmarks.headline.end_to_end [--hosts N]      needs root, torchft 0.2 and opentelemetry-sdk 1.39

The GPT has 10.7 M parameters. The program needs an idle machine, and about 20 minutes of two cores. Each finished
training is a line of end-to-end.jsonl, and is not repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import copy
import math
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import mode
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec
import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline.contenders import (
    ALONE,
    AUTO,
    BF16,
    CONTROL,
    DILOCO,
    ON_STRETTO,
    POWERSGD,
    POWERSGD_RANK,
    RUN,
    TORCHFT,
    joined,
)
from benchmarks.headline.tasks import CONTEXT, WINDOWS, Task, loss_of
from stretto.autotune.progress_model import local_steps
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory

TASK: Final = Task("A GPT of 10.7 M parameters", layers=6, width=384, steps=128, test_every=16)
QUICK_TASK: Final = Task("A tiny GPT", layers=1, width=24, steps=16, test_every=8)
RATES: Final = {"1gbit": "1 Gbit/s", "100mbit": "100 Mbit/s"}
DELAY: Final = "1ms"
RATE_FACTORS: Final = (0.5, 1, 2)
CONTENDERS: Final = (AUTO, DILOCO, BF16, POWERSGD, TORCHFT)


class Setting(Struct, frozen=True):
    """Who trains, on which network, in a comparison of this number of ``hosts``."""

    contender: str
    rate: str
    hosts: int
    lr: float


class Training(Struct, frozen=True):
    """A finished training.

    Attributes:
        curve: the seconds of training until each test, and its loss.
        interval: the most frequent number of local steps; 0 without them.
    """

    setting: Setting
    curve: list[tuple[float, float]]
    interval: int

    @property
    def lowest_loss(self) -> float:
        return min(loss for _, loss in self.curve)


@dataclass(frozen=True)
class Comparison:
    """The trainings with one number of hosts, which share the ``cores`` of this machine."""

    task: Task
    hosts: int
    cores: int
    data: Path | None
    finished: FinishedRuns[Training]

    @property
    def slowdown(self) -> float:
        """How much slower a host is than a core of its own would be."""
        return max(1.0, self.hosts / self.cores)

    @property
    def lr(self) -> float:
        """The learning rate that is best for one machine."""
        trainings = [self._find_or_run(Setting(ALONE, "", self.hosts, self.task.lr * x)) for x in RATE_FACTORS]
        return min(trainings, key=lambda one: one.lowest_loss).setting.lr

    @property
    def target(self) -> float:
        return self.training(ALONE).lowest_loss

    def training(self, contender: str, rate: str = "") -> Training:
        return self._find_or_run(Setting(contender, rate, self.hosts, self.lr))

    def _find_or_run(self, setting: Setting) -> Training:
        if not any(one.setting == setting for one in self.finished.all):
            self.finished.add(self._run(setting))
        return next(one for one in self.finished.all if one.setting == setting)

    def _run(self, setting: Setting) -> Training:
        contender, task = setting.contender, replace(self.task, lr=setting.lr)
        is_alone, target = contender in (ALONE, CONTROL), -math.inf if contender == ALONE else self.target
        size, interval = 1 if is_alone else self.hosts, 0
        if contender in (DILOCO, TORCHFT, CONTROL):
            interval = max(2, self.training(AUTO, [*RATES][-1]).interval)
        model, batches, test = self.task.load(self.data, size)
        test_loss = _TestOfMean(model, test, size)
        with TemporaryDirectory() as folder, Laboratory(self.hosts, rate=setting.rate or "1gbit", delay=DELAY) as lab:
            addresses = [lab.address(host) for host in range(size)]

            def work(group: BenchmarkGroup, _: dict[str, Any]) -> None:
                optimizer = torch.optim.AdamW(model.parameters(), task.lr, fused=True)
                with joined(contender, group, model, optimizer, addresses, folder, interval) as (wrapped, strategy):
                    trainer = _Trainer(task, group, wrapped, optimizer, self.slowdown if is_alone else 1.0)
                    curve = trainer.train(batches[:, group.rank], test_loss, target, strategy)
                group.report(Training(setting, curve, interval or mode(trainer.intervals)))

            (report,) = run_group(size, work, {}, runs=[RUN] * (contender in ON_STRETTO), lab=lab)
        print(setting, flush=True)
        return msgspec.convert(report, Training)


class _TestOfMean:
    """The test loss of the mean of all hosts' weights, with which a training would end now. It changes no weights.

    Between two exchanges, the weights of a single host are worse. Create it before the hosts' processes are forked.
    """

    def __init__(self, model: nn.Module, windows: Tensor, hosts: int) -> None:
        self._model, self._mean, self._windows = model, copy.deepcopy(model), windows
        self._weights = parameters_to_vector(model.parameters()).detach().repeat(hosts, 1)
        self._weights.share_memory_()

    @torch.no_grad()
    def __call__(self, group: BenchmarkGroup) -> float:
        self._weights[group.rank] = parameters_to_vector(self._model.parameters())
        group.barrier()
        loss = 0.0
        if group.rank == 0:
            vector_to_parameters(self._weights.mean(0), self._mean.parameters())
            loss = float(loss_of(self._mean, self._windows))
        return group.gather([loss])[0][0]


class _Trainer:
    """The loop of one host. After each step, it sleeps so that the step takes ``slowdown`` times as long."""

    def __init__(
        self, task: Task, group: BenchmarkGroup, model: nn.Module, optimizer: torch.optim.Optimizer, slowdown: float
    ) -> None:
        self._task, self._group, self._model, self._optimizer, self._slowdown = task, group, model, optimizer, slowdown
        self.intervals: list[int] = []

    def train(
        self, batches: Tensor, test: _TestOfMean, target: float, strategy: Callable[[], str]
    ) -> list[tuple[float, float]]:
        """Trains until the test loss reaches the target. The clock stops during the tests."""
        curve, seconds = [], 0.0
        for first in range(0, len(batches), self._task.test_every):
            self._group.barrier()
            begin = time.perf_counter()
            for step, windows in enumerate(batches[first : first + self._task.test_every], first + 1):
                self._step(step, windows)
                self.intervals.append(local_steps(strategy()) if strategy() else 0)
            self._group.barrier()
            seconds += time.perf_counter() - begin
            loss = test(self._group)
            curve.append((round(seconds, 2), round(loss, 4)))
            if loss <= target:
                break
        return curve

    def _step(self, step: int, windows: Tensor) -> None:
        begin = time.perf_counter()
        self._task.train_step(step, self._model, self._optimizer, windows)
        time.sleep((self._slowdown - 1) * (time.perf_counter() - begin))


def time_to(curve: Sequence[tuple[float, float]], loss: float) -> float:
    """Returns when the loss is reached for the first time, by interpolation; infinity if never.

    >>> time_to([(1.0, 4.0), (3.0, 2.0)], 3.0), time_to([(1.0, 4.0), (3.0, 2.0)], 1.0)
    (2.0, inf)
    """
    for (begin, before), (end, after) in pairwise([curve[0], *curve]):
        if after <= loss:
            return end if before <= loss else begin + (end - begin) * (before - loss) / (before - after)
    return math.inf


def section(comparison: Comparison) -> Section:
    target = comparison.target
    alone = time_to(comparison.training(ALONE).curve, target)

    def cells(training: Training) -> Sequence[str]:
        seconds, (end, loss) = time_to(training.curve, target), training.curve[-1]
        name = training.setting.contender + (f", every {training.interval} steps" if training.interval else "")
        if seconds == math.inf:
            return name, f"not in {end:,.0f} (loss {loss:.4f})", f"below {alone / end:.2f}"
        return name, f"{seconds:,.0f}", f"{alone / seconds:.2f}"

    rows = [
        (network, *cells(comparison.training(name, rate))) for rate, network in RATES.items() for name in CONTENDERS
    ]
    return Section(
        title=f"{comparison.hosts} hosts, to a test loss of {target:.4f}",
        headers=("network", "system", "seconds", "worth in machines"),
        cells=(*(("", *cells(comparison.training(name))) for name in (ALONE, CONTROL)), *rows),
    )


def about(comparison: Comparison) -> str:
    task, sleeps = comparison.task, ""
    if comparison.slowdown > 1:
        sleeps = (
            f" The hosts share {comparison.cores} cores. **So the one machine sleeps** after each step, until the step "
            f"has taken {comparison.slowdown:g} times as long."
        )
    return (
        f"{task.title}, on emulated hosts with a delay of {DELAY} ({machine().processor}).{sleeps} Each host trains "
        f"{WINDOWS * CONTEXT} tokens in a step, with float32, AdamW, and one seed. The constant learning rate is "
        f"{comparison.lr:g}, the best for one machine of {', '.join(f'{task.lr * x:g}' for x in RATE_FACTORS)}. The "
        f"target is the lowest test loss of one machine in {task.steps} steps. Each system trains until the mean of "
        f"its hosts' weights has that loss, and is tested every {task.test_every} steps. The times leave out the start "
        "and the tests.\n\n"
        f"`auto` has no arguments. PowerSGD has rank {POWERSGD_RANK} and one bucket. torchft's DiLoCo sends float32, "
        "and has the paper's outer optimizer. Neither was tuned. Stretto's DiLoCo has `outer=isotropic` and `int4`. "
        "Both have the interval that `auto` used most on the slowest network. The second "
        "row is the control: it shows what the outer step of `auto` gains without a second machine."
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--hosts", type=int, default=2)
    options = pages.parse(parser)
    task = QUICK_TASK if options.quick else TASK
    options.folder.mkdir(exist_ok=True)
    finished = FinishedRuns(options.folder / "end-to-end.jsonl", Training)
    comparison = Comparison(task, options.hosts, len(os.sched_getaffinity(0)), options.data, finished)
    pages.write(
        options.folder, "end-to-end", "Time to the loss of one machine", about(comparison), [section(comparison)]
    )


if __name__ == "__main__":
    pages.run(main)
