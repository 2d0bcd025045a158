"""Times shared steps on four hosts: local steps on a slow link, and summed gradients beside DDP on a fast one.

    python -m benchmarks.headline.shared_steps      needs root

The program needs an idle machine for 20 minutes. Each finished training is a line of shared-steps.jsonl, and is not
repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from benchmarks import pages
from benchmarks.headline.settings import DDP, JOINED, SUMMED, Setting, Task
from benchmarks.headline.trainings import measure_all
from stretto.experiments.benchmarks.tables import machine

_LARGE, _SMALL = Task(320, 0.25, millions=20), Task(96, 0.25, millions=5)
SETTINGS: Final = (
    Setting(_LARGE),
    Setting(_LARGE, JOINED, 4),
    *(Setting(_SMALL, system, 4, is_fast=True) for system in (SUMMED, DDP, JOINED)),
)
_ABOUT: Final = (
    f"A `Trainer` accumulates eight batches, which sleep in place of a GPU's work. It makes {_LARGE.steps} steps with "
    f"{_LARGE.millions} M weights, and {_SMALL.steps} with {_SMALL.millions} M. The loss is that of a small classifier "
    "on synthetic data. The other weights get noise as their gradients, and only fill the link. Hosts, links and "
    "columns are those of [the fine-tuning](compare.md). Each figure is from one training."
)


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    settings = [Setting(Task(20, 0.05, millions=1), JOINED, 2)] if options.quick else SETTINGS
    table = measure_all(settings, Path(), options.folder / "shared-steps.jsonl")
    pages.write(options.folder, "shared-steps", "The speed of shared steps", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
