"""Kinds of elements, and their bytes."""

from __future__ import annotations

import ctypes
import io
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

HALF_PRECISION: Final = (torch.float16, torch.bfloat16)


def byte_view(x: Tensor) -> Tensor:
    """Return the bytes of any dense tensor (uint8, one dimension). They are copied only if they have gaps."""
    flat = x.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride(0) != 1:  # (a column of one row counts as contiguous, but cannot be viewed as bytes)
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def to_bytes(x: Tensor) -> bytes:
    """Return the bytes of any dense tensor, without NumPy."""
    raw = byte_view(x).cpu()
    return ctypes.string_at(raw.data_ptr(), len(raw))


def from_bytes(data: bytes, dtype: str, shape: Sequence[int]) -> Tensor:
    """Return the tensor on the CPU. ``dtype`` is a name such as "float32"."""
    if not data:
        return torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
    return torch.frombuffer(bytearray(data), dtype=getattr(torch, dtype)).view(shape)


def pack_tensors(header: object, tensors: Mapping[str, Tensor]) -> bytes:
    """Return a line of JSON with the ``header`` and a description of the tensors, and then their bytes."""
    described = [[key, x.nbytes, str(x.dtype).removeprefix("torch."), x.shape] for key, x in tensors.items()]
    return b"".join([json.dumps([header, described]).encode(), b"\n", *map(to_bytes, tensors.values())])


def unpack_tensors(packed: bytes) -> tuple[Any, dict[str, Tensor]]:
    """Return the header, and the tensors on the CPU."""
    file = io.BytesIO(packed)
    header, described = json.loads(file.readline())
    return header, {key: from_bytes(file.read(size), dtype, shape) for key, size, dtype, shape in described}
