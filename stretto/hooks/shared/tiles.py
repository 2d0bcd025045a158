"""Cuts gradients into tiles, which are encoded independently, and packs the tiles into buckets.

A tile is a range of the rows of a matrix, or of the elements of a vector. In a bucket, tiles of one shape lie side by
side, so a GPU encodes many tensors at once, and a few numbers describe them all.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, TypeAlias

from ..encoding import Message

EXACT: Final = 32
"""The number of bits that stands for no rounding, also of float64."""
BLOCK: Final = 64
"""Consecutive elements that share a scale."""
TILE_NUMEL: Final = 1 << 17
"""That fits into a processor's cache."""
_MIN_ROWS: Final = 32
"""Of a tile of a wide matrix, since each tile has a byte for each column."""
_MIN_ROUNDED_NUMEL: Final = 4096
"""A smaller matrix, such as a first convolution, costs few bytes, and rounding it harms the model most."""
_MAX_COLUMNS: Final = 1 << 19
_ALIGNMENT: Final = 8
# One bucket travels while the next is encoded. A bucket also bounds the memory that encoding takes on a GPU.
BUCKETS: Final = 8
_FIRST_BUCKET_DIVISOR: Final = 8
_MIN_BUCKET_NUMEL: Final = 1 << 19
_MAX_BUCKET_NUMEL: Final = 1 << 23


@dataclass(frozen=True)
class Tiles(Message):
    """``count`` tiles of one shape. Those of a vector have one column."""

    rows: int
    columns: int
    count: int = 1

    @property
    def tile_numel(self) -> int:
        return self.rows * self.columns

    @property
    def numel(self) -> int:
        return self.count * self.tile_numel

    @property
    def blocks(self) -> int:
        """Of each tile."""
        return -(-self.tile_numel // BLOCK)


TileLayout: TypeAlias = tuple[tuple[Tiles, ...], ...]
"""The tiles of each bucket."""


@dataclass(frozen=True)
class Precision(Message):
    """Matrices are rounded to ``bits``. All else is float32, or float64."""

    bits: int = EXACT
    is_double: bool = False

    def rounds(self, tiles: Tiles) -> bool:
        return self.bits != EXACT and tiles.columns > 1

    def count_bytes(self, *all_tiles: Tiles) -> int:
        return sum(tiles.count * self._count_bytes_of_one(tiles) for tiles in all_tiles)

    def _count_bytes_of_one(self, tiles: Tiles) -> int:
        if not self.rounds(tiles):
            return tiles.tile_numel * (8 if self.is_double else 4)
        nbytes = tiles.blocks * (BLOCK * self.bits // 8 + 2) + tiles.rows + tiles.columns
        return nbytes + -nbytes % _ALIGNMENT


@dataclass(frozen=True)
class TileBucket:
    """Tiles that travel together. They begin at byte ``start`` of the whole payload."""

    tiles: tuple[Tiles, ...]
    precision: Precision
    start: int = 0

    @cached_property
    def sizes(self) -> list[int]:
        """The bytes of each item of ``tiles``."""
        return [self.precision.count_bytes(tiles) for tiles in self.tiles]

    @property
    def stop(self) -> int:
        return self.start + sum(self.sizes)


def cut(shape: Sequence[int]) -> list[Tiles]:
    """Return the tiles of a tensor, in the order of its elements. Its dimensions are merged to the squarest matrix.

    >>> cut((300, 128, 2, 2))
    [Tiles(rows=256, columns=512, count=1), Tiles(rows=44, columns=512, count=1)]
    """
    numel = math.prod(shape)
    if not numel:
        return []
    widths = (math.prod(shape[dim:]) for dim in range(1, len(shape)))
    columns = max(widths, key=lambda width: min(width, numel // width), default=1)
    if numel < _MIN_ROUNDED_NUMEL or columns == numel or columns > _MAX_COLUMNS:
        columns = 1
    rows = max(_MIN_ROWS, TILE_NUMEL // columns)
    whole, rest = divmod(numel // columns, rows)
    return [tiles for tiles in (Tiles(rows, columns, whole), Tiles(rest, columns)) if tiles.numel]


def divide(all_tiles: Sequence[Tiles], parts: int) -> list[tuple[Tiles, ...]]:
    """Return consecutive parts with about equally many elements. Some may be empty."""
    total = sum(tiles.numel for tiles in all_tiles)
    return _divide_at(all_tiles, [total * number // parts for number in range(1, parts + 1)])


def _divide_at(all_tiles: Sequence[Tiles], ends: Sequence[int]) -> list[tuple[Tiles, ...]]:
    found: list[list[Tiles]] = [[] for _ in ends]
    start = 0
    for tiles in all_tiles:
        taken = 0
        for end, part in zip(ends, found, strict=True):
            stop = min(tiles.count, round((end - start) / tiles.tile_numel))
            if stop > taken:
                part.append(replace(tiles, count=stop - taken))
                taken = stop
        start += tiles.numel
    return [tuple(part) for part in found]


def lay_out(parts: Iterable[tuple[Tiles, ...]], precision: Precision) -> Iterator[TileBucket]:
    start = 0
    for part in parts:
        yield (bucket := TileBucket(part, precision, start))
        start = bucket.stop


def divide_into_buckets(all_tiles: Sequence[Tiles]) -> TileLayout:
    """The first bucket is smaller, as far as the others have room, since no backward pass can hide it."""
    numel = sum(tiles.numel for tiles in all_tiles)
    count = max(-(-numel // _MAX_BUCKET_NUMEL), min(BUCKETS, numel // _MIN_BUCKET_NUMEL))
    if count < BUCKETS:
        return tuple(filter(None, divide(all_tiles, count)))
    first = max(numel // count // _FIRST_BUCKET_DIVISOR, numel - (count - 1) * _MAX_BUCKET_NUMEL)
    ends = [first + (numel - first) * number // (count - 1) for number in range(count)]
    return tuple(filter(None, _divide_at(all_tiles, ends)))
