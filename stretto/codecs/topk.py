"""Sparse codecs that send the largest elements: the top k, or all above a threshold.

How the k largest magnitudes are found, exactly and in one pass over the memory:

1. Magnitudes are compared as integers, by the bits of the floating-point number without its sign. These have the same
   order as the numbers, and infinity and NaN are above all others. So one comparison finds large and non-finite
   elements.
2. A random sample estimates a threshold that about k elements reach.
3. The indices of all elements that reach the threshold are collected, block by block, while a block is in cache. When
   clearly more than k are found, only the k largest are kept, and the threshold rises above the smallest of them.

The result is exact for any threshold that at least k elements reach. If the estimate was too high, the search is
repeated with threshold 1, which all elements except zeros reach; zeros need not be sent.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from stretto.codecs.indices import (
    BLOCK,
    BlockIndices,
    IndexSet,
    Integers,
    bits_of,
    decode_count,
    encoded_nbytes,
    split_blocks,
    stratified_sample,
)
from stretto.codecs.sparse import (
    IndexedSparseCodec,
    SelectionParts,
    check_fraction,
    count_of_fraction,
    expect_byte_vector,
    norm,
    split_payload,
)
from stretto.core import CodecState, Payload, TensorInfo
from stretto.core.registry import register
from stretto.core.tensor_info import derive_seed
from stretto.errors import DamagedPayload, UsageError

SAMPLE = 16_384


def magnitude_bits(value: float, dtype: torch.dtype) -> int:
    """Return the bits of the smallest number of ``dtype`` that is at least ``value`` (positive)."""
    nearest = torch.tensor([value], dtype=dtype)
    return int(bits_of(nearest)[0]) + (nearest.item() < value)


def indices_above(threshold: int, flat: Tensor, k: int) -> IndexSet:
    """Return the indices of the elements of ``flat`` whose magnitude has at least the bits ``threshold``.

    If these are more than k, return only the k largest; of equal ones, the first.
    """
    index_blocks: list[BlockIndices] = []
    num_found, mask = 0, np.empty(BLOCK, np.bool_)
    for magnitudes in _magnitudes(flat):
        is_above = mask[: len(magnitudes)]
        np.greater_equal(magnitudes, magnitudes.dtype.type(threshold), out=is_above)
        index_blocks.append(np.flatnonzero(is_above).astype(np.uint16))
        num_found += len(index_blocks[-1])
        if num_found > k + max(k // 4, BLOCK):
            index_blocks, threshold = _largest(IndexSet(flat.numel(), index_blocks), k, flat)
            num_found = k
    return IndexSet(
        flat.numel(), _largest(IndexSet(flat.numel(), index_blocks), k, flat)[0] if num_found > k else index_blocks
    )


def estimate_threshold(flat: Tensor, k: int, seed: int, margin: float) -> int:
    """Estimate from a sample the magnitude (as bits) that about k elements reach.

    Args:
        margin: standard deviations by which the estimate is lowered, so that at least k elements reach it.
    """
    if flat.numel() <= 4 * SAMPLE:
        return 1
    magnitudes = _unsigned(bits_of(flat[next(stratified_sample(flat.numel(), SAMPLE, seed)).at]))
    hits = SAMPLE * k / flat.numel()
    rank = math.ceil(hits + margin * math.sqrt(hits + 1))
    return max(1, int(np.partition(magnitudes, SAMPLE - rank)[SAMPLE - rank])) if rank <= SAMPLE else 1


def _largest(indices: IndexSet, k: int, flat: Tensor) -> tuple[list[BlockIndices], int]:
    """Return the k indices with the largest magnitudes, and the smallest threshold above the least of them."""
    magnitudes = _unsigned(bits_of(indices.gather(flat)))
    threshold = np.partition(magnitudes, len(magnitudes) - k)[len(magnitudes) - k]
    keep = magnitudes >= threshold
    _clear_last(magnitudes == threshold, int(np.count_nonzero(keep)) - k, keep)
    ends = np.cumsum([0, *map(len, indices.blocks)])
    kept = [offsets[keep[a:b]] for offsets, (a, b) in zip(indices.blocks, pairwise(ends), strict=True)]
    return kept, int(threshold) + 1


def _clear_last(mask: Integers, count: int, keep: Integers) -> None:
    """Set ``keep`` to False at the last ``count`` true elements of ``mask``."""
    for m, k in zip(split_blocks(mask[::-1]), split_blocks(keep[::-1]), strict=True):
        last = np.flatnonzero(m)[:count]
        k[last] = False
        count -= len(last)
        if not count:
            return


def _magnitudes(flat: Tensor) -> Iterator[Integers]:
    """Yield the magnitudes of each block as integers, always in the same memory."""
    bits = bits_of(flat)
    memory = np.empty(min(BLOCK, len(bits)), bits.dtype)
    for block in split_blocks(bits):
        yield np.bitwise_and(block, np.iinfo(bits.dtype).max, out=memory[: len(block)])


def _unsigned(bits: Integers) -> Integers:
    return np.bitwise_and(bits, np.iinfo(bits.dtype).max, out=bits)


@register("threshold", kind="codec")
@dataclass(frozen=True)
class Threshold(IndexedSparseCodec):
    """Sends the elements with a magnitude of at least `value`; if these are more than the fraction `most` of all, only
    the largest.

    The size of the payload depends on the data.

    Strom: Scalable distributed DNN training using commodity GPU cloud computing, 2015. A fixed threshold is optimal
    with error feedback: Sahu et al.: Rethinking gradient sparsification as total error minimization, 2021.

    Raises:
        UsageError: ``value`` is not a positive number, or ``most`` not above 0 and at most 1.
    """

    paper: ClassVar[str] = (
        "Strom 2015, Scalable Distributed DNN Training Using Commodity GPU Cloud Computing (Interspeech)"
    )
    when: ClassVar[str] = "the number of important elements varies a lot between steps; use it with feedback"

    value: float = 1e-3
    most: float = field(default=1.0, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 < self.value < torch.finfo(torch.float32).max:
            raise UsageError(f"{self}: the value must be a positive number")
        check_fraction(self.most, self, "most")

    @property
    def exact(self) -> bool:
        return False

    def max_count(self, like: TensorInfo) -> int:
        return count_of_fraction(like.numel, self.most)

    def num_written(self, indices: IndexSet, like: TensorInfo) -> int:
        return len(indices)

    def find_indices(self, flat: Tensor, like: TensorInfo, state: CodecState) -> tuple[IndexSet, CodecState]:
        return indices_above(magnitude_bits(self.value, like.dtype), flat, self.max_count(like)), state

    def split(self, payload: Payload, like: TensorInfo) -> SelectionParts:
        raw = expect_byte_vector(payload, self)
        k = decode_count(raw)
        if k > self.max_count(like):
            raise DamagedPayload(f"{self} received {k} values instead of at most {self.max_count(like)}")
        return split_payload(raw, k, encoded_nbytes(like.numel, k), self)

    def bound(self, x: Tensor) -> float:
        """Elements below the threshold are lost; if too many are above it, also the smallest of these."""
        small = math.sqrt(x.numel()) * self.value
        left = math.sqrt(1 - count_of_fraction(x.numel(), self.most) / max(1, x.numel())) * norm(x)
        return min(norm(x), max(small, left))


@register("topk", kind="codec")
@dataclass(frozen=True)
class TopK(IndexedSparseCodec):
    """Sends the fraction `fraction` of the elements with the largest magnitudes, at least one, but no zeros.

    Of equal elements, the first are sent. ``sampled=True`` sends all elements above a threshold that is estimated from
    16,384 elements. That always takes one pass. It sends about ``fraction`` of the elements, never more, and sometimes
    far fewer; use it with feedback, which sends the rest later.

    Aji, Heafield: Sparse communication for distributed gradient descent, 2017 (also with a sampled threshold).
    Convergence with feedback: Stich, Cordonnier, Jaggi: Sparsified SGD with memory, 2018, theorem 2.4.

    Raises:
        UsageError: ``fraction`` is not above 0 and at most 1.
    """

    paper: ClassVar[str] = (
        "Aji & Heafield 2017, Sparse Communication for Distributed Gradient Descent (arXiv 1704.05021)"
    )
    when: ClassVar[str] = "the network is slow; use it with feedback"

    fraction: float = 0.01
    sampled: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_fraction(self.fraction, self)

    @property
    def deterministic(self) -> bool:
        return not self.sampled

    def init(self, like: TensorInfo) -> CodecState:
        return {"draws": 0} if self.sampled else None

    def max_count(self, like: TensorInfo) -> int:
        return count_of_fraction(like.numel, self.fraction)

    def find_indices(self, flat: Tensor, like: TensorInfo, state: CodecState) -> tuple[IndexSet, CodecState]:
        k, draws = self.max_count(like), state["draws"] if self.sampled else 0
        threshold = estimate_threshold(flat, k, derive_seed(like.local_seed, draws), margin=1 if self.sampled else 3)
        indices = indices_above(threshold, flat, k)
        if self.sampled:
            return indices, {"draws": draws + 1}
        return indices if len(indices) == k or threshold == 1 else indices_above(1, flat, k), state

    def bound(self, x: Tensor) -> float:
        """The norm of what remains without the k largest elements is at most this.

        With sampling, there is no better bound than the norm.
        """
        lost = 1.0 if self.sampled else math.sqrt(1 - count_of_fraction(x.numel(), self.fraction) / max(1, x.numel()))
        return lost * norm(x)
