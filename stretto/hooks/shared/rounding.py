"""Rounds tiles to 4 or 8 bits, after dividing them by the sizes of their rows and columns.

Adam gives each weight its own step size, so a large row or column must not set the unit of a small one. A tile has::

    codes │ largest magnitude of each block, bfloat16 │ scale of each row │ scale of each column │ padding

A scale is a root mean square, cut to six bits of exponent and two of mantissa. A code is stored plus half its range.
With 4 bits, the second half of a block is in the high bits of its bytes. Zeros stay zeros, and a block with NaN or
infinity becomes NaN. Decoding only multiplies, so all devices get the same bits. Encoding may differ between them.
"""

from __future__ import annotations

from ctypes import CDLL, c_float, c_int64, c_void_p
from typing import Final

import torch
from torch import Tensor
from torch.nn.functional import pad

from .tiles import BLOCK, Precision, Tiles

_DROPPED_BITS: Final = 21
_SMALLEST_SCALE: Final = (127 - 48) << 2
"""The kept bits of 2**-48. A byte reaches from there to almost 2**16, and the magnitude of a block takes the rest."""
_MIN_MAGNITUDE: Final = 2.0**-60
_NAN: Final = 0x7FC0


class TileCodec:
    """Computes on the device of its tensors. ``kernels``: the compiled ``core/kernels.c``, which is faster on a CPU."""

    def __init__(self, precision: Precision, kernels: CDLL | None = None) -> None:
        self._precision = precision
        self._kernels = kernels
        self.dtype = torch.float64 if precision.is_double else torch.float32

    def encode(self, x: Tensor, tiles: Tiles, out: Tensor, factor: float = 1.0) -> None:
        """Write ``x * factor`` (1-d) into ``out`` (uint8)."""
        if not self._precision.rounds(tiles):
            torch.mul(x.to(self.dtype), factor, out=out.view(self.dtype))
            return
        x = x.float()
        if not self._run_kernel("round_tiles", x, out, tiles, factor):
            matrices = (x * factor).view(tiles.count, tiles.rows, tiles.columns)
            _round(matrices, self._precision.bits, out.view(tiles.count, -1))

    def decode(self, raw: Tensor, tiles: Tiles, out: Tensor, factor: float = 1.0) -> None:
        """Write the values of ``raw`` times ``factor`` into ``out`` (1-d)."""
        if not self._precision.rounds(tiles):
            torch.mul(raw.view(self.dtype), factor, out=out)
        elif out.dtype != torch.float32:
            self.decode(raw, tiles, wide := torch.empty_like(out, dtype=torch.float32), factor)
            out.copy_(wide)
        elif not self._run_kernel("restore_tiles", out, raw, tiles, factor):
            torch.mul(_restore(raw, tiles, self._precision.bits), factor, out=out)

    def add(self, raw: Tensor, tiles: Tiles, total: Tensor) -> None:
        """Add the values of rounded tiles to ``total`` (1-d, float32)."""
        if not self._run_kernel("add_tiles", total, raw, tiles, 1.0):
            total.add_(_restore(raw, tiles, self._precision.bits))

    def _run_kernel(self, name: str, x: Tensor, raw: Tensor, tiles: Tiles, factor: float) -> bool:
        if self._kernels is None or not all(type(t) is Tensor and t.is_cpu and t.is_contiguous() for t in (x, raw)):
            return False
        if x.nbytes != 4 * tiles.numel or raw.nbytes != self._precision.count_bytes(tiles):
            raise ValueError(f"{x.numel()} elements and {raw.nbytes} bytes do not fit {tiles}")
        addresses = c_void_p(x.data_ptr()), c_void_p(raw.data_ptr())
        sizes = map(c_int64, (tiles.count, tiles.rows, tiles.columns, self._precision.bits))
        return bool(getattr(self._kernels, name)(*addresses, *sizes, c_float(factor)))


def _round(matrices: Tensor, bits: int, out: Tensor) -> None:
    """Overwrites ``matrices``."""
    center = 1 << (bits - 1)
    rows = _measure(matrices, 2)
    matrices.mul_(_to_scales(rows).reciprocal()[:, :, None])
    columns = _measure(matrices, 1)
    flat = matrices.mul_(_to_scales(columns).reciprocal()[:, None, :]).flatten(1)

    blocks = pad(flat, (0, -flat.shape[1] % BLOCK)).unflatten(1, (-1, BLOCK))
    largest = blocks.abs().amax(2).clamp_min_(_MIN_MAGNITUDE)
    blocks.mul_(largest.reciprocal().mul_(center - 1)[:, :, None])
    codes = blocks.nan_to_num_(0.0).round_().add_(center).to(torch.uint8)
    if bits == 4:
        codes = codes[:, :, : BLOCK // 2] | codes[:, :, BLOCK // 2 :] << 4
    magnitudes = largest.bfloat16().view(torch.int16).masked_fill_(~largest.isfinite(), _NAN)
    raw = torch.cat([codes.flatten(1), magnitudes.view(torch.uint8), rows, columns], 1)
    out.copy_(pad(raw, (0, out.shape[1] - raw.shape[1])))


def _restore(raw: Tensor, tiles: Tiles, bits: int) -> Tensor:
    center = 1 << (bits - 1)
    sizes = [tiles.blocks * BLOCK * bits // 8, 2 * tiles.blocks, tiles.rows, tiles.columns]
    codes, magnitudes, rows, columns = raw.view(tiles.count, -1)[:, : sum(sizes)].split(sizes, 1)
    codes = codes.unflatten(1, (tiles.blocks, -1))
    if bits == 4:
        codes = torch.cat([codes & 15, codes >> 4], 2)
    units = magnitudes.view(torch.bfloat16).float().mul_(1 / (center - 1))
    flat = codes.float().sub_(center).mul_(units[:, :, None]).flatten(1)[:, : tiles.tile_numel]
    matrices: Tensor = flat.unflatten(1, (tiles.rows, tiles.columns)).mul_(_to_scales(columns)[:, None, :])
    return matrices.mul_(_to_scales(rows)[:, :, None]).flatten()


def _measure(matrices: Tensor, dim: int) -> Tensor:
    kept = matrices.square().mean(dim).sqrt_().abs_().view(torch.int32) >> _DROPPED_BITS
    return kept.sub_(_SMALLEST_SCALE).clamp_(0, 255).byte()


def _to_scales(raw: Tensor) -> Tensor:
    return ((raw.int() + _SMALLEST_SCALE) << _DROPPED_BITS).view(torch.float32)
