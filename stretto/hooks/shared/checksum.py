"""A checksum of a tensor that is computed on the tensor's device, so that large weights need not leave the GPU."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from ctypes import CDLL, c_char, c_int64, c_void_p
from functools import cache
from hashlib import shake_128
from typing import Final
from zlib import crc32

import torch
from torch import Tensor

from .dtypes import byte_view

_ROW: Final = 4096
_WORD_DTYPES: Final = {1: torch.int8, 2: torch.int16}
_ROWS_AT_ONCE_ON_CPU: Final = 64
"""This many rows fit into the processor's cache."""
_ROWS_AT_ONCE_ON_GPU: Final = 1024


def checksum(x: Tensor) -> int:
    """Return 32 bits that depend on each element and on its position.

    The bits of each row of elements are multiplied by random numbers and added up, modulo 2**64. That is multilinear
    hashing (Lemire and Kaser, 2014): no kind of edit goes unseen more often than by chance. A plain sum would miss
    swapped elements and flipped signs.
    """
    if inner := inner_tensors(x):
        return crc32(str([checksum(part) for part in inner.values()]).encode())
    if not x.numel():
        return 0
    words = byte_view(x).view(_WORD_DTYPES.get(x.itemsize, torch.int32))
    whole = len(words) // _ROW * _ROW
    at_once = _ROWS_AT_ONCE_ON_CPU if x.is_cpu else _ROWS_AT_ONCE_ON_GPU
    blocks = [*words[:whole].view(-1, _ROW).split(at_once), words[None, whole:]]
    factors = _factors(x.device)
    sums = torch.cat([block.long().mul_(factors[: block.shape[1]]).sum(1) for block in blocks])
    return crc32(array("q", sums.tolist()))


def checksum_all(vectors: Sequence[Tensor], kernels: CDLL | None = None) -> int:
    """Return 32 bits that depend on each element of these vectors, which are on one device.

    A GPU needs few kernels, and one wait. A CPU takes the compiled ``core/kernels.c``, or else a CRC. Both are several
    times as fast there, and give other bits.
    """
    if not all(type(x) is Tensor and x.is_cpu for x in vectors):
        return checksum(torch.cat(list(vectors)))
    total = 0
    for dense in (x.contiguous() for x in vectors if x.numel()):
        if kernels is not None and not (dense.nbytes % 4 or dense.data_ptr() % 4):
            total = kernels.hash_words(c_void_p(dense.data_ptr()), c_int64(dense.nbytes // 4), c_int64(total))
        else:
            total = crc32((c_char * dense.nbytes).from_address(dense.data_ptr()), total)
    return total


def inner_tensors(x: Tensor) -> dict[str, Tensor]:
    """Return the tensors in which a subclass keeps its data, as those of torchao do; nothing for a plain tensor."""
    names = x.__tensor_flatten__()[0] if hasattr(x, "__tensor_flatten__") else ()
    return {name: part for name in names if isinstance(part := getattr(x, name), Tensor)}


@cache
def _factors(device: torch.device) -> Tensor:
    return torch.frombuffer(bytearray(shake_128().digest(8 * _ROW)), dtype=torch.int64).to(device)
