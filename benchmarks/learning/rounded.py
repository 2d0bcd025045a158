"""Trains the recipes without batch norm alone, and with the 4-bit all-reduce of four machines.

    python -m benchmarks.learning.rounded --data FOLDER

The machines take turns in one process, with the code by which ``stretto join`` encodes, sums and decodes gradients.
The program takes 40 minutes of one core.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from benchmarks import pages
from benchmarks.learning.recipes import RECIPES, Training
from stretto.collectives.tile_sum import add_payloads
from stretto.core import native
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.hooks.gradient_messages import ReadGradients, WriteGradients
from stretto.hooks.script.gradients import TiledGradients
from stretto.hooks.shared.tiles import Precision, TileBucket

_MACHINES: Final = 4
_SEEDS_ALONE: Final = 3
_PRECISION: Final = Precision(4)
_ABOUT: Final = (
    "Held-out losses. Four machines in one process compute a slice of each batch. Their gradients are rounded to "
    "4 bits, and so is the sum. The rounded training has the first seed, but its dropout and sampling draw other "
    "numbers. Only the rate of post_norm is tuned."
)


class _RoundedTraining(Training):
    def backward(self, x: Tensor, y: Tensor) -> None:
        payloads = []
        for inputs, targets in zip(x.chunk(_MACHINES), y.chunk(_MACHINES), strict=True):
            self.model.zero_grad()
            super().backward(inputs, targets)
            gradients = TiledGradients(self.optimizers, native.library())
            whole = TileBucket(sum(gradients.tiles, ()), _PRECISION)
            payloads.append(torch.empty(whole.stop, dtype=torch.uint8))
            for bucket in range(len(gradients.tiles)):
                gradients.write(payloads[-1], WriteGradients(0, _PRECISION, bucket), len(inputs) / len(x))
        total = payloads[0].clone()
        if len(payloads) > 1:
            add_payloads(payloads, whole, total)
        gradients.read(total, ReadGradients(0, _PRECISION, 1.0))


def _train(kind: type[Training], recipe: str, data: Path, seed: int) -> float:
    torch.manual_seed(seed)
    training = kind(**vars(RECIPES[recipe](data)))
    training.run()
    return training.held_out_loss()


def _compare(recipe: str, data: Path) -> tuple[str, ...]:
    alone = [_train(Training, recipe, data, seed) for seed in range(_SEEDS_ALONE)]
    rounded = _train(_RoundedTraining, recipe, data, 0)
    spread = f"{min(alone):.4g} to {max(alone):.4g}"
    row = recipe, f"{alone[0]:.4g}", spread, f"{rounded:.4g} ({rounded / alone[0] - 1:+.1%})"
    print(*row, flush=True)
    return row


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options = pages.parse(parser)
    if options.data is None:
        parser.error("name the folder of the data with --data")
    where = machine()
    names = ["policy"] if options.quick else [name for name in RECIPES if name != "batch_norm"]
    table = Section(
        title="",
        headers=("recipe", "alone", f"alone, {_SEEDS_ALONE} seeds", "rounded"),
        cells=tuple(_compare(name, options.data) for name in names),
    )
    pages.write(options.folder, "rounded", "What rounded gradients cost", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
