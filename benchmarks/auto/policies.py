"""Compares the bandit with the ladder and with fixed strategies: real trainings in virtual time.

    python -m benchmarks.auto.policies --data DIR

DIR has fashion-mnist, shakespeare, banking77/train.csv and bike-sharing/hour.csv. The trainings take 15 minutes, and
are kept in policies.jsonl. To measure a policy again, delete its lines there.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Final

from msgspec import Struct

from benchmarks import pages
from benchmarks.auto.ladder import AGENTS, STEP, TARGET, rung_of
from benchmarks.auto.small_tasks import BATCH, TASKS, Replicas
from benchmarks.auto.virtual_time import PHASE, Clock, Learner, Meter, Rule
from benchmarks.finished_runs import FinishedRuns
from stretto.autotune import Auto
from stretto.autotune.ladder import LOCAL_RUNGS
from stretto.errors import DataError
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.strategies import streaming_diloco

MIXES: Final = (
    ("10 Gbit/s",),
    ("100 Mbit/s",),
    ("5 Mbit/s",),
    ("1 Mbit/s",),
    ("10 Gbit/s", "1 Mbit/s"),
    ("5 Mbit/s", "10 Gbit/s"),
)
FIXED: Final = {
    "allreduce": "allreduce",
    **{f"DiLoCo {n}": LOCAL_RUNGS[n] for n in (4, 8, 16, 32, 64)},
    **{f"streaming {n}": str(streaming_diloco(n, 2, n // 2, outer="isotropic", codec="int4")) for n in (8, 16, 32, 64)},
}
POLICIES: Final = ("bandit", "ladder")
_TEST_EVERY: Final = 16
_SMOOTHED: Final = 4
_LIMIT: Final = 3
"""A training is given up after this multiple of the steps of ``allreduce``."""
ABOUT: Final = f"""\
**The trainings are real, and their time is virtual.** {AGENTS} replicas of an MLP with up to 12,000 parameters train
batches of {BATCH} each, with the real codecs and outer optimizers. The real code of the policies decides. The target is
the least test loss of `allreduce` within {TARGET} steps. The loss is tested every {_TEST_EVERY} steps, and averaged
over {_SMOOTHED} tests. Cells have the median and range of three seeds; `inf` means no success in {_LIMIT * TARGET:,}
steps. The ratios are those of medians.

The clock is that of a model with a million parameters and steps of {STEP} s. An exchange takes its forecast time, with
10% noise. Two networks alternate every {PHASE:.0f} s. The exchanges of reviews, of switches and at the end take time.
The CPU time of outer steps and of forecasts is left out, and a switch drops the residuals of the codec. Agents know
the rates of their links. The bandit forecasts with the same simulator, at another CPU cost per byte. Both favor it.

"DiLoCo n" is `diloco(n, outer=isotropic, codec=int4)`. "streaming n" is `streaming_diloco` with the same arguments, two
fragments and an overlap of n/2 steps. The learning rate is constant. Of four rates that differ by factors of 2, it is
the lowest with which `allreduce` came within 2% of the best loss, on another seed. The bandit's constants were chosen
on the first two tasks, with these networks and seeds. The held-out tasks were first trained after that."""


class Run(Struct, frozen=True, omit_defaults=True):
    """A training. That of a fixed strategy is the same on all networks.

    Attributes:
        steps: until the target loss; 0 if it was not reached.
        used: the first step and the short name of each strategy that a policy chose.
    """

    task: str
    seed: int
    who: str
    mix: tuple[str, ...]
    steps: int
    seconds: float = 0.0
    used: tuple[tuple[int, str], ...] = ()


class Curve:
    """The test loss of a training, as a moving average."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._losses = [math.inf]

    def after_step(self) -> float:
        if self._replicas.steps % _TEST_EVERY == 0:
            self._losses.append(self._replicas.test_loss())
        return fmean(self._losses[-_SMOOTHED:])


def _short(strategy: str) -> str:
    rung = rung_of(strategy)
    return f"{'streaming' if rung.overlaps else 'DiLoCo'} {rung.interval}" if "isotropic" in strategy else strategy


def _finish(clock: Clock, strategy: str) -> float:
    """Returns the time at which all agents have the mean of their weights."""
    if rung_of(strategy).overlaps or not clock.exchanges(strategy):
        clock.transfer(LOCAL_RUNGS[16])
    return clock.now


def _fixed_seconds(strategy: str, steps: int, clock: Clock) -> float:
    for _ in range(steps):
        clock.compute()
        if clock.exchanges(strategy):
            clock.exchange(strategy)
    return _finish(clock, strategy)


