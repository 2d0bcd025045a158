"""A checksum of a tensor that is computed on the tensor's device, so that large weights need not leave the GPU."""

from __future__ import annotations

from array import array
from ctypes import c_char
from functools import cache
from hashlib import shake_128
from typing import Final
from zlib import crc32

import torch
from torch import Tensor

from .dtypes import byte_view
from .optional_numpy import HAS_NUMPY, np
from .torch_internals import without_dispatch_modes

_ROW: Final = 4096
_FACTORS: Final = shake_128().digest(8 * _ROW)
_WORD_DTYPES: Final = {1: torch.int8, 2: torch.int16}
_ROWS_AT_ONCE_ON_CPU: Final = 64
"""This many rows fit into the processor's cache."""
_ROWS_AT_ONCE_ON_GPU: Final = 1024


@without_dispatch_modes()  # (the test of the loss would follow each operation, which takes far longer than they do)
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
    suits_numpy = HAS_NUMPY and type(words) is Tensor and words.is_cpu and words.data_ptr()
    return crc32(array("q", _sum_rows_with_numpy(words) if suits_numpy else _sum_rows(words).tolist()))


def _sum_rows(words: Tensor) -> Tensor:
    whole = len(words) // _ROW * _ROW
    at_once = _ROWS_AT_ONCE_ON_CPU if words.is_cpu else _ROWS_AT_ONCE_ON_GPU
    blocks = [*words[:whole].view(-1, _ROW).split(at_once), words[None, whole:]]
    factors = _factors(words.device)
    return torch.cat([block.long().mul_(factors[: block.shape[1]]).sum(1) for block in blocks])


def _sum_rows_with_numpy(words: Tensor) -> list[int]:
    """Return the same sums in a quarter of the time. After ``numpy()``, the storage could never be resized again."""
    memory = memoryview((c_char * words.nbytes).from_address(words.data_ptr()))
    values = np.frombuffer(memory, f"i{words.itemsize}")
    factors = np.frombuffer(_FACTORS, np.int64)
    whole = len(values) // _ROW * _ROW
    blocks = (values[:whole].reshape(-1, _ROW), values[None, whole:])
    return [total for block in blocks for total in np.einsum("ij,j->i", block, factors[: block.shape[1]]).tolist()]


class Checksums:
    """Collects checksums, and waits for each device only once, when they are read.

    A CPU takes a CRC, which is faster there than the arithmetic of a GPU, and gives other bits.
    """

    def __init__(self) -> None:
        self._found: list[int | Tensor] = []

    def add(self, x: Tensor) -> None:
        if type(x) is Tensor and x.is_cpu:
            dense = x.contiguous()
            self._found.append(crc32((c_char * dense.nbytes).from_address(dense.data_ptr())))
            return
        if inner_tensors(x) or not x.numel():
            self._found.append(checksum(x))
            return
        sums = _sum_rows(byte_view(x).view(_WORD_DTYPES.get(x.itemsize, torch.int32)))
        while len(sums) > 1:
            sums = _sum_rows(sums.view(torch.int32))
        self._found.append(sums)

    def read(self) -> list[int]:
        on_devices = [x for x in self._found if isinstance(x, Tensor)]
        numbers = iter(torch.cat([x.to(on_devices[0].device) for x in on_devices]).tolist() if on_devices else ())
        return [next(numbers) if isinstance(x, Tensor) else x for x in self._found]


def inner_tensors(x: Tensor) -> dict[str, Tensor]:
    """Return the tensors in which a subclass keeps its data, as those of torchao do; nothing for a plain tensor."""
    names = x.__tensor_flatten__()[0] if hasattr(x, "__tensor_flatten__") else ()
    return {name: part for name in names if isinstance(part := getattr(x, name), Tensor)}


@cache
def _factors(device: torch.device) -> Tensor:
    return torch.frombuffer(bytearray(_FACTORS), dtype=torch.int64).to(device)
