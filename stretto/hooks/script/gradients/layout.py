"""Where each part of each gradient lies in the buckets."""

from __future__ import annotations

from array import array
from collections import deque
from dataclasses import replace
from functools import cache, lru_cache
from typing import Final, NamedTuple

from torch import Tensor

from ...shared.tiles import Precision, TileBucket, Tiles, cut, divide_into_buckets, lay_out


class TensorTiles(NamedTuple):
    """Tiles of the tensor with this number, from its element ``start`` on."""

    tensor: int
    start: int
    tiles: Tiles

    def of(self, x: Tensor) -> Tensor:
        flat = x.reshape(-1)
        return flat if x.numel() == self.tiles.numel else flat[self.start : self.start + self.tiles.numel]


class BucketPieces:
    """Where the tiles of one bucket come from.

    Attributes:
        by_shape: the pieces of each item of the bucket's tiles.
        flat: the same pieces in one list.
    """

    def __init__(self, by_shape: list[list[TensorTiles]]) -> None:
        self.by_shape = by_shape
        self.flat = [piece for alike in by_shape for piece in alike]
        self.describe = cache(self._describe)

    def _describe(self, precision: Precision) -> list[array[int]]:
        """Return the counts, the rows, the columns and the encoded bytes of the pieces' tiles."""
        all_tiles = [piece.tiles for piece in self.flat]
        rows = [(tiles.count, tiles.rows, tiles.columns, precision.count_bytes(tiles)) for tiles in all_tiles]
        return [array("q", column) for column in zip(*rows, strict=True)]


class _Layout:
    """The buckets follow the order of the tensors, so that a backward pass finishes them from the last to the first.

    All vectors come first, because optimizers often keep those of all layers in a group of their own.
    """

    def __init__(self, shapes: tuple[tuple[int, ...], ...]) -> None:
        left = deque[TensorTiles]()
        for number in sorted(range(len(shapes)), key=lambda number: len(shapes[number]) > 1):
            start = 0
            for tiles in cut(shapes[number]):
                left.append(TensorTiles(number, start, tiles))
                start += tiles.numel
        parts = divide_into_buckets([piece.tiles for piece in left])
        counts = [sum(tiles.count for tiles in part) for part in parts]
        self.pieces = [BucketPieces(_group_by_shape(_take(left, count))) for count in counts]
        self.tiles = tuple(tuple(map(_join_tiles, pieces.by_shape)) for pieces in self.pieces)
        self.buckets = cache(self._lay_out)

    def _lay_out(self, precision: Precision) -> list[TileBucket]:
        return list(lay_out(self.tiles, precision))


def _group_by_shape(pieces: list[TensorTiles]) -> list[list[TensorTiles]]:
    """The first tensor stays in one place."""
    groups: dict[object, list[TensorTiles]] = {}
    for piece in pieces:
        groups.setdefault((piece.tensor > 0, piece.tiles.rows, piece.tiles.columns), []).append(piece)
    return list(groups.values())


def _join_tiles(alike: list[TensorTiles]) -> Tiles:
    return replace(alike[0].tiles, count=sum(piece.tiles.count for piece in alike))


find_layout: Final = lru_cache(maxsize=8)(_Layout)


def _take(left: deque[TensorTiles], count: int) -> list[TensorTiles]:
    taken = []
    while count:
        tensor, start, tiles = left.popleft()
        first = replace(tiles, count=min(count, tiles.count))
        taken.append(TensorTiles(tensor, start, first))
        count -= first.count
        if first != tiles:
            left.appendleft(TensorTiles(tensor, start + first.numel, replace(tiles, count=tiles.count - first.count)))
    return taken
