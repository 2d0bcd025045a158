"""Compares the bandit with the ladder and with fixed strategies: real trainings in virtual time.

    python -m benchmarks.auto.policies --data DIR

DIR has fashion-mnist, shakespeare, banking77/train.csv and bike-sharing/hour.csv. The trainings take 25 minutes, and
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
_ON_LONG_TASKS: Final = ("allreduce", "DiLoCo 8")
POLICIES: Final = ("bandit", "ladder")
_TEST_EVERY: Final = 16
_SMOOTHED: Final = 4
_SPARE: Final = 2
"""A training is given up this multiple of ``TARGET`` steps after the end of ``allreduce``."""
ABOUT: Final = f"""\
**The trainings are real, and their time is virtual.** {AGENTS} replicas of an MLP with up to 12,000 parameters train
batches of {BATCH} each, with the real codecs and outer optimizers. The real code of the policies decides. The target is
the least test loss of `allreduce` within {TARGET} steps, or twice as many with Muon.
The loss is tested every {_TEST_EVERY} steps, and averaged
over {_SMOOTHED} tests. Cells have the median and range of three seeds; `inf` means no success in {_SPARE * TARGET:,}
further steps. Each seed's ratio is to the fixed strategy that was fastest on the other two seeds.

The clock is that of a model with a million parameters and steps of {STEP} s. An exchange takes its forecast time, with
10% noise. Two networks alternate every {PHASE:.0f} s. The exchanges of reviews, of switches and at the end take time.
The CPU time of outer steps and of forecasts is left out, and a switch drops the residuals of the codec. Agents know
the rates of their links. The bandit forecasts with the same simulator, at another CPU cost per byte. Both favor it.

"DiLoCo n" is `diloco(n, outer=isotropic, codec=int4)`. "streaming n" is `streaming_diloco` with the same arguments, two
fragments and an overlap of n/2 steps. The learning rate is constant. Of four rates that differ by factors of 2, it is
the lowest with which `allreduce` came within 2% of the best loss, on another seed. The bandit's constants were chosen
on the first two tasks, with these networks and seeds. The held-out tasks were first trained after that.

The Muon tasks were picked, on seed 0, because the prior is wrong there. Their rate was chosen at 2,400 steps, on
Fashion-MNIST from only two. To save time, they have one network, two fixed strategies and no ladder."""


class Run(Struct, frozen=True, omit_defaults=True):
    """A training. That of a fixed strategy is the same on all networks.

    Attributes:
        steps: until the target loss; 0 if it was not reached.
        used: the first step and the short name of each strategy that a policy chose.
        target: of ``allreduce``, the loss that the others must reach.
    """

    task: str
    seed: int
    who: str
    mix: tuple[str, ...]
    steps: int
    seconds: float = 0.0
    used: tuple[tuple[int, str], ...] = ()
    target: float = 0.0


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

    def _length(self, task: str) -> int:
        return self._steps * (2 if TASKS[task].is_long else 1)

    def _exact(self, task: str, seed: int) -> Run:
        replicas, curve = self._replicas(task, seed, "allreduce")
        losses = []
        for _ in range(self._length(task)):
            replicas.step()
            losses.append(curve.after_step())
        return Run(task, seed, "allreduce", (), 1 + losses.index(min(losses)), target=min(losses))

    def _fixed(self, task: str, seed: int, who: str) -> Run:
        if who == "allreduce":
            return self._exact(task, seed)
        target = self.run(task, seed, "allreduce").target
        replicas, curve = self._replicas(task, seed, FIXED[who])
        while replicas.steps < self._length(task) + _SPARE * self._steps:
            replicas.step()
            if curve.after_step() <= target:
                return Run(task, seed, who, (), replicas.steps)
        return Run(task, seed, who, (), 0)

    def _with_policy(self, task: str, seed: int, who: str, mix: tuple[str, ...]) -> Run:
        target = self.run(task, seed, "allreduce").target
        clock = Clock(mix, seed)
        meter = Meter(clock)
        policy = Rule(clock) if who == "ladder" else Learner(Auto(who, seed=seed), clock, meter)
        replicas, curve = self._replicas(task, seed, policy.strategy)
        used: list[tuple[int, str]] = []
        while replicas.steps < self._length(task) + _SPARE * self._steps:
            strategy = policy.strategy
            if not used or used[-1][1] != _short(strategy):
                used.append((replicas.steps, _short(strategy)))
            _step(replicas, policy, clock, meter)
            if curve.after_step() <= target:
                return Run(task, seed, who, mix, replicas.steps, round(_finish(clock, strategy), 1), tuple(used))
        return Run(task, seed, who, mix, 0, used=tuple(used))


def _spread(values: Sequence[float], form: str) -> str:
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def _ratios(own: list[float], fixed: Sequence[list[float]]) -> list[float]:
    """Divides the time of each seed by that of the fixed strategy which is fastest on the other seeds."""
    best = [min(fixed, key=lambda times: sum(times[:i] + times[i + 1 :]))[i] for i in range(len(own))]
    return [x / least if math.isfinite(x) else x for x, least in zip(own, best, strict=True)]


def compare(trainings: Trainings, task: str, mixes: Sequence[tuple[str, ...]], seeds: Sequence[int]) -> Section:
    fixed = _ON_LONG_TASKS if TASKS[task].is_long else tuple(FIXED)
    policies = POLICIES[:1] if TASKS[task].is_long else POLICIES
    times = {
        who: [[trainings.seconds(task, seed, who, mix) for seed in seeds] for mix in mixes]
        for who in (*fixed, *policies)
    }
    cells = [(who, *(_spread(x, ",.0f") for x in row)) for who, row in times.items()]
    for who in policies:
        ratios = (_ratios(x, [times[other][column] for other in fixed]) for column, x in enumerate(times[who]))
        cells.append((f"**{who} / best fixed**", *(_spread(x, ".2f") for x in ratios)))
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
        sections = [compare(trainings, task, MIXES[: 1 if TASKS[task].is_long else None], (1, 2, 3)) for task in TASKS]
    pages.write(options.folder, "policies", "The bandit beside the ladder and fixed strategies", ABOUT, sections, where)


if __name__ == "__main__":
    pages.run(main)
