"""Where each part of each gradient lies in the buckets."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache, cached_property, lru_cache
from itertools import takewhile
from typing import Final, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ...shared.quantization import TileCodec
from ...shared.tiles import Precision, Tile, Tiles, cut, divide_into_buckets

Shapes: TypeAlias = tuple[tuple[int, ...], ...]


class Piece(NamedTuple):
    """A tile of the tensor with this number.

    Attributes:
        part: its range of the first dimension, or of the elements if it ``is_flat``; None for the whole tensor.
    """

    tile: Tile
    tensor: int
    shape: tuple[int, ...]
    part: slice | None = None
    is_flat: bool = False

    def of(self, x: Tensor) -> Tensor:
        """Only a flat piece needs a contiguous tensor to be a view."""
        if self.part is None:
            return x
        return (x.reshape(-1) if self.is_flat else x)[self.part]


class Layout:
    """The buckets of tensors with these shapes, in the order in which they travel.

    The last bucket also has two flags for each tensor: whether its gradient is dense, and whether it is sparse. They
    count as one more tensor.

    Args:
        order: the numbers of the tensors that a backward pass has reached, as it has finished them. The others follow
            from the last to the first.

    Attributes:
        flags: where they are among the exact values of the last bucket.
        flat_tensors: the numbers of those with flat pieces.
    """

    def __init__(self, shapes: Shapes, order: tuple[int, ...]) -> None:
        self._order = order
        others = sorted(set(range(len(shapes))).difference(order), reverse=True)
        pieces = [piece for number in (*order, *others) for piece in _cut(number, shapes[number])]
        self.pieces = [pieces[part] for part in divide_into_buckets([piece.tile for piece in pieces])] or [[]]
        self._last_tensors = [bucket[-1].tensor for bucket in self.pieces[:-1]]
        self.pieces[-1].append(Piece(Tile(1, 2 * len(shapes)), len(shapes), (2 * len(shapes),)))
        for bucket in self.pieces:
            bucket.sort(key=lambda piece: piece.tile)
        self.tiles: tuple[Tiles, ...] = tuple(tuple(piece.tile for piece in bucket) for bucket in self.pieces)
        start = sum(piece.tile.numel for piece in takewhile(lambda x: x.tensor < len(shapes), self.pieces[-1]))
        self.flags = slice(start, start + 2 * len(shapes))
        self.flat_tensors = {piece.tensor for piece in pieces if piece.is_flat}
        self.find_codec = cache(self._make_codec)

    @cached_property
    def finished_buckets(self) -> dict[int, int]:
        """By the number of a tensor, how many buckets a backward pass has finished with it before its own end."""
        early = set(self._order[:-1])
        return {tensor: count for count, tensor in enumerate(self._last_tensors, 1) if tensor in early}

    def _make_codec(self, bucket: int, precision: Precision, device: torch.device) -> TileCodec:
        return TileCodec(self.tiles[bucket], precision, device, [piece.shape for piece in self.pieces[bucket]])


find_layout: Final = lru_cache(maxsize=4)(Layout)


def _cut(number: int, shape: Sequence[int]) -> list[Piece]:
    tiles = cut(shape)
    if len(tiles) <= 1:
        return [Piece(tile, number, tuple(shape)) for tile in tiles]
    is_flat = tiles[0].numel % math.prod(shape[1:]) > 0
    inner = () if is_flat else tuple(shape[1:])
    length = tiles[0].numel // math.prod(inner)
    return [
        Piece(tile, number, (tile.numel // math.prod(inner), *inner), slice(at * length, (at + 1) * length), is_flat)
        for at, tile in enumerate(tiles)
    ]
