"""Quantizes tiles to 4 or 8 bits, after dividing them by the norms of their rows and columns.

Adam gives each weight its own step size, so a large row or column must not set the unit of a small one. A scale is such
a norm, cut to six bits of exponent and two of mantissa. The largest magnitude of a block is a bfloat16, and its codes
are signed. With 4 bits, two neighbors share a byte. :mod:`.tiles` has the order of the bytes.

Zeros stay zeros, and a block with NaN or infinity becomes NaN. Decoding only multiplies, so all devices get the same
bits. Encoding may differ between them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby
from typing import Final, TypeAlias

import torch
from torch import Tensor

from .tiles import BLOCK, Precision, Tile, Tiles
from .torch_internals import copy_all

Sections: TypeAlias = Sequence[Tensor]
"""The bytes (uint8) of some tiles, by section."""
Values: TypeAlias = Sequence[Tensor | None]
"""A tensor for each tile. None is read as zeros, and is not written."""

_CPU_CHUNK_NUMEL: Final = 3 << 16
"""So many elements go through all operators together, and stay in the cache. A GPU takes all tiles at once."""
_CPU_EXACT_NUMEL: Final = 1 << 16
"""The same for exact tiles. A large one is then a chunk by itself, and needs no copy."""
_CHECKSUM_COLUMNS: Final = 509
"""A prime, so that these columns are not those of a gradient."""
_DROPPED_BITS: Final = 21
_SMALLEST_SCALE: Final = (127 - 48) << 2
"""The kept bits of 2**-48. A byte reaches from there to almost 2**16, and the magnitude of a block takes the rest."""
_MIN_MAGNITUDE: Final = (127 - 60) << 23
"""The bits of 2**-60."""
_SPREAD: Final = 0x1001
"""This factor adds the lowest four bits of an int16 to its highest four."""


def _constant(value: float, dtype: torch.dtype) -> Tensor:
    """An operator would make such a tensor of a number in each call, which takes as long as a small operator."""
    return torch.tensor(value, dtype=dtype, device="cpu")


class TileCodec:
    """Encodes and decodes some tiles on one device. A CPU keeps its scratch memory, and a GPU gives it back.

    Args:
        shapes: those of the tensors that hold the values of the tiles; vectors by default.
    """

    def __init__(
        self, tiles: Tiles, precision: Precision, device: torch.device, shapes: Sequence[Sequence[int]] = ()
    ) -> None:
        self.device = device
        self.sizes = precision.size_sections(tiles)
        self._tiles = tiles
        self._precision = precision
        self._shapes = shapes or [(tile.numel,) for tile in tiles]
        self._parts = [*_divide_into_chunks(tiles, precision, is_cpu=device.type == "cpu")]
        self._sizes_by_section = [*zip(*(precision.size_sections(tiles[part]) for part in self._parts), strict=True)]
        self._kept: list[_ExactChunk | _QuantizedChunk] = []

    def encode(
        self, values: Values, out: Sections, factor: float = 1.0, checksums: list[Tensor] | None = None
    ) -> list[Tensor]:
        """Write the values times ``factor``. Return norms that together are that of the values.

        Args:
            checksums: gets what :meth:`checksum` would return, from the very memory that is encoded next.
        """
        norms = []
        for chunk, part, sections in zip(self._find_chunks(), self._parts, self._split(out), strict=True):
            flat = chunk.values.gather(values[part])
            if checksums is not None:
                checksums += _checksum(flat)
            norms.append(chunk.encode(flat, sections, factor))
        return norms

    def checksum(self, values: Values) -> list[Tensor]:
        """Return vectors of int32 that depend on the bits of each value, and on its position."""
        checksums = []
        for chunk, part in zip(self._find_chunks(), self._parts, strict=True):
            checksums += _checksum(chunk.values.gather(values[part]))
        return checksums

    def decode(self, summands: Sequence[Sections], out: Values, factor: float = 1.0) -> None:
        """Write the sum of the summands, in their order, times ``factor``."""
        multiplier = _constant(factor, torch.float64 if self._precision.is_double else torch.float32)
        for chunk, part, *sections in zip(self._find_chunks(), self._parts, *map(self._split, summands), strict=True):
            flat = chunk.values.find_vector(out[part])
            chunk.add(sections, flat)
            if factor != 1:
                flat.mul_(multiplier)
            if flat is chunk.values.flat:
                chunk.values.copy_to(out[part])

    def add(self, summands: Sequence[Sections], out: Sections) -> None:
        """Encode the sum of the summands, in their order. ``out`` may be one of them."""
        for chunk, result, *sections in zip(self._find_chunks(), *map(self._split, (out, *summands)), strict=True):
            chunk.add(sections, chunk.values.flat)
            chunk.encode(chunk.values.flat, result, 1.0)

    def _split(self, sections: Sections) -> Iterator[Sections]:
        """Return the sections of each chunk."""
        by_section = zip(sections, self._sizes_by_section, strict=False)
        parts = [x.split_with_sizes(sizes) if any(sizes) else [x] * len(sizes) for x, sizes in by_section]
        return zip(*parts, strict=True)

    def _find_chunks(self) -> list[_ExactChunk | _QuantizedChunk]:
        if self._kept:
            return self._kept
        kinds = [
            _QuantizedChunk if self._precision.quantizes(self._tiles[x.start]) else _ExactChunk for x in self._parts
        ]
        sizes = (
            kind.count_scratch(self._tiles[part], self._precision)
            for kind, part in zip(kinds, self._parts, strict=True)
        )
        scratch = torch.empty(max(sizes, default=0), dtype=torch.uint8, device=self.device)
        chunks = [
            kind(self._tiles[part], self._shapes[part], self._precision, scratch)
            for kind, part in zip(kinds, self._parts, strict=True)
        ]
        if self.device.type == "cpu":
            self._kept = chunks
        return chunks


def _divide_into_chunks(tiles: Tiles, precision: Precision, *, is_cpu: bool) -> Iterator[slice]:
    """A chunk has only exact tiles, or only quantized ones."""
    start = 0
    numel = 0
    for number, tile in enumerate(tiles):
        is_other_kind = precision.quantizes(tile) != precision.quantizes(tiles[start])
        most = _CPU_CHUNK_NUMEL if precision.quantizes(tile) else _CPU_EXACT_NUMEL
        if number > start and (is_other_kind or (is_cpu and numel + tile.numel > most)):
            yield slice(start, number)
            start = number
            numel = 0
        numel += tile.numel
    if tiles:
        yield slice(start, len(tiles))


def _checksum(flat: Tensor) -> list[Tensor]:
    """Return the sums of the bits in each row and in each column. An edit goes unseen only if it keeps them all.

    The rows are summed first, since that reads the memory in order and brings it into the cache.
    """
    words = flat.view(torch.int32)
    count, rest = divmod(words.numel(), _CHECKSUM_COLUMNS)
    rows, last = words.split_with_sizes([count * _CHECKSUM_COLUMNS, rest])
    rows = rows.view(count, _CHECKSUM_COLUMNS)
    return [rows.sum(1, dtype=torch.int32), rows.sum(0, dtype=torch.int32), last.clone()]


class _Values:
    """The values of a chunk in one vector.

    Args:
        sizes: what each tile takes of it, with any padding.
        is_exact: whether encoding leaves the vector as it is, so that a tensor of the caller can take its place.
    """

    def __init__(
        self, flat: Tensor, tiles: Tiles, sizes: list[int], shapes: Sequence[Sequence[int]], *, is_exact: bool = False
    ) -> None:
        self.flat = flat
        self._has_padding = len(flat) > sum(tile.numel for tile in tiles)
        self._may_use_given = is_exact and len(tiles) == 1 and flat.is_cpu
        parts = zip(flat.split_with_sizes(sizes), tiles, shapes, strict=True)
        self._tiles = [(x[: tile.numel] if self._has_padding else x).view(shape) for x, tile, shape in parts]

    def find_vector(self, values: Values) -> Tensor:
        """Return a view of these values if they are such a vector already, and else the chunk's own."""
        if not self._may_use_given or (x := values[0]) is None:
            return self.flat
        is_alike = type(x) is Tensor and x.is_cpu and x.dtype == self.flat.dtype and x.is_contiguous()
        return x.view(-1) if is_alike else self.flat

    def gather(self, values: Values) -> Tensor:
        """Return a vector with these values."""
        if (flat := self.find_vector(values)) is self.flat:
            own, given = self._pair(values)
            if self._has_padding or len(own) < len(self._tiles):
                flat.zero_()
            copy_all(own, given)
        return flat

    def copy_to(self, values: Values) -> None:
        own, given = self._pair(values)
        copy_all(given, own)

    def _pair(self, values: Values) -> tuple[list[Tensor], list[Tensor]]:
        given = [x for x in values if x is not None]
        if len(given) == len(values):
            return self._tiles, given
        return [own for own, x in zip(self._tiles, values, strict=True) if x is not None], given


