"""Base class of codecs that quantize elements to a few bits, with one scale per block.

The *scale* of a block is the largest or the mean magnitude of its elements. An element is encoded as an integer code,
which multiplies a fixed fraction of the scale. A payload is::

    scale of each block, float32 │ codes

Speed. The tensor is processed in chunks of 131,072 elements, which stay in cache, in scratch memory that is reused. So
encoding reads the input from memory once and writes the payload once. Finding NaN and infinity needs no extra pass,
because they make the scale of their block non-finite. An incomplete last block is a chunk of its own.

Stochastic rounding. If u is uniform in [0, 1), the expected value of floor(y + u) is y. Drawing a new u for each of
millions of elements would take longer than everything else. So each encoding draws one table, and each chunk reads it
from a random offset. Every single u is exactly uniform, and the u within one chunk are independent.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import ClassVar, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from stretto.codecs.base import ByteCodec
from stretto.errors import DamagedPayload, UsageError

type Bytes = NDArray[np.uint8]
type Floats = NDArray[np.float32]
type Words = NDArray[np.int16]

CHUNK: Final = 1 << 17
"""Elements that are processed together. Part of the payload format, because codes of different elements in a chunk
share a byte.
"""

MIN_SCALE: Final = np.float32(2.0**-100)
"""Blocks with a smaller scale are encoded as 0, because its reciprocal could overflow."""


class Scratch:
    """Reusable memory for a chunk of ``shape``: [blocks, elements per block]. Each buffer is allocated on first use."""

    def __init__(self, shape: torch.Size) -> None:
        self.shape = shape

    @cached_property
    def scales(self) -> Tensor:
        return torch.empty(self.shape[0], 1)

    @cached_property
    def scale_array(self) -> Floats:
        """``scales`` as a NumPy array (same memory)."""
        array: Floats = self.scales.view(-1).numpy()
        return array

    @cached_property
    def rows(self) -> Tensor:
        return torch.empty(self.shape)

    @cached_property
    def floats(self) -> Floats:
        """``rows`` as a NumPy array (same memory)."""
        array: Floats = self.rows.view(-1).numpy()
        return array

    @cached_property
    def bytes(self) -> Bytes:
        return np.empty(self.shape.numel(), np.uint8)

    @cached_property
    def words(self) -> Words:
        return np.empty(self.shape.numel(), np.int16)

    @cached_property
    def spare_words(self) -> Words:
        """16-bit words in the memory of ``rows``, for use when these are no longer needed."""
        return self.floats.view(np.int16)[: self.shape.numel()]

    @cached_property
    def copy(self) -> Tensor:
        return torch.empty(self.shape)

    def reciprocal_scales(self, value: float) -> Tensor:
        """Return ``value`` / scale for each row. Scales below MIN_SCALE count as that."""
        inverse = np.divide(np.float32(value), np.maximum(self.scale_array, MIN_SCALE), dtype=np.float32)
        return torch.from_numpy(inverse)[:, None]

    def float32(self, rows: Tensor) -> Tensor:
        """Return ``rows`` in float32: the tensor itself, or a copy in ``copy``."""
        return rows if rows.dtype == torch.float32 else self.copy.copy_(rows)


class Chunk(NamedTuple):
    """A part of a tensor that is processed at once.

    Attributes:
        start: index of its first element.
        rows: its elements, one row per block.
        blocks: the range of its blocks.
        codes: the range of its bytes among the codes.
        scratch: memory to use.
    """

    start: int
    rows: Tensor
    blocks: slice
    codes: slice
    scratch: Scratch


def chunks_of(flat: Tensor, block: int, bits: int) -> Iterator[Chunk]:
    """Yield the chunks of ``flat`` in order. Chunks of equal shape share their scratch memory."""
    num_complete = flat.numel() - flat.numel() % block
    chunks = [*flat[:num_complete].view(-1, block).split(CHUNK // block)] if num_complete else []
    if num_complete < flat.numel():
        chunks.append(flat[num_complete:].view(1, -1))
    start, scratch = 0, Scratch(torch.Size())
    for rows in chunks:
        if rows.shape != scratch.shape:
            scratch = Scratch(rows.shape)
        stop = start + rows.numel()
        blocks, codes = slice(start // block, -(-stop // block)), slice(start * bits // 8, -(-stop * bits // 8))
        yield Chunk(start, rows, blocks, codes, scratch)
        start = stop


TABLE_OFFSETS: Final = 4096
"""Number of offsets at which a chunk may start to read the table."""


@dataclass(frozen=True)
class Rounding:
    """Numbers that are added to the elements before they are rounded down.

    Attributes:
        table: the numbers.
        offsets: where each chunk starts to read the table. If empty, one row of the table is used for all rows.
    """

    table: Tensor
    offsets: tuple[int, ...] = ()

    def rows(self, start: int, like: Tensor) -> Tensor:
        """Return the numbers for the elements from ``start`` on, in the shape of ``like`` or as one row for all of its
        rows.
        """
        if not self.offsets:
            return self.table[:, : like.shape[1]]
        at = self.offsets[start // CHUNK] + start % CHUNK
        return self.table[at : at + like.numel()].view(like.shape)


def nearest(value: float, width: int = 1) -> Rounding:
    """Return the same number for every element; 0.5 rounds to nearest."""
    return Rounding(torch.full((1, width), value))


def stochastic(min_value: float, n: int, seed: int) -> Rounding:
    """Return random numbers for ``n`` elements, uniform in [least, least + 1) in steps of 2⁻¹⁶.

    The last 2⁻¹² of the interval are excluded, so that no rounding error turns an integer into the next one. That is a
    bias of 2⁻²⁵.
    """
    source, size = np.random.SFC64(seed), _table_size(n)
    table = torch.from_numpy(source.random_raw(-(-size // 4)).view(np.uint16)[:size].astype(np.float32))
    table.mul_(2.0**-16).add_(min_value + 2.0**-17).clamp_(max=min_value + 1 - 2.0**-12)
    return Rounding(table, _draw_offsets(n, source))


def random_integers(bits: int, n: int, seed: int) -> Rounding:
    """Return random integers (int32) with ``bits`` bits for ``n`` elements."""
    source, size = np.random.SFC64(seed), _table_size(n)
    table = source.random_raw(-(-size // 2)).view(np.uint32)[:size] >> (32 - bits)
    return Rounding(torch.from_numpy(table.view(np.int32)), _draw_offsets(n, source))


def _table_size(n: int) -> int:
    return n if n <= CHUNK else CHUNK + TABLE_OFFSETS


def _draw_offsets(n: int, source: np.random.SFC64) -> tuple[int, ...]:
    return tuple((source.random_raw(-(-n // CHUNK)) % TABLE_OFFSETS).tolist()) if n > CHUNK else (0,)


MAX_BLOCK: Final = 1 << 14
"""Maximum elements per block. Larger sums would depend on the number of threads."""


@dataclass(frozen=True)
class BlockQuantizer(ByteCodec):
    """Base class of codecs with one scale per block. Takes any shape and floating dtype.

    Args:
        block: number of elements that share a scale, a power of two from 8 to 16,384.
    """

    bits: ClassVar[int]
    block: int = field(default=256, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 8 <= self.block <= MAX_BLOCK or self.block & (self.block - 1):
            raise UsageError(f"block={self.block} is not a power of two from 8 to {MAX_BLOCK}")

    @property
    @abstractmethod
    def levels(self) -> float:
        """The value of an element whose magnitude equals the scale, before it is rounded to a code."""

    @property
    def unit(self) -> float:
        """The value of the code 1 from :meth:`dequantize`, as a fraction of the scale.

        No code may stand for more than two scales.
        """
        return 1 / self.levels

    @abstractmethod
    def compute_scales(self, rows: Tensor, scratch: Scratch) -> None:
        """Write the scale of each row to ``scratch.scales``. It must not be finite if the row is not."""

    @abstractmethod
    def quantize(self, rows: Tensor, noise: Tensor, codes: Bytes, scratch: Scratch) -> None:
        """Encode ``rows`` (float32) into ``codes``, using ``scratch.scales``.

        The result for non-finite rows does not matter.
        """

    @abstractmethod
    def dequantize(self, codes: Bytes, rows: Tensor, scratch: Scratch) -> None:
        """Decode ``codes`` into ``rows`` (float32), in multiples of :attr:`unit`."""

    @abstractmethod
    def squared_error_bound(self, rows: Tensor, scales: Tensor) -> Tensor:
        """Return an upper bound of the sum of squared errors for each row (float64)."""

    def rounding_table(self, n: int, seed: int) -> Rounding:
        """Return what is added to the elements before they are rounded down to codes."""
        return nearest(0.0)

    def nbytes(self, n: int) -> int:
        return 4 * -(-n // self.block) + -(-n * self.bits // 8)

    def pack(self, x: Tensor, out: Tensor, seed: int) -> bool:
        scales = np.empty(-(-x.numel() // self.block), np.float32)
        codes = out[scales.nbytes :].numpy()
        self._fill(x, scales, codes, seed)
        bad = ~np.isfinite(scales)
        finite = not bad.any()
        if not finite and self.allows_nonfinite:
            self._fill(x.nan_to_num(0.0, 0.0, 0.0), scales, codes, seed)
            scales[bad] = np.nan
        scales[scales < MIN_SCALE] = 0
        out[: scales.nbytes].numpy()[:] = scales.view(np.uint8)
        return finite

    def _fill(self, x: Tensor, scales: Floats, codes: Bytes, seed: int) -> None:
        noise = self.rounding_table(x.numel(), seed)
        with np.errstate(invalid="ignore"):
            for start, given, blocks, code_range, scratch in chunks_of(x, self.block, self.bits):
                rows = scratch.float32(given)
                self.compute_scales(rows, scratch)
                scales[blocks] = scratch.scale_array
                self.quantize(rows, noise.rows(start, rows), codes[code_range], scratch)

    def unpack(self, raw: Tensor, out: Tensor) -> None:
        self._unpack_as(out.dtype, raw, out, adds=False)

    def _unpack_as(self, dtype: torch.dtype, raw: Tensor, out: Tensor, *, adds: bool) -> None:
        """Decode ``raw`` to values of ``dtype``, and write them into ``out`` or add them to it."""
        scales, largest = self._scales(raw, -(-out.numel() // self.block))
        codes = raw[4 * scales.numel() :].numpy()
        max_value = min(torch.finfo(dtype).max, torch.finfo(torch.float32).max)
        beyond = 2 * largest > max_value
        scaled = scales * self.unit
        in_place = not adds and out.dtype == dtype == torch.float32
        for _, target, blocks, code_range, scratch in chunks_of(out, self.block, self.bits):
            rows = target if in_place else scratch.rows
            self.dequantize(codes[code_range], rows, scratch)
            if beyond:  # clamp what rounding up moved out of the dtype's range
                rows.mul_(self.unit).mul_(scales[blocks]).clamp_(-max_value, max_value)
            else:
                rows.mul_(scaled[blocks])
            if adds:
                target.add_(rows.to(dtype))
            elif not in_place:
                target.copy_(rows if dtype == out.dtype else rows.to(dtype))

    def _scales(self, raw: Tensor, blocks: int) -> tuple[Tensor, float]:
        """Return the scale of each block, and the largest one, ignoring NaN."""
        scales = raw[: 4 * blocks].clone().view(torch.float32)[:, None]
        finite_scales = scales.nan_to_num(0.0, math.inf, -math.inf) if self.allows_nonfinite else scales
        min_value, max_value = float(finite_scales.min()), float(finite_scales.max())
        if not (min_value >= 0 and max_value < math.inf):
            raise DamagedPayload(f"{self} received scales from {min_value} to {max_value}, which it never sends")
        return scales, max_value

    def bound(self, x: Tensor) -> float:
        total = 0.0
        for _, given, _, _, scratch in chunks_of(x.detach().reshape(-1), self.block, self.bits):
            rows = scratch.float32(given)
            self.compute_scales(rows, scratch)
            rows64, scales = rows.double(), scratch.scales.double()
            norms = rows64.square().sum(1, keepdim=True)
            total += float(self.squared_error_bound(rows64, scales).where(scales >= float(MIN_SCALE), norms).sum())
        return math.sqrt(total) * (1 + 1e-4)


def set_max_scales(rows: Tensor, scratch: Scratch) -> None:
    """Set the scale of each row to its largest magnitude.

    Magnitudes have the order of their bits, with NaN above infinity, and integers are faster to compare.
    """
    magnitudes = torch.abs(rows, out=scratch.rows).view(torch.int32)
    torch.amax(magnitudes, 1, keepdim=True, out=scratch.scales.view(torch.int32))


def set_mean_scales(rows: Tensor, scratch: Scratch) -> None:
    """Set the scale of each row to its mean magnitude."""
    torch.sum(torch.abs(rows, out=scratch.rows), 1, keepdim=True, out=scratch.scales)
    np.multiply(scratch.scale_array, np.float32(1 / rows.shape[1]), out=scratch.scale_array)
    if not np.maximum.reduce(scratch.scale_array) < np.inf:  # a sum may overflow where the mean does not
        scratch.scales.copy_(scratch.rows.double().mean(1, keepdim=True))
