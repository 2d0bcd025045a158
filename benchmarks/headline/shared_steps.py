"""Times shared steps whose work sleeps: with the weights of a large LoRA, and with much work beside the batches.

    python -m benchmarks.headline.shared_steps      needs root and trl

The program needs an idle machine for 40 minutes. Each finished training is a line of shared-steps.jsonl, and is not
repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from benchmarks import pages
from benchmarks.headline.settings import EPOCHS, EVALUATION, GENERATION, GIGABIT, JOINED, LOADING, Setting, Task
from benchmarks.headline.trainings import measure_all
from stretto.experiments.benchmarks.tables import machine

_HOSTS: Final = {
    Task(64, 0.25, millions=21): 2,
    Task(96, 0.25, millions=1, work=LOADING): 4,
    Task(20, 0.25, millions=5, work=GENERATION): 4,
    Task(640, 0.25, millions=3, work=EPOCHS): 4,
    Task(64, 0.25, millions=1, work=EVALUATION): 4,
}
SETTINGS: Final = tuple(
    setting
    for task, hosts in _HOSTS.items()
    for setting in (Setting(task), Setting(task, JOINED, hosts), Setting(task, JOINED, hosts, GIGABIT))
)
_ABOUT: Final = (
    "A `Trainer` accumulates eight batches, which sleep in place of a GPU's work. The loss is that of a small "
    "classifier on synthetic data. The other weights get noise as their gradients, and only fill the link. With "
    "loading, four workers just keep up with one machine. Evaluation takes a third of the time alone. Generation is "
    "TRL's GRPO with eight prompts in a step, which sleeps for each completion; its loss says nothing. Hosts, links "
    "and columns are those of [the fine-tuning](compare.md). Without accumulation, the hosts divide the epoch. "
    "`stretto plan` makes the forecast right before each run. Each figure is from one training."
)


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    settings = [Setting(Task(20, 0.05, millions=1), JOINED, 2)] if options.quick else SETTINGS
    table = measure_all(settings, Path(), options.folder / "shared-steps.jsonl")
    pages.write(options.folder, "shared-steps", "The speed of shared steps", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