class _ExactChunk:
    """Tiles that are not quantized."""

    def __init__(self, tiles: Tiles, shapes: Sequence[Sequence[int]], precision: Precision, scratch: Tensor) -> None:
        self._dtype = torch.float64 if precision.is_double else torch.float32
        flat = scratch[: self.count_scratch(tiles, precision)].view(self._dtype)
        self.values = _Values(flat, tiles, [tile.numel for tile in tiles], shapes, is_exact=True)

    @staticmethod
    def count_scratch(tiles: Tiles, precision: Precision) -> int:
        return precision.size_sections(tiles)[0]

    def encode(self, flat: Tensor, out: Sections, factor: float) -> Tensor:
        torch.mul(flat, factor, out=out[0].view(self._dtype))
        norm: Tensor = torch.linalg.vector_norm(flat)
        return norm

    def add(self, summands: Sequence[Sections], flat: Tensor) -> None:
        total, *others = (sections[0].view(self._dtype) for sections in summands)
        if not others:
            flat.copy_(total)
        for other in others:
            total = torch.add(total, other, out=flat)


class _Matrices:
    """Views of a vector of padded tiles: by block, and as a stack of matrices for each run of equal tiles."""

    def __init__(self, flat: Tensor, runs: Sequence[tuple[Tile, int]]) -> None:
        self.flat = flat
        self.blocks = flat.view(-1, BLOCK)
        starts = accumulate((count * tile.blocks * BLOCK for tile, count in runs), initial=int(flat.storage_offset()))
        self.stacks = [
            flat.as_strided((count, tile.rows, tile.columns), (tile.blocks * BLOCK, tile.columns, 1), start)
            for (tile, count), start in zip(runs, starts, strict=False)
        ]

    def multiply(self, factors: Sequence[Tensor]) -> None:
        for stack, factor in zip(self.stacks, factors, strict=True):
            stack.mul_(factor)


