"""Runs the example's fine-tuning alone and under ``stretto join``, beside its ports to DDP and torchft.

    python -m benchmarks.headline.compare --data FOLDER      needs root, torchft 0.2 and opentelemetry-sdk 1.39

The folder holds banking77/. The program needs an idle machine for about an hour. Each finished training is a line of
compare.jsonl, and is not repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks import pages
from benchmarks.headline.settings import DDP, JOINED, SUMMED, TORCHFT, Setting, Task
from benchmarks.headline.trainings import measure_all
from examples.finetune_lora import MODEL
from stretto.experiments.benchmarks.tables import machine

_COMPUTING, _SLEEPING = Task(64), Task(64, batch_seconds=2.0)
SETTINGS: Final = (
    Setting(_COMPUTING),
    *(Setting(_COMPUTING, system, 2) for system in (JOINED, DDP, TORCHFT)),
    Setting(_SLEEPING),
    *(Setting(_SLEEPING, system, 4) for system in (JOINED, DDP, TORCHFT)),
    *(Setting(_SLEEPING, system, 4, loses_one=True) for system in (JOINED, DDP, TORCHFT)),
    *(Setting(_SLEEPING, system, 4, is_fast=True) for system in (SUMMED, DDP)),
    Setting(_SLEEPING, SUMMED, 4, is_fast=True, loses_one=True),
)
_ABOUT: Final = (
    "`examples/finetune_lora.py` trains 4.9 M weights of LoRA on SmolLM2-135M, for 64 steps of four batches. The hosts "
    "are emulated, at 100 Mbit/s and 20 ms one way, or as fast as the emulator allows. Two hosts have a core each, and "
    "only compute. Four hosts share two cores, so each batch also sleeps until it has taken the stated time. "
    "Each figure is from one training, with one seed.\n\n"
    "The seconds run from the moment when all hosts train until the last one has saved the model. The whole command "
    "includes the start of all processes on the shared cores, and the evaluation. A lost host is the last one. It "
    "loses its power in step 24, and does not return.\n\n"
    "All systems have the total batch and the learning rates of one machine. On the slow link, only the first host of "
    "`stretto join` can be reached, and DDP sends float16. DDP uses Gloo, and is not restarted. torchft runs DiLoCo "
    "every 16 steps in float32, with the outer optimizer of the paper, which was not tuned. Its hosts divide the "
    "dataset, and so train other samples."
)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options, where = pages.parse(parser), machine()
    if options.data is None or find_spec("torchft") is None:
        parser.error("name the folder of the data with --data, and install torchft")
    for kind in (AutoTokenizer, AutoModelForCausalLM):  # (the hosts reach only each other, and use the cache)
        kind.from_pretrained(MODEL)
    settings = [Setting(Task(16), system, 2) for system in (JOINED, DDP, TORCHFT)] if options.quick else SETTINGS
    table = measure_all(settings, options.data.resolve(), options.folder / "compare.jsonl")
    pages.write(options.folder, "compare", "An unchanged fine-tuning on more machines", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
