"""Compares ``outer=adaptive`` and the plain mean with all-reduce after equal samples, with 2, 4 and 8 agents.

    python -m benchmarks.local_steps.outer

The agents of a training are replicas in one process. CartPole has real agents. The program takes about 20 minutes of
one core, and measures no time. Each finished training is a line of outer.jsonl, and is not repeated.
"""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Final

from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.local_steps.replicas import BATCH, TASKS, Task, train
from stretto import strategies  # noqa: F401  (registers their names)
from stretto.core.registry import parse
from stretto.experiments.benchmarks.tables import Section

AGENTS: Final = (2, 4, 8)
STRATEGIES: Final = ("diloco(16, outer=adaptive, codec=int4)", "local_sgd")
CARTPOLE, CARTPOLE_AGENTS, CARTPOLE_SEEDS = "cartpole", 2, (0, 1)
ABOUT: Final = f"""\
All agents together train {BATCH} samples in a step, with AdamW at the learning rate of all-reduce. Both strategies
exchange every 16 steps. With `int4` that is 120 times fewer bytes than all-reduce sends. Each loss is from one training
with the seed 1. The constants of `adaptive` were chosen on a GPT of this size with the seed 0, and 2 to 16 agents.
That it adds no momentum while pseudo-gradients agree was decided after a first rule had failed on CartPole.
The learning rates were not tuned. Where momentum beats all-reduce, a higher rate would probably help all-reduce too."""


class Trained(Struct, frozen=True):
    """A finished training, with its test loss or its return."""

    task: str
    steps: int
    strategy: str
    agents: int
    seed: int
    result: float


class Trainings:
    """The results of trainings, which are kept in a file. Unless it ``trains``, a missing result is NaN."""

    def __init__(self, path: Path, data: Path | None, *, trains: bool = True) -> None:
        self._finished, self._data, self._missing = FinishedRuns(path, Trained), data, None if trains else math.nan

    def loss(self, task: Task, strategy: str, agents: int, seed: int = 1) -> float:
        key = (task.name, task.steps, strategy, agents, seed)
        found = self._find(key)
        return found or self._add(key, train(task, parse(strategy, "strategy"), agents, seed, self._data))

    def cartpole(self, strategy: str, seed: int) -> float:
        """Returns the mean return that ``stretto train cartpole`` reaches."""
        key = (CARTPOLE, 0, strategy, CARTPOLE_AGENTS, seed)
        if found := self._find(key):
            return found
        options = ["--agents", str(CARTPOLE_AGENTS), "--strategy", strategy, "--seed", str(seed)]
        output = subprocess.check_output([sys.executable, "-m", "stretto", "train", CARTPOLE, *options], text=True)
        return self._add(key, float(re.findall(r"^return ([\d.]+) over", output, re.M)[-1]))

    def _find(self, key: tuple[str, int, str, int, int]) -> float | None:
        return next((one.result for one in self._finished.all if one == Trained(*key, one.result)), self._missing)

    def _add(self, key: tuple[str, int, str, int, int], result: float) -> float:
        self._finished.add(Trained(*key, round(result, 4)))
        print(*key, round(result, 4), flush=True)
        return round(result, 4)


def _cell(x: float, form: str) -> str:
    return "not run" if math.isnan(x) else format(x, form)


def losses(trainings: Trainings, tasks: Sequence[Task]) -> Section:
    cells = []
    for task in tasks:
        exact = trainings.loss(task, "allreduce", 1)
        for agents in AGENTS:
            above = [_cell(trainings.loss(task, strategy, agents) / exact - 1, "+.1%") for strategy in STRATEGIES]
            cells.append((f"{task.title}, {task.steps} steps", str(agents), f"{exact:.4f}", *above))
    headers = ("task", "agents", "loss of `allreduce`", *(f"`{strategy}`" for strategy in STRATEGIES))
    return Section(title="Test loss above that of all-reduce", headers=headers, cells=tuple(cells))


def returns(trainings: Trainings) -> Section:
    found = {strategy: [trainings.cartpole(strategy, seed) for seed in CARTPOLE_SEEDS] for strategy in STRATEGIES}
    cells = tuple((f"`{text}`", *(_cell(x, ".0f") for x in (*row, fmean(row)))) for text, row in found.items())
    about = f"The return of `stretto train cartpole --agents {CARTPOLE_AGENTS}`. The highest possible one is 500."
    headers = ("strategy", *(f"seed {seed}" for seed in CARTPOLE_SEEDS), "mean")
    return Section(title="CartPole", about=about, headers=headers, cells=cells)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--page", action="store_true", help="only write the page, from the finished trainings")
    options = pages.parse(parser)
    trainings = Trainings(options.folder / "outer.jsonl", options.data, trains=not options.page)
    if options.quick:
        sections = [losses(trainings, [replace(TASKS[0], steps=40)])]
    else:
        sections = [losses(trainings, TASKS), returns(trainings)]
    pages.write(options.folder, "outer", "Outer optimizers after equal samples", ABOUT, sections)


if __name__ == "__main__":
    pages.run(main)
