"""Times a plain loop that accumulates by itself, as nanoGPT's does.

    python -m benchmarks.headline.plain_loop      needs root and transformers

The program needs an idle machine for ten minutes. Each finished training is a line of plain-loop.jsonl, and is not
repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from benchmarks import pages
from benchmarks.headline.settings import GIGABIT, JOINED, PLAIN, Setting, Task
from benchmarks.headline.trainings import measure_all
from stretto.experiments.benchmarks.tables import machine

_TASK: Final = Task(100, 0.5, millions=1, work=PLAIN)
SETTINGS: Final = (Setting(_TASK), Setting(_TASK, JOINED, 4, GIGABIT))
_ABOUT: Final = (
    "A small GPT draws eight micro-batches for each of 100 steps from PyTorch's global generator, without a loader. "
    "Its passes sleep in place of a GPU's work. Hosts, links and columns are those of [the fine-tuning](compare.md). "
    "Each figure is from one training."
)


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    settings = [Setting(Task(20, 0.05, millions=1, work=PLAIN), JOINED, 2, GIGABIT)] if options.quick else SETTINGS
    table = measure_all(settings, Path(), options.folder / "plain-loop.jsonl")
    pages.write(options.folder, "plain-loop", "The speed of a plain loop", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
