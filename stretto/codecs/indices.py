"""Compact encoding of the indices of selected elements, and a stratified random choice of elements.

A tensor is divided into blocks of 65,536 elements, which fit into the cache, and within which an index takes 16 bits.
The encoding consists of these indices and their number in each block (4 bytes), or of one bit per element where that is
shorter. The last 4 bytes are always the total number of indices.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from stretto.errors import DamagedPayload

BLOCK = 65_536
COUNT = 4

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}

type Integers = npt.NDArray[Any]
type BlockIndices = npt.NDArray[np.uint16]


@dataclass(frozen=True, slots=True)
class IndexSet:
    """Indices of some of ``n`` elements.

    Attributes:
        n: number of elements of the tensor.
        blocks: for each block the ascending indices within it (uint16).
    """

    n: int
    blocks: list[BlockIndices]

    def __len__(self) -> int:
        return sum(map(len, self.blocks))

    def gather(self, flat: Tensor, into: Tensor | None = None) -> Tensor:
        """Return the elements of ``flat`` at these indices, in ``into`` (of the same dtype) if given."""
        out, at = flat.new_empty(len(self)) if into is None else into, 0
        bits = bits_of(out)
        for block, offsets in zip(split_blocks(bits_of(flat)), self.blocks, strict=False):
            bits[at : at + len(offsets)] = block[offsets]
            at += len(offsets)
        return out

    def scatter(self, values: Tensor, out: Tensor) -> None:
        """Write ``values`` to these indices of ``out``, which has the same dtype."""
        bits, at = bits_of(values), 0
        for block, offsets in zip(split_blocks(bits_of(out)), self.blocks, strict=True):
            block[offsets] = bits[at : at + len(offsets)]
            at += len(offsets)

    def encode(self, k: int, into: Tensor) -> None:
        """Encode these indices, at most k, to ``into``: uint8, of :func:`encoded_nbytes` elements."""
        out = into.numpy()
        if _uses_bitmap(self.n, k):
            for block, offsets in zip(split_blocks(out[:-COUNT], BLOCK // 8), self.blocks, strict=True):
                mask = np.zeros(8 * len(block), np.bool_)
                mask[offsets] = True
                block[:] = np.packbits(mask, bitorder="little")
            out[-COUNT:] = np.array([len(self)], "<u4").view(np.uint8)
        elif self.n:
            end, tail = 2 * len(self), COUNT * len(self.blocks)
            out[:end] = np.concatenate(self.blocks).astype("<u2", copy=False).view(np.uint8)
            out[end:-tail] = 0
            out[-tail:] = np.array([*map(len, self.blocks[:-1]), len(self)], "<u4").view(np.uint8)


def encoded_nbytes(n: int, k: int) -> int:
    """Bytes that at most k indices of n elements take."""
    return min(2 * k + COUNT * math.ceil(n / BLOCK), math.ceil(n / 8) + COUNT) if n else 0


def decode_count(raw: Tensor) -> int:
    """Return the number of indices in an encoding, from its last bytes (0 for an empty one)."""
    return int.from_bytes(raw[-COUNT:].numpy().tobytes(), "little")


def decode_indices(raw: Tensor, n: int, k: int, codec: Any) -> IndexSet:
    """Decode what :meth:`IndexSet.encode` wrote. ``raw`` must have the right length.

    Raises:
        DamagedPayload: these are not at most k ascending indices below n.
    """
    total = decode_count(raw)
    if total > k:
        raise DamagedPayload(f"{codec} received {total} indices instead of at most {k}")
    blocks = (_decode_bitmap if _uses_bitmap(n, k) else _decode_offsets)(raw.numpy(), n, total)
    if blocks is None or sum(map(len, blocks)) != total or not _in_range(blocks, n):
        raise DamagedPayload(f"{codec} received indices that are not {total} ascending numbers below {n}")
    return IndexSet(n, blocks)


def _uses_bitmap(n: int, k: int) -> bool:
    return encoded_nbytes(n, k) < 2 * k + COUNT * math.ceil(n / BLOCK)


def _in_range(blocks: list[BlockIndices], n: int) -> bool:
    return all((block[-1:] < n - BLOCK * (len(blocks) - 1)).all() for block in blocks[-1:])


def _decode_bitmap(raw: Integers, n: int, total: int) -> list[BlockIndices] | None:
    blocks = split_blocks(raw[:-COUNT], BLOCK // 8)
    return [np.flatnonzero(np.unpackbits(block, bitorder="little")).astype(np.uint16) for block in blocks]


def _decode_offsets(raw: Integers, n: int, total: int) -> list[BlockIndices] | None:
    blocks = math.ceil(n / BLOCK)
    at = len(raw) - COUNT * blocks
    within = raw[:at].copy().view("<u2").astype(np.uint16, copy=False)
    ends = [0, *np.cumsum(raw[at : len(raw) - COUNT].copy().view("<u4"), dtype=np.int64).tolist(), total]
    rises = within[1:] > within[:-1]
    rises[[end - 1 for end in ends if 0 < end < len(within)]] = True
    if ends[-2] > total or not rises[: max(0, total - 1)].all() or within[total:].any():
        return None
    return [within[a:b] for a, b in pairwise(ends)] if n else []


def split_blocks(flat: Integers, size: int = BLOCK) -> Iterator[Integers]:
    return (flat[at : at + size] for at in range(0, len(flat), size))


def bits_of(flat: Tensor) -> Integers:
    """Return the same memory as integers, because NumPy has no bfloat16."""
    return flat.view(_INTEGERS[flat.dtype.itemsize]).numpy()


TOGETHER = 65_536


class StratifiedSample(NamedTuple):
    """The elements that were drawn from some consecutive parts.

    Attributes:
        first: number of the first part.
        at: the drawn index of each part.
        width: the number of elements of each part.
    """

    first: int
    at: Tensor
    width: Tensor


def stratified_sample(n: int, k: int, seed: int) -> Iterator[StratifiedSample]:
    """Draw one element uniformly from each of k equal parts of n elements; yields some parts at a time.

    Only uses raw bits of the generator, which NumPy guarantees to be the same in every version.
    """
    bits = np.random.PCG64(seed)
    for first in range(0, k, TOGETHER):
        number = np.arange(first, min(k, first + TOGETHER) + 1)
        edges = number * (n // k) + number * (n % k) // k
        width = np.diff(edges)
        drawn = (bits.random_raw(len(width)) >> np.uint64(32)) * width.astype(np.uint64) >> np.uint64(32)
        yield StratifiedSample(first, torch.from_numpy(edges[:-1] + drawn.astype(np.int64)), torch.from_numpy(width))
