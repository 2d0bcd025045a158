"""Times a plain loop and the example's ``Trainer``: alone, under ``stretto join``, and ported to DDP.

    python -m benchmarks.headline.beside_ddp --data FOLDER      needs root, transformers and peft

The folder holds banking77/. The program needs an idle machine for 50 minutes. Each finished training is a line of
beside-ddp.jsonl, and is not repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks import pages
from benchmarks.headline.settings import DDP, FAST, GIGABIT, JOINED, PLAIN, SLOW, Setting, Task
from benchmarks.headline.trainings import measure_all
from examples.finetune_lora import MODEL
from stretto.experiments.benchmarks.tables import machine

_LINKS: Final = {Task(100, 0.5, millions=1, work=PLAIN): (SLOW, GIGABIT), Task(64, batch_seconds=2.0): (SLOW, FAST)}
SETTINGS: Final = tuple(
    setting
    for task, links in _LINKS.items()
    for setting in (Setting(task), *(Setting(task, system, 4, link) for link in links for system in (JOINED, DDP)))
)
_ABOUT: Final = (
    "A small GPT draws eight micro-batches for each of 100 steps from PyTorch's global generator, without a loader. "
    "Its passes sleep in place of a GPU's work. [This page](compare.md) describes LoRA, the hosts and the columns. "
    "Each figure is from one training."
)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA", "."))
    options, where = pages.parse(parser), machine()
    if not options.quick:
        if not (options.data / "banking77").is_dir():
            parser.error("name the folder of the data with --data")
        for kind in (AutoTokenizer, AutoModelForCausalLM):  # (the hosts reach only each other, and use the cache)
            kind.from_pretrained(MODEL)
    settings = [Setting(Task(20, 0.05, millions=1, work=PLAIN), JOINED, 2, GIGABIT)] if options.quick else SETTINGS
    table = measure_all(settings, options.data.resolve(), options.folder / "beside-ddp.jsonl")
    pages.write(options.folder, "beside-ddp", "A plain loop and a Trainer beside DDP", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
