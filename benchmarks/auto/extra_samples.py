"""Measures how many more samples each strategy needs than ``allreduce``. Writes results/sample-efficiency.md.

    python -m benchmarks.auto.extra_samples [--data DIR]

Four agents train the same samples with each strategy on this machine, without an emulated network, because the weights
do not depend on the network. The result is the logarithm of how many times more samples a strategy needs for the same
loss. The priors of :mod:`stretto.autotune.progress_model` are fitted to it. Each run is a line of
sample-efficiency.jsonl, and finished runs are not repeated.
"""

from __future__ import annotations

import math
import os
import statistics
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from benchmarks import pages
from benchmarks.auto.trainings import INTERVAL, Mark, Training, train
from benchmarks.finished_runs import FinishedRuns
from stretto import workloads
from stretto.autotune import Auto
from stretto.autotune.progress_model import extra_samples
from stretto.experiments.benchmarks.tables import Section

RUNS = "sample-efficiency.jsonl"
REFERENCE = "allreduce"
TASKS = {
    "cnn": Training(workload="fashion-mnist", model="cnn", batch_size=16, steps=960, lr=2e-3),
    "gpt": Training(workload="shakespeare", model="gpt", batch_size=8, steps=720, lr=1e-3),
}
MORE = (
    "local_sgd(16)",
    "diloco(48, codec=int4)",
    "streaming_diloco(16, 2, 6, codec=int4)",
    "delayed(allreduce)",
)
"""Strategies in addition to the candidates of ``auto``, which help to separate the effects."""


class Plan(Struct, frozen=True):
    task: str
    strategy: str
    seed: int


class Run(Struct, frozen=True):
    """A finished run: a line of sample-efficiency.jsonl."""

    plan: Plan
    marks: list[Mark]


def measured_extra_samples(marks: Sequence[Mark], reference: Sequence[Mark]) -> float:
    """Returns the logarithm of how many times more samples a run needed than the reference, over its second half.

    Strategies with rare exchanges are behind at first and catch up later, and the end of a training matters most. The
    loss of the ``reference`` is fitted by a power law, which reduces the noise of single measurements.
    """
    steps, losses = (np.log([getattr(mark, name) for mark in reference]) for name in ("step", "loss"))
    power, level = np.polyfit(steps, losses, 1)
    later = marks[len(marks) // 2 :]
    return statistics.fmean(math.log(mark.step) - (math.log(mark.loss) - level) / power for mark in later)


def fitted(found: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Fits the terms of the progress model by ridge regression."""
    names = sorted({name for strategy in found for name in extra_samples(strategy) if name != strategy})
    rows = [[extra_samples(strategy).get(name, 0.0) for name in names] for strategy in found for _ in found[strategy]]
    wanted = [value for strategy in found for value in found[strategy]]
    a = np.array(rows)
    weights = np.linalg.solve(a.T @ a + 0.1 * np.eye(len(names)), a.T @ np.array(wanted))
    return dict(zip(names, weights.tolist(), strict=True))


def sections(runs: Sequence[Run]) -> Iterator[Section]:
    """Yields the table of each task."""
    marks = {run.plan: run.marks for run in runs}
    found: dict[str, dict[str, list[float]]] = {}
    for plan, own in marks.items():
        reference = marks.get(replace(plan, strategy=REFERENCE))
        if reference is not None and plan.strategy != REFERENCE:
            found.setdefault(plan.task, {}).setdefault(plan.strategy, []).append(measured_extra_samples(own, reference))
    for task, measurements in found.items():
        yield _section(task, measurements)


def _section(task: str, found: Mapping[str, Sequence[float]]) -> Section:
    terms = ", ".join(f"{name} {value:+.3f}" for name, value in fitted(found).items())
    return Section(
        title=task,
        about=f"Fitted terms of the progress model, as logarithms: {terms}.",
        headers=("strategy", "relative number of samples", "by seed"),
        cells=tuple(
            (
                f"`{strategy}`",
                f"{math.exp(statistics.fmean(values)):.2f}",
                ", ".join(f"{math.exp(value):.2f}" for value in values),
            )
            for strategy, values in found.items()
        ),
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--task", default="cnn", choices=TASKS)
    parser.add_argument("--page", action="store_true", help="only write the page")
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options = pages.parse(parser)
    task, runs = TASKS[options.task], FinishedRuns(options.folder / RUNS, Run)
    strategies = (REFERENCE, *Auto("greedy").strategies, *MORE)
    if options.quick:
        strategies, task, options.seeds = (REFERENCE, "diloco(48, codec=int4)"), replace(task, steps=2 * INTERVAL), 1
    if not options.page:
        data = workloads.get(task.workload).find(options.data)
        for seed, strategy in product(range(options.seeds), strategies):
            plan = Plan(options.task, strategy, seed)
            if all(run.plan != plan for run in runs.all):
                marks = train(replace(task, data=str(data) if data else None, strategy=strategy, seed=seed))
                runs.add(Run(plan, marks))
                print(f"{strategy}, seed {seed}: loss {marks[-1].loss:.4f}", flush=True)
    about = (
        "Number of samples to the same loss on the test data, relative to `allreduce`, in the second half of a "
        "training. Four agents, no emulated network."
    )
    tables = list(sections(runs.all))
    pages.write(options.folder, "sample-efficiency", "Samples that each strategy needs", about, tables)


if __name__ == "__main__":
    pages.run(main)
