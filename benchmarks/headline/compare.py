"""Trains an unchanged script alone and under ``stretto join``, beside its ports to DDP and torchft.

    python -m benchmarks.headline.compare      needs root, matplotlib, torchft 0.2 and opentelemetry-sdk 1.39

The script is ``train.py``. The program needs an idle machine for 45 minutes. Each finished training is a line of
compare.jsonl, and is not repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import plot
from benchmarks.headline.trainings import ALONE, DDP, JOINED, TORCHFT, Result, Setting, Task, Training, measure
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.workloads import shakespeare

_STEPS, _QUICK_STEPS, _STEP_SECONDS = 1280, 128, 0.3
_SYSTEMS: Final = (JOINED, DDP, TORCHFT)
_GROUPS: Final = ((2, False), (4, False), (8, False), (4, True))
_HEADERS: Final = (
    "machines",
    "system",
    "seconds",
    "speedup",
    "printed estimate",
    "held-out loss",
    "steps",
    "sent, MB",
    "whole command, s",
)
_ABOUT: Final = (
    "An epoch has {task.steps:,} steps on Shakespeare's plays, with a GPT of 0.8 M weights. The hosts are emulated, at "
    "100 Mbit/s and 20 ms one way. They share the cores, so a step sleeps until it has taken {task.step_seconds} s: a "
    "third in the forward pass, and the rest in the backward pass. Each figure is from one training, with one seed.\n\n"
    "The seconds run from the moment when all hosts train until the last one has saved the model. The speedup compares "
    "the steps of all hosts per second, and `stretto join` prints its own estimate of it. The whole command includes "
    "the start of all processes on the shared cores. The loss is that of the saved model, which is equal on all hosts. "
    "A lost host is the last one. It loses its power shortly before half of its steps, and does not return.\n\n"
    "`stretto join` has no options, and only its first host can be reached. For DDP and torchft, all ports are open. "
    "DDP sends float16 with Gloo, may use the whole backward pass for that, and is not restarted. torchft runs DiLoCo "
    "every 16 steps in one bucket of float32, with the best of three outer optimizers for four machines. It waits for "
    "each exchange; its streaming variant was not tried. All three systems multiply the learning rate by the square "
    "root of the number of machines, but only Stretto ramps that factor up."
)


def _cells(training: Training, alone: Result) -> Sequence[str]:
    setting, result = training.setting, training.result
    name = setting.title, setting.system
    if result is None:
        return *name, "fails", *[""] * (len(_HEADERS) - 3)
    return (
        *name,
        f"{result.seconds:.0f}",
        f"{result.steps / result.seconds / (alone.steps / alone.seconds):.2f}",
        f"{result.estimate or ''}",
        f"{result.loss:.3f} ({result.loss / alone.loss - 1:+.1%})",
        f"{result.steps:,}",
        f"{result.megabytes:,.0f}",
        f"{result.command_seconds:.0f}",
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options, where = pages.parse(parser), machine()
    if missing := [name for name in ("matplotlib", "torchft") if find_spec(name) is None]:
        parser.error(f"install {' and '.join(missing)} first")
    task = Task(shakespeare.find(options.data).resolve(), _QUICK_STEPS if options.quick else _STEPS, _STEP_SECONDS)
    groups = _GROUPS[-1:] if options.quick else _GROUPS
    settings = [Setting(ALONE, 1), *(Setting(system, *group) for group in groups for system in _SYSTEMS)]
    settings += [] if options.quick else [Setting(JOINED, 4, epochs=2)]
    finished = FinishedRuns(options.folder / "compare.jsonl", Training)
    for setting in settings:
        if not any(one.setting == setting for one in finished.all):
            finished.add(measure(task, setting))
    trainings = sorted(finished.all, key=lambda one: settings.index(one.setting))
    alone = trainings[0].result
    assert alone is not None
    table = Section(title="", headers=_HEADERS, cells=tuple(tuple(_cells(one, alone)) for one in trainings))
    pages.write(
        options.folder, "compare", "An unchanged script on more machines", _ABOUT.format(task=task), [table], where
    )
    plot.draw(trainings, options.folder / "compare.svg")


if __name__ == "__main__":
    pages.run(main)