def _step(replicas: Replicas, policy: Rule | Learner, clock: Clock, meter: Meter) -> None:
    """Makes a step with its exchange. The request for a review travels with the exchange."""
    strategy = policy.strategy
    clock.compute()
    if is_local := rung_of(strategy).interval:
        policy.on_step()
    is_due = clock.exchanges(strategy) and policy.is_due()
    meter.observe(replicas.step(synchronizes=is_due))
    if clock.exchanges(strategy):
        is_due |= policy.has_network_slowed(clock.exchange(strategy))
    if not is_local:
        policy.on_step()
    if is_due:
        policy.decide(meter.report(strategy), clock.review(strategy))
        meter.restart()
        if policy.strategy != strategy:
            clock.switch(strategy, policy.strategy)
            replicas.switch(policy.strategy)


class Trainings:
    """Trains until the least loss that ``allreduce`` has within ``steps`` steps, unless the result is in the file."""

    def __init__(self, path: Path, data: Path | None, steps: int) -> None:
        self._finished = FinishedRuns(path, Run)
        self._data = data
        self._steps = steps
        self._targets: dict[tuple[str, int], float] = {}

    def run(self, task: str, seed: int, who: str, mix: tuple[str, ...] = ()) -> Run:
        for run in self._finished.all:
            if (run.task, run.seed, run.who, run.mix) == (task, seed, who, mix):
                return run
        self._finished.add(self._with_policy(task, seed, who, mix) if mix else self._fixed(task, seed, who))
        return self._finished.all[-1]

    def seconds(self, task: str, seed: int, who: str, mix: tuple[str, ...]) -> float:
        run = self.run(task, seed, who, () if who in FIXED else mix)
        return (run.seconds or _fixed_seconds(FIXED[who], run.steps, Clock(mix, seed))) if run.steps else math.inf

    def _replicas(self, task: str, seed: int, strategy: str) -> tuple[Replicas, Curve]:
        if self._data is None:
            raise DataError("the trainings need data: name its folder with --data")
        replicas = Replicas(TASKS[task], self._data, seed, strategy)
        return replicas, Curve(replicas)

    def _target(self, task: str, seed: int) -> float:
        if (task, seed) not in self._targets:
            replicas, curve = self._replicas(task, seed, "allreduce")
            for _ in range(self._steps):
                replicas.step()
                self._targets[task, seed] = min(curve.after_step(), self._targets.get((task, seed), math.inf))
        return self._targets[task, seed]

    def _fixed(self, task: str, seed: int, who: str) -> Run:
        target = self._target(task, seed)
        replicas, curve = self._replicas(task, seed, FIXED[who])
        while replicas.steps < _LIMIT * self._steps:
            replicas.step()
            if curve.after_step() <= target:
                return Run(task, seed, who, (), replicas.steps)
        return Run(task, seed, who, (), 0)

    def _with_policy(self, task: str, seed: int, who: str, mix: tuple[str, ...]) -> Run:
        target = self._target(task, seed)
        clock = Clock(mix, seed)
        meter = Meter(clock)
        policy = Rule(clock) if who == "ladder" else Learner(Auto(who, seed=seed), clock, meter)
        replicas, curve = self._replicas(task, seed, policy.strategy)
        used: list[tuple[int, str]] = []
        while replicas.steps < _LIMIT * self._steps:
            strategy = policy.strategy
            if not used or used[-1][1] != _short(strategy):
                used.append((replicas.steps, _short(strategy)))
            _step(replicas, policy, clock, meter)
            if curve.after_step() <= target:
                return Run(task, seed, who, mix, replicas.steps, round(_finish(clock, strategy), 1), tuple(used))
        return Run(task, seed, who, mix, 0, used=tuple(used))


def compare(trainings: Trainings, task: str, mixes: Sequence[tuple[str, ...]], seeds: Sequence[int]) -> Section:
    times = {
        who: [sorted(trainings.seconds(task, seed, who, mix) for seed in seeds) for mix in mixes]
        for who in (*FIXED, *POLICIES)
    }
    best = [min(median(times[who][column]) for who in FIXED) for column in range(len(mixes))]
    cells = [(who, *(f"{median(x):,.0f} ({x[0]:,.0f} to {x[-1]:,.0f})" for x in row)) for who, row in times.items()]
    for who in POLICIES:
        ratios = (median(x) / least for x, least in zip(times[who], best, strict=True))
        cells.append((f"**{who} / best fixed**", *(f"{ratio:.2f}" for ratio in ratios)))
    return Section(title=TASKS[task].title, headers=("seconds", *map(", ".join, mixes)), cells=tuple(cells))


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options = pages.parse(parser)
    where = machine()
    trainings = Trainings(options.folder / "policies.jsonl", options.data, 64 if options.quick else TARGET)
    if options.quick:
        sections = [compare(trainings, "images", MIXES[-1:], (1,))]
    else:
        sections = [compare(trainings, task, MIXES, (1, 2, 3)) for task in TASKS]
    pages.write(options.folder, "policies", "The bandit beside the ladder and fixed strategies", ABOUT, sections, where)


if __name__ == "__main__":
    pages.run(main)
