"""Codecs that quantize to integers of 8, 4 or 2 bits, and their packing into bytes.

An element x is encoded as floor(levels · x / scale + offset + u). With u = ½ this rounds to nearest. With u uniform in
[0, 1) it rounds up or down randomly, so that the expected value is x.

Packing. With b bits per code, n codes are divided into 8 / b *planes* of equal length (the last may be shorter), and
byte i holds the i-th code of each plane. This way all operations run on whole contiguous vectors, which would not be
possible if neighbors shared a byte.

Codes are unpacked into the *highest* bits of a signed byte, where a two's complement code c of b bits has the value c ·
2^(8−b).
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar, Final

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from stretto.codecs.base import ByteCodec, expect_one_tensor
from stretto.codecs.block_quantization import (
    CHUNK,
    MIN_SCALE,
    BlockQuantizer,
    Bytes,
    Rounding,
    Scratch,
    nearest,
    set_max_scales,
    set_mean_scales,
    stochastic,
)
from stretto.core import CodecState, Payload, TensorInfo
from stretto.core.registry import register


@dataclass(frozen=True)
class IntegerQuantizer(BlockQuantizer):
    """Base class of codecs with integer codes.

    Attributes:
        offset: the code of 0, before u is added.
        center: the bit that is set in unpacked codes if 0 lies between two of them.
    """

    offset: ClassVar[float]
    center: ClassVar[int] = 0

    @property
    @abstractmethod
    def random(self) -> bool:
        """True for stochastic rounding."""
        ...

    @property
    def unbiased(self) -> bool:
        return self.random

    @property
    def contracts(self) -> bool:
        return not self.random

    @property
    def unit(self) -> float:
        return 2.0 ** (self.bits - 8) / self.levels

    def rounding_table(self, n: int, seed: int) -> Rounding:
        return stochastic(self.offset, n, seed) if self.random else nearest(self.offset + 0.5, self.block)

    @property
    def has_max_scales(self) -> bool:
        """True if the scale of a block is its largest magnitude, and False if it is the mean."""
        return True

    def compute_scales(self, rows: Tensor, scratch: Scratch) -> None:
        (set_max_scales if self.has_max_scales else set_mean_scales)(rows, scratch)

    def quantize(self, rows: Tensor, noise: Tensor, codes: Bytes, scratch: Scratch) -> None:
        self.clamp_codes(torch.addcmul(noise, rows, scratch.reciprocal_scales(self.levels), out=scratch.rows))
        np.copyto(scratch.bytes, scratch.floats, casting="unsafe")
        pack_bits(scratch.bytes, self.bits, codes)

    def clamp_codes(self, shifted: Tensor) -> None:
        """Clamp the codes to their range. Only needed if the scale is not the largest magnitude."""

    def dequantize(self, codes: Bytes, rows: Tensor, scratch: Scratch) -> None:
        high_bits = unpack_bits(codes, self.bits, scratch.bytes)
        if self.center:
            np.bitwise_or(high_bits, np.uint8(self.center), out=high_bits)
        rows.copy_(torch.from_numpy(high_bits.view(np.int8)).view(rows.shape))

    def pack(self, x: Tensor, out: Tensor, seed: int) -> bool:
        return super().pack(x, out, seed) if x.is_cpu or x.is_meta else self._pack_on_device(x, out)

    def unpack(self, raw: Tensor, out: Tensor) -> None:
        if out.is_cpu or out.is_meta:
            super().unpack(raw, out)
        else:
            self._unpack_on_device(raw, out)

    def decode_into(self, payload: Payload, like: TensorInfo, state: CodecState, out: Tensor, *, adds: bool) -> None:
        """Write what :meth:`decode` returns into ``out`` (1-d), or add it to that, on a CPU without a full copy."""
        has_own_decoding = type(self).decode is not ByteCodec.decode or type(self).unpack is not IntegerQuantizer.unpack
        if out.is_cpu and like.numel and not has_own_decoding:
            raw = expect_one_tensor(payload, self.size(like), self)
            self._unpack_as(like.dtype, raw, out.view(like.numel), adds=adds)
        else:
            (out.add_ if adds else out.copy_)(self.decode(payload, like, state)[0].view(-1))

    # The same on a GPU, with a few operators for the whole tensor. Payloads are in CPU memory.

    def _pack_on_device(self, x: Tensor, out: Tensor) -> bool:
        assert self.has_max_scales and not (self.random or self.allows_nonfinite)
        rows = pad(x.float(), (0, -len(x) % self.block)).view(-1, self.block)
        scales = rows.abs().amax(1, keepdim=True)
        factors = torch.full_like(scales, self.levels).div_(scales.clamp(min=float(MIN_SCALE)))
        codes = torch.addcmul(scales.new_full((), self.offset + 0.5), rows, factors).to(torch.uint8).view(-1)
        parts = [scales.masked_fill_(scales < float(MIN_SCALE), 0.0).view(-1).view(torch.uint8)]
        parts += [_pack_chunks(chunks, self.bits) for chunks in _equal_chunks(codes[: len(x)], self.block)]
        out.copy_(torch.cat(parts))
        return bool(out[: scales.nbytes].clone().view(torch.float32).isfinite().all())

    def _unpack_on_device(self, raw: Tensor, out: Tensor) -> None:
        assert not self.center
        scales, largest = self._scales(raw, -(-len(out) // self.block))
        raw = raw.to(out.device)
        scales, rest = raw[: scales.nbytes].view(torch.float32)[:, None], raw[scales.nbytes :]
        rows = scales.new_zeros(len(scales), self.block)
        for chunks in _equal_chunks(rows.view(-1)[: len(out)], self.block):
            nbytes = len(chunks) * -(-chunks.shape[1] * self.bits // 8)
            chunks.copy_(_unpack_chunks(rest[:nbytes].view(len(chunks), -1), self.bits)[:, : chunks.shape[1]])
            rest = rest[nbytes:]
        max_value = min(torch.finfo(out.dtype).max, torch.finfo(torch.float32).max)
        if 2 * largest > max_value:
            rows.mul_(self.unit).mul_(scales).clamp_(-max_value, max_value)
        else:
            rows.mul_(scales * self.unit)
        out.copy_(rows.view(-1)[: len(out)])

    def squared_error_bound(self, rows: Tensor, scales: Tensor) -> Tensor:
        step = scales / self.levels
        return rows.shape[1] * (step if self.random else step / 2).square()


@dataclass(frozen=True)
class ScaledInteger(IntegerQuantizer):
    """Integer codec with a choice of rounding.

    Args:
        stochastic: round up or down randomly instead of to nearest.
    """

    stochastic: bool = field(default=False, kw_only=True)

    @property
    def random(self) -> bool:
        return self.stochastic


@register("int8", kind="codec")
@dataclass(frozen=True)
class Int8(ScaledInteger):
    """Rounds to integers from −127 to 127, with a scale for each block.

    >>> import torch
    >>> from stretto.core import TensorInfo
    >>> x = torch.tensor([0.5, -1.0, 127.0])
    >>> codec, like = Int8(), TensorInfo.of(x)
    >>> payload, state = codec.encode(x, like, codec.init(like))
    >>> codec.decode(payload, like, state)[0]
    tensor([  1.,  -1., 127.])
    """

    paper: ClassVar[str] = "Dettmers et al. 2021, 8-bit Optimizers via Block-wise Quantization (arXiv 2110.02861)"
    when: ClassVar[str] = "a quarter of the bytes is enough; no visible loss of quality, so try it first"
    bits: ClassVar[int] = 8
    levels: ClassVar[float] = 127
    offset: ClassVar[float] = 128


@register("int4", kind="codec")
@dataclass(frozen=True)
class Int4(ScaledInteger):
    """Rounds to integers from −7 to 7, with a scale for each block."""

    paper: ClassVar[str] = "Alistarh et al. 2017, QSGD (arXiv 1610.02132), section 3"
    when: ClassVar[str] = "an eighth of the bytes is needed; for pseudo-gradients, or gradients with feedback"
    bits: ClassVar[int] = 4
    levels: ClassVar[float] = 7
    offset: ClassVar[float] = 8
    block: int = field(default=128, kw_only=True)


@register("int2", kind="codec")
@dataclass(frozen=True)
class Int2(ScaledInteger):
    """Rounds to one of four levels, −1½, −½, ½ and 1½ steps, with a step size for each block.

    With rounding to nearest, a step is 5/4 of the block's mean magnitude. For a normal distribution that is within a
    thousandth of the optimum (relative error 0.34; three levels reach 0.44). The codec contracts for any distribution:
    the contribution of an element of magnitude a to ‖x − C(x)‖² − ‖x‖² is concave in a, so the sum is largest if all
    magnitudes are equal, and even then below 0.

    With stochastic rounding, the outer levels are the largest magnitude.
    """

    paper: ClassVar[str] = "Max 1960, Quantizing for Minimum Distortion (IRE Trans. Inf. Theory 6), table II"
    when: ClassVar[str] = "a fourteenth of the bytes is needed; use it with feedback"
    bits: ClassVar[int] = 2
    offset: ClassVar[float] = 1.5
    center: ClassVar[int] = 0x20
    block: int = field(default=128, kw_only=True)

    @property
    def levels(self) -> float:
        return 1.5 if self.random else 0.8

    @property
    def has_max_scales(self) -> bool:
        return self.random

    def clamp_codes(self, shifted: Tensor) -> None:
        if not self.random:
            shifted.clamp_(0, 3)

    def squared_error_bound(self, rows: Tensor, scales: Tensor) -> Tensor:
        if self.random:
            return super().squared_error_bound(rows, scales)
        step, magnitude = scales / self.levels, rows.abs()
        return (magnitude - (0.5 + (magnitude > step)) * step).square().sum(1, keepdim=True)


_ones: Final = {8: 0x01, 4: 0x11, 2: 0x55}


def pack_bits(codes: Bytes, bits: int, out: Bytes) -> None:
    """Pack codes from 0 to 2^bits − 1 into ``out``, with the highest bit of each inverted. Overwrites the codes.

    Inverting it turns codes with offset 2^(bits−1) into two's complement.
    """
    n, length = len(codes), len(out)
    low = codes[:length]
    for plane in range(1, 8 // bits):
        high = codes[plane * length : min((plane + 1) * length, n)]
        np.multiply(high, np.uint8(1 << plane * bits), out=high)
        part = low[: len(high)]
        np.bitwise_or(part, high, out=part)
    np.bitwise_xor(low, np.uint8(_ones[bits] << bits - 1), out=out)


def unpack_bits(raw: Bytes, bits: int, scratch: Bytes) -> Bytes:
    """Unpack codes into the highest bits of each byte of ``scratch``. Codes of 8 bits are returned as they are."""
    if bits == 8:
        return raw
    n, length, top = len(scratch), len(raw), np.uint8(0x100 - (1 << 8 - bits))
    for plane in range(8 // bits):
        part = scratch[plane * length : min((plane + 1) * length, n)]
        np.multiply(raw[: len(part)], np.uint8(1 << 8 - bits * (plane + 1)), out=part)
        np.bitwise_and(part, top, out=part)
    return scratch


def _equal_chunks(x: Tensor, block: int) -> list[Tensor]:
    """Return the chunks of ``x`` (1-d) as rows of up to three matrices: full chunks, further blocks, and the rest."""
    parts = x.tensor_split([len(x) - len(x) % CHUNK, len(x) - len(x) % block])
    return [part.view(-1, min(CHUNK, len(part))) for part in parts if len(part)]


def _pack_chunks(codes: Tensor, bits: int) -> Tensor:
    """Do what :func:`pack_bits` does with each row, and return all bytes (1-d)."""
    packed, *planes = pad(codes, (0, -codes.shape[1] % (8 // bits))).chunk(8 // bits, 1)
    for number, plane in enumerate(planes, 1):
        packed = packed | plane << number * bits
    return (packed ^ _ones[bits] << bits - 1).view(-1)


def _unpack_chunks(raw: Tensor, bits: int) -> Tensor:
    """Do what :func:`unpack_bits` does with each row, and return signed bytes."""
    top = 0x100 - (1 << 8 - bits)
    return torch.cat([raw << shift & top for shift in range(8 - bits, -1, -bits)], 1).view(torch.int8)


@register("ternary", kind="codec")
@dataclass(frozen=True)
class Ternary(IntegerQuantizer):
    """Rounds randomly to −1, 0 or 1 times the largest magnitude of the block, so that the expected value is the
    element.
    """

    paper: ClassVar[str] = "Wen et al. 2017, TernGrad (arXiv 1705.07878), section 3.1"
    when: ClassVar[str] = "many agents send gradients, so that the noise averages out; needs no feedback"
    bits: ClassVar[int] = 2
    levels: ClassVar[float] = 1
    offset: ClassVar[float] = 2
    block: int = field(default=512, kw_only=True)

    @property
    def random(self) -> bool:
        return True
