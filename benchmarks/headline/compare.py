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
from benchmarks.headline.settings import DDP, FAST, GIGABIT, JOINED, TORCHFT, Setting, Task
from benchmarks.headline.trainings import measure_all
from examples.finetune_lora import MODEL
from stretto.experiments.benchmarks.tables import machine

_TASK: Final = Task(64, batch_seconds=2.0)
_OUTER: Final = ((0.7, 0.9), (1.0, 0.0), (1.0, 0.5))
"""The first is that of the DiLoCo paper."""
SETTINGS: Final = (
    Setting(_TASK),
    *(Setting(_TASK, system, 4) for system in (JOINED, DDP)),
    *(Setting(_TASK, TORCHFT, 4, outer=outer) for outer in _OUTER),
    Setting(_TASK, JOINED, 4, loses_one=True),
    Setting(_TASK, JOINED, 4, has_nat=True),
    *(Setting(_TASK, system, 4, link) for link in (GIGABIT, FAST) for system in (JOINED, DDP)),
)
_ABOUT: Final = (
    "`examples/finetune_lora.py` trains 4.9 M weights of LoRA on SmolLM2-135M, for 64 steps of four batches. The links "
    "are emulated: 100 Mbit/s and 20 ms one way, 1 Gbit/s and 2 ms, or as fast as the emulator allows. The hosts share "
    "two cores, so each batch sleeps at the end of its backward pass until it has taken the stated time. That hides "
    "more of an all-reduce than a GPU would, for DDP too. Each figure is from one training, with one seed.\n\n"
    "The seconds run from the moment when all hosts train until the last one has saved the model. The whole command "
    "includes the start of all processes on the shared cores, and the evaluation. A lost host is the last one. It "
    "loses its power in step 24, and does not return. With NAT, only the first host can be reached.\n\n"
    "All systems have the total batch and the learning rates of one machine. DDP uses Gloo, and sends float16 unless "
    "the link is fast. torchft runs DiLoCo every 16 steps in float32, with the stated rate and momentum of its outer "
    "optimizer. Its hosts divide the dataset, and so train other samples."
)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options, where = pages.parse(parser), machine()
    if options.data is None or find_spec("torchft") is None:
        parser.error("name the folder of the data with --data, and install torchft")
    for kind in (AutoTokenizer, AutoModelForCausalLM):  # (the hosts reach only each other, and use the cache)
        kind.from_pretrained(MODEL)
    quick = [Setting(Task(16), JOINED, 2), Setting(Task(16), DDP, 2), Setting(Task(16), TORCHFT, 2, outer=_OUTER[0])]
    settings = quick if options.quick else SETTINGS
    table = measure_all(settings, options.data.resolve(), options.folder / "compare.jsonl")
    pages.write(options.folder, "compare", "An unchanged fine-tuning on more machines", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
