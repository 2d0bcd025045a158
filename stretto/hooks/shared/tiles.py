"""Cuts gradients into tiles, which are quantized independently, and packs the tiles into buckets.

A tile is a range of the rows of a matrix, or of the elements of a vector. The bytes of several tiles have five
sections, in each of which the tiles follow each other::

    exact values │ largest magnitude of each block │ codes │ scale of each row │ scale of each column

So one operator covers many tiles, and any range of tiles is a range in each section.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, TypeAlias

from ..encoding import Message

EXACT: Final = 32
"""The number of bits that stands for no quantization, also of float64."""
BLOCK: Final = 64
"""Consecutive elements that share a scale."""
_TILE_NUMEL: Final = 1 << 17
"""That fits into a processor's cache."""
_MIN_ROWS: Final = 32
"""Of a tile of a wide matrix, since each tile has a byte for each column."""
_MIN_QUANTIZED_NUMEL: Final = 4096
"""A smaller matrix, such as a first convolution, costs few bytes, and quantizing it harms the model most."""
_MAX_COLUMNS: Final = 1 << 19
_ALIGNMENT: Final = 8
# One bucket travels while the next is encoded. A bucket also bounds the memory that encoding takes on a GPU.
BUCKETS: Final = 8
_LAST_BUCKET_DIVISOR: Final = 8
_MIN_BUCKET_NUMEL: Final = 1 << 19
_MAX_BUCKET_NUMEL: Final = 1 << 23


class Tile(NamedTuple):
    """The shape of a tile. That of a vector has one column, and so sorts before all matrices."""

    columns: int
    rows: int

    @property
    def numel(self) -> int:
        return self.rows * self.columns

    @property
    def blocks(self) -> int:
        return -(-self.numel // BLOCK)


Tiles: TypeAlias = tuple[Tile, ...]
"""Tiles that are encoded together, sorted."""


@dataclass(frozen=True)
class Precision(Message):
    """Matrices are quantized to ``bits``. All else is float32, or float64."""

    bits: int = EXACT
    is_double: bool = False

    def quantizes(self, tile: Tile) -> bool:
        return self.bits != EXACT and tile.columns > 1

    def size_sections(self, tiles: Sequence[Tile]) -> list[int]:
        """Return the bytes of each section."""
        exact = sum(tile.numel for tile in tiles if not self.quantizes(tile))
        quantized = [*filter(self.quantizes, tiles)]
        blocks = sum(tile.blocks for tile in quantized)
        return [
            exact * (8 if self.is_double else 4),
            2 * blocks,
            blocks * BLOCK * self.bits // 8,
            sum(tile.rows for tile in quantized),
            sum(tile.columns for tile in quantized),
        ]

    def count_bytes(self, tiles: Sequence[Tile]) -> int:
        """Return those of all sections, with the padding that aligns what follows."""
        nbytes = sum(self.size_sections(tiles))
        return nbytes + -nbytes % _ALIGNMENT

    def locate(self, tiles: Tiles, part: slice = slice(None), start: int = 0) -> list[slice]:
        """Return where a ``part`` of the tiles is in each section, if their bytes begin at ``start``."""
        sections = accumulate(self.size_sections(tiles), initial=start)
        places = zip(
            sections, self.size_sections(tiles[: part.start or 0]), self.size_sections(tiles[part]), strict=False
        )
        return [slice(section + before, section + before + nbytes) for section, before, nbytes in places]


def cut(shape: Sequence[int]) -> list[Tile]:
    """Return the tiles of a tensor, in the order of its elements. Its dimensions are merged to the squarest matrix.

    The rows of a tile are a power of two, so most tensors have tiles of only one shape.

    >>> cut((300, 128, 2, 2))
    [Tile(columns=512, rows=256), Tile(columns=512, rows=44)]
    """
    numel = math.prod(shape)
    if not numel:
        return []
    widths = (math.prod(shape[dim:]) for dim in range(1, len(shape)))
    columns = max(widths, key=lambda width: min(width, numel // width), default=1)
    if numel < _MIN_QUANTIZED_NUMEL or columns == numel or columns > _MAX_COLUMNS:
        columns = 1
    rows = max(_MIN_ROWS, int(2 ** round(math.log2(_TILE_NUMEL / columns))))
    whole, rest = divmod(numel // columns, rows)
    return [Tile(columns, rows)] * whole + [Tile(columns, rest)] * (rest > 0)


def divide(tiles: Sequence[Tile], parts: int) -> list[slice]:
    """Return consecutive parts with about equally many elements. Some may be empty."""
    total = sum(tile.numel for tile in tiles)
    return _divide_at(tiles, [total * number // parts for number in range(1, parts + 1)])


def divide_into_buckets(tiles: Sequence[Tile]) -> list[slice]:
    """The last bucket is smaller, as far as the others have room, since no backward pass can hide it."""
    numel = sum(tile.numel for tile in tiles)
    count = max(1, -(-numel // _MAX_BUCKET_NUMEL), min(BUCKETS, numel // _MIN_BUCKET_NUMEL))
    if count < BUCKETS:
        parts = divide(tiles, count)
    else:
        last = max(numel // count // _LAST_BUCKET_DIVISOR, numel - (count - 1) * _MAX_BUCKET_NUMEL)
        parts = _divide_at(tiles, [*((numel - last) * number // (count - 1) for number in range(1, count)), numel])
    return [part for part in parts if part.start < part.stop]


def _divide_at(tiles: Sequence[Tile], ends: Sequence[int]) -> list[slice]:
    """A tile belongs to the part that has its middle."""
    starts = accumulate((tile.numel for tile in tiles), initial=0)
    middles = [start + tile.numel / 2 for start, tile in zip(starts, tiles, strict=False)]
    return [slice(*bounds) for bounds in pairwise([0, *(bisect_left(middles, end) for end in ends)])]
