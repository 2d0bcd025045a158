"""The gradient of a toy command as buckets of tiles."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import torch

from stretto.hooks.messages.gradients import SumPlan
from stretto.hooks.shared.quantization import Sections, TileCodec
from stretto.hooks.shared.tiles import Precision, Tiles
from stretto.simulation.joined.command import ToyCommand

_CODEC_ERROR: Final = 0.01
_SENT_SIZE: Final = 1.125
"""What a right cell sends. At 1, the codec changes the scale of a row, so nearly equal cells would round unequally."""


@lru_cache(maxsize=64)
def _find_codec(tiles: Tiles, precision: Precision) -> TileCodec:
    return TileCodec(tiles, precision, torch.device("cpu"))


class ToySummand:
    """Implements :class:`~stretto.hooks.script.gradients.transfer.Summand`. The command may die in each method."""

    def __init__(self, command: ToyCommand, plan: SumPlan) -> None:
        self._command = command
        self._precision = plan.precision
        self._size = _SENT_SIZE * (command.machine in plan.summands)
        self.tiles = command.training.tiles

    def write(self, bucket: int, out: Sections) -> None:
        self._command.copy_or_die()
        tiles = self.tiles[bucket]
        cells = torch.from_numpy(self._command.gradient)[self._command.training.bucket_cells[bucket]]
        values = (cells * self._size if self._size else torch.zeros_like(cells)).repeat_interleave(tiles[0].columns)
        _find_codec(tiles, self._precision).encode(values.split([tile.numel for tile in tiles]), out)

    def add(self, bucket: int, tiles: Tiles, summands: Sequence[Sections], out: Sections) -> None:
        self._command.copy_or_die()
        _find_codec(tiles, self._precision).add(summands, out)

    def read(self, summands: Sequence[Sequence[Sections]], factor: float) -> None:
        self._command.copy_or_die()
        for cells, tiles, parts in zip(self._command.training.bucket_cells, self.tiles, summands, strict=True):
            sizes = [tile.numel for tile in tiles]
            total = torch.empty(sum(sizes))
            _find_codec(tiles, self._precision).decode(parts, total.split(sizes))
            row = total[:: tiles[0].columns].numpy() / _SENT_SIZE
            if self._precision.quantizes(
                tiles[0]
            ):  # A right cell has 1. Without this error, the weights show any other.
                row[abs(row - 1) < _CODEC_ERROR] = 1
            self._command.gradient[cells] = row * factor
