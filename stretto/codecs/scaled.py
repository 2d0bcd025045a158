"""Integer codes for matrices that were divided by the sizes of their rows and columns.

The format is that of :mod:`stretto.hooks.shared.quantization`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Final

import torch
from torch import Tensor

from stretto.codecs.base import (
    BaseCodec,
    NonFiniteRule,
    expect_one_tensor,
    flat_float32,
    non_finite_error,
    view_bytes_as,
)
from stretto.core import CodecState, Payload, TensorInfo
from stretto.core.arithmetic import is_finite
from stretto.core.registry import register
from stretto.errors import DamagedPayload, UsageError
from stretto.hooks.shared.quantization import Sections, TileCodec
from stretto.hooks.shared.tiles import Precision, Tiles, cut

_MOST_PADDING: Final = 8


@dataclass(frozen=True)
class _Scaled(BaseCodec):
    nonfinite: NonFiniteRule = field(default="raise", kw_only=True)
    bits: ClassVar[int]

    def __post_init__(self) -> None:
        if self.nonfinite not in ("raise", "pass"):
            raise UsageError(f"nonfinite={self.nonfinite!r} must be 'raise' or 'pass'")

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        flat = flat_float32(x)
        if self.nonfinite == "raise" and not is_finite(flat):
            raise non_finite_error(flat, like, self)
        out = flat.new_empty(self.size(like), dtype=torch.uint8)
        out[-_MOST_PADDING:] = 0
        codec, values, sections = self._split(like, flat, out)
        codec.encode(values, sections)
        return (out,), state

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        received = expect_one_tensor(payload, self.size(like), self)
        out = received.new_empty(like.numel, dtype=like.dtype)
        codec, values, sections = self._split(like, out, view_bytes_as(received, torch.float32).view(torch.uint8))
        codec.decode([sections], values)
        # The extremes show NaN and infinity too, and need no copy of the tensor.
        if self.nonfinite == "raise" and like.numel and not is_finite(torch.stack(out.aminmax())):
            raise DamagedPayload(f"{self} has decoded NaN or infinity, which it never encodes")
        return out.view(like.shape), state

    def size(self, like: TensorInfo) -> int:
        return Precision(self.bits).count_bytes(_find_tiles(like))

    def bound(self, x: Tensor) -> float:
        """An element may become 0, and the unit of its block has eight bits. Usual errors are far smaller."""
        return 1.01 * float(torch.linalg.vector_norm(x, dtype=torch.float64))

    def _split(self, like: TensorInfo, flat: Tensor, raw: Tensor) -> tuple[TileCodec, list[Tensor], Sections]:
        """Return the codec for the sorted tiles, their values, and their bytes."""
        tiles = _find_tiles(like)
        pairs = sorted(zip(tiles, flat.split([tile.numel for tile in tiles]), strict=False), key=lambda pair: pair[0])
        codec = TileCodec(tuple(sorted(tiles)), Precision(self.bits), flat.device)
        return codec, [values for _, values in pairs], raw[: sum(codec.sizes)].split(codec.sizes)


def _find_tiles(like: TensorInfo) -> Tiles:
    return tuple(tile for shape in like.shapes for tile in cut(shape))


@register("scaled_int4", kind="codec")
@dataclass(frozen=True)
class ScaledInt4(_Scaled):
    """Divides each matrix by the sizes of its rows and columns, and rounds it to 4 bits.

    Vectors and matrices of fewer than 4,096 elements stay float32.
    A small row keeps its precision beside a large one, which matters to Adam. So the codec needs no error feedback, and
    has no state that an agent could lose.

    Args:
        nonfinite: "raise" raises an error for NaN and infinity. "pass" sends them on, for a gradient scaler.
    """

    bits: ClassVar[int] = 4
    paper: ClassVar[str] = "Li, Chen and Zhu, NeurIPS 2023, scale optimizer states by rows and columns"
    when: ClassVar[str] = "gradients are exchanged in every step, and the model should stay close to the exact one"


@register("scaled_int8", kind="codec")
@dataclass(frozen=True)
class ScaledInt8(_Scaled):
    """The same as ``scaled_int4``, with 8 bits.

    Args:
        nonfinite: "raise" raises an error for NaN and infinity. "pass" sends them on, for a gradient scaler.
    """

    bits: ClassVar[int] = 8
    paper: ClassVar[str] = ScaledInt4.paper
    when: ClassVar[str] = "a quarter of the bytes is enough, and the model should hardly differ from the exact one"