class _Scales:
    """A number for each row or for each column of the tiles. ``stacks`` broadcast against those of the matrices."""

    def __init__(self, flat: Tensor, shapes: Sequence[tuple[int, int, int]]) -> None:
        self.flat = flat
        self.bits = flat.view(torch.int32)
        parts = flat.split_with_sizes([count * rows * columns for count, rows, columns in shapes])
        self.stacks = [x.view(shape) for x, shape in zip(parts, shapes, strict=True)]


class _QuantizedChunk:
    """Tiles that are quantized. Only the scaling takes operators for each shape."""

    def __init__(self, tiles: Tiles, shapes: Sequence[Sequence[int]], precision: Precision, scratch: Tensor) -> None:
        sizes = [tile.blocks * BLOCK for tile in tiles]
        numel = sum(sizes)
        first, second, codes = scratch[: 9 * numel].split_with_sizes([4 * numel, 4 * numel, numel])
        runs = [(tile, len(list(equal))) for tile, equal in groupby(tiles)]
        self._first = _Matrices(first.view(torch.float32), runs)
        self._second = _Matrices(second.view(torch.float32), runs)
        self._magnitude_bits = self._second.blocks.view(torch.int32)
        self.values = _Values(self._first.flat, tiles, sizes, shapes)
        self._codes = codes.view(torch.int8)
        self._pairs = codes.view(torch.int16)

        *_, rows, columns = precision.size_sections(tiles)
        self._scale_bits = torch.empty(rows + columns, dtype=torch.int32, device=scratch.device)
        of_rows, of_columns = self._scale_bits.view(torch.float32).split_with_sizes([rows, columns])
        self._rows = _Scales(of_rows, [(count, tile.rows, 1) for tile, count in runs])
        self._columns = _Scales(of_columns, [(count, 1, tile.columns) for tile, count in runs])
        self._largest = torch.empty(numel // BLOCK, dtype=torch.float32, device=scratch.device)
        self._largest_bits = self._largest.view(torch.int32)
        self._of_blocks = self._largest[:, None]

        self._is_packed = precision.bits == 4
        levels = (1 << precision.bits - 1) - 1
        self._levels = _constant(levels, torch.float32)
        self._unit = _constant(1 / (levels << 8 - precision.bits), torch.float32)
        self._spread = _constant(_SPREAD, torch.int16)
        self._low_halves = _constant(0x0F0F, torch.int16)
        self._high_halves = _constant(~0x0F0F, torch.int16)
        self._byte = _constant(8, torch.int16)
        self._dropped_bits = _constant(_DROPPED_BITS, torch.int32)
        self._smallest_scale = _constant(_SMALLEST_SCALE, torch.int32)

    @staticmethod
    def count_scratch(tiles: Tiles, _: Precision) -> int:
        """Return the bytes of two copies in float32, and of the codes."""
        return 9 * BLOCK * sum(tile.blocks for tile in tiles)

    def encode(self, flat: Tensor, out: Sections, factor: float) -> Tensor:
        """``flat`` is the chunk's own vector, here and in :meth:`add`."""
        _, magnitudes, codes, rows, columns = out
        first = self._first
        second = self._second
        for stack, norms in zip(first.stacks, self._rows.stacks, strict=True):
            torch.linalg.vector_norm(stack, dim=2, keepdim=True, out=norms)
        norm: Tensor = torch.linalg.vector_norm(self._rows.flat)
        self._divide(self._rows, rows, factor)

        torch.mul(flat, flat, out=second.flat)  # (a norm along columns is ten times slower on a CPU)
        for stack, sums in zip(second.stacks, self._columns.stacks, strict=True):
            torch.sum(stack, 1, keepdim=True, out=sums)
        self._columns.flat.sqrt_()
        self._divide(self._columns, columns, 1.0)

        torch.abs(flat, out=second.flat)
        torch.amax(self._magnitude_bits, 1, out=self._largest_bits).clamp_min_(_MIN_MAGNITUDE)
        largest = self._largest.add_(self._largest, alpha=0)  # (infinity becomes NaN)
        magnitudes.view(torch.bfloat16).copy_(largest)
        torch.div(self._levels, largest, out=largest)
        first.blocks.mul_(self._of_blocks).round_()
        if self._is_packed:
            self._codes.copy_(flat)
            codes.copy_(self._pairs.bitwise_and_(self._low_halves).mul_(self._spread).bitwise_right_shift_(self._byte))
        else:
            codes.view(torch.int8).copy_(flat)
        return norm

    def _divide(self, norms: _Scales, out: Tensor, factor: float) -> None:
        """Encode the norms times ``factor`` as scales, and divide the values times ``factor`` by those."""
        if factor != 1:
            norms.flat.mul_(factor)
        kept = norms.bits.bitwise_right_shift_(self._dropped_bits).clamp_(_SMALLEST_SCALE, _SMALLEST_SCALE + 255)
        out.copy_(kept - self._smallest_scale)
        kept.bitwise_left_shift_(self._dropped_bits)
        norms.flat.reciprocal_()
        if factor != 1:
            norms.flat.mul_(factor)
        self._first.multiply(norms.stacks)

    def add(self, summands: Sequence[Sections], flat: Tensor) -> None:
        self._decode(summands[0], self._first)
        for sections in summands[1:]:
            self._decode(sections, self._second)
            flat.add_(self._second.flat)

    def _decode(self, sections: Sections, out: _Matrices) -> None:
        _, magnitudes, codes, rows, columns = sections
        if self._is_packed:  # Each code becomes the high half of a byte.
            self._pairs.copy_(codes).mul_(self._spread).bitwise_and_(self._high_halves)
            out.flat.copy_(self._codes)
        else:
            out.flat.copy_(codes.view(torch.int8))
        self._largest.copy_(magnitudes.view(torch.bfloat16)).mul_(self._unit)
        out.blocks.mul_(self._of_blocks)
        self._rows.bits.copy_(rows)
        self._columns.bits.copy_(columns)
        self._scale_bits.add_(self._smallest_scale).bitwise_left_shift_(self._dropped_bits)
        out.multiply(self._columns.stacks)
        out.multiply(self._rows.stacks)
