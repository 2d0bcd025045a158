"""A bucket of float32 gradients in CPU memory, which the compiled ``core/kernels.c`` handles in one call.

A call for each tensor would take longer than the arithmetic of a small one. The values are those of PyTorch's way.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from ctypes import CDLL, byref, c_double, c_float, c_int, c_int64, c_void_p
from typing import Final

import torch
from torch import Tensor

from ...shared.tiles import Precision
from .layout import BucketPieces

_EXACT: Final = Precision()
_FIELDS: Final = 5
"""Of a ``Piece`` in ``kernels.c``: its address, and the four numbers of :meth:`BucketPieces.describe`."""


def is_plain(x: Tensor, numel: int) -> bool:
    """Return whether the address of ``x`` holds just so many float32 values."""
    is_dense = type(x) is Tensor and x.is_cpu and x.layout is torch.strided
    return is_dense and x.dtype is torch.float32 and x.is_contiguous() and x.numel() == numel and not x.is_neg()


class CompiledBucket:
    """``tensors`` has the plain tensor of each piece, or None for zeros. They live as long as this object."""

    def __init__(self, kernels: CDLL, pieces: BucketPieces, tensors: Sequence[Tensor | None]) -> None:
        self._kernels = kernels
        self._pieces = pieces
        self._tensors = tensors

    def write(self, raw: Tensor, precision: Precision, factor: float) -> None:
        self._convert("write_pieces", raw, precision, factor, None)

    def write_with_checksum(self, raw: Tensor, precision: Precision, factor: float) -> int:
        checksum = c_int(0)
        self._convert("write_pieces", raw, precision, factor, byref(checksum))
        return checksum.value

    def write_exactly(self, raw: Tensor, factor: float) -> float:
        """Return the sum of the squares, without the factor."""
        squares = c_double(0)
        self._call("copy_pieces", _EXACT, self._find_address(raw, _EXACT), c_float(factor), byref(squares))
        return squares.value

    def read(self, summands: Sequence[Tensor], precision: Precision, factor: float) -> None:
        if len(summands) == 1:
            self._convert("read_pieces", summands[0], precision, factor)
        else:
            self.add_up(summands, 1.0, factor)

    def add_up(self, summands: Sequence[Tensor | None], weight: float, factor: float) -> None:
        """Read the sum of exact buckets. None stands for the present values, times ``weight``."""
        addresses = (None if raw is None else self._find_address(raw, _EXACT) for raw in summands)
        buckets = (c_void_p * len(summands))(*addresses)
        self._call("sum_pieces", _EXACT, buckets, c_int64(len(summands)), c_float(weight), c_float(factor))

    def measure(self) -> tuple[int, float]:
        """Return the checksum and the sum of the squares, which take one pass over the memory together."""
        squares = c_double(0)
        return self._call("measure_pieces", _EXACT, byref(squares)), squares.value

    def _find_address(self, raw: Tensor, precision: Precision) -> c_void_p:
        if raw.nbytes != sum(self._pieces.describe(precision)[-1]):
            raise ValueError(f"{raw.nbytes} bytes do not fit this bucket")
        return c_void_p(raw.data_ptr())

    def _convert(self, name: str, raw: Tensor, precision: Precision, factor: float, *more: object) -> None:
        address = self._find_address(raw, precision)
        if not self._call(name, precision, address, c_int64(precision.bits), c_float(factor), *more):
            raise MemoryError("there is no memory to encode or decode the gradients")

    def _call(self, name: str, precision: Precision, *arguments: object) -> int:
        pairs = zip(self._tensors, self._pieces.flat, strict=True)
        addresses = array("q", [0 if x is None else x.data_ptr() + 4 * piece.start for x, piece in pairs])
        table = array("q", [0]) * (_FIELDS * len(addresses))
        for field, column in enumerate([addresses, *self._pieces.describe(precision)]):
            table[field::_FIELDS] = column
        return int(getattr(self._kernels, name)(c_void_p(table.buffer_info()[0]), c_int64(len(addresses)), *arguments))
