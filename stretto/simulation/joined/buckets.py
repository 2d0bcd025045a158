"""The gradient of a toy command as buckets of tiles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from stretto.core import native
from stretto.hooks.shared.rounding import TileCodec
from stretto.hooks.shared.tiles import Precision, lay_out
from stretto.simulation.joined.command import ToyCommand

_CODEC_ERROR: Final = 0.01
_SENT_SIZE: Final = 1.125
"""What a right cell sends. At 1, the codec changes the scale of a row, so nearly equal cells would round unequally."""


def encode(command: ToyCommand, precision: Precision, number: int) -> tuple[int, Tensor]:
    """Return where a bucket begins in the payload, and its bytes."""
    training = command.training
    bucket = list(lay_out(training.tiles, precision))[number]
    [tiles] = bucket.tiles
    cells = torch.from_numpy(command.gradient)[training.bucket_cells[number]] * _SENT_SIZE
    raw = torch.empty(precision.count_bytes(tiles), dtype=torch.uint8)
    TileCodec(precision, native.library()).encode(cells.repeat_interleave(tiles.columns), tiles, raw)
    return bucket.start, raw


def decode(command: ToyCommand, payloads: Sequence[Tensor], precision: Precision, factor: float) -> None:
    """Overwrite the gradient with the sum of these payloads, times ``factor``."""
    training = command.training
    codec = TileCodec(precision, native.library())
    for cells, bucket in zip(training.bucket_cells, lay_out(training.tiles, precision), strict=True):
        [tiles] = bucket.tiles
        summands = torch.empty(len(payloads), tiles.numel)
        for payload, summand in zip(payloads, summands, strict=True):
            codec.decode(payload[bucket.start : bucket.stop], tiles, summand)
        row = summands.sum(0)[:: tiles.columns].numpy() / _SENT_SIZE
        if precision.rounds(tiles):  # A right cell has 1. Without the codec's error, the weights show any other.
            row[abs(row - 1) < _CODEC_ERROR] = 1
        command.gradient[cells] = row * factor
