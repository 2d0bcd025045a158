"""Kinds of elements, and their bytes."""

from __future__ import annotations

import base64
import ctypes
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


def to_json(x: Tensor) -> list[Any]:
    """Return the type, the shape and the bytes of a dense tensor."""
    return [str(x.dtype).removeprefix("torch."), list(x.shape), base64.b64encode(to_bytes(x)).decode()]


def from_json(value: list[Any]) -> Tensor:
    """Return the tensor on the CPU."""
    name, shape, data = value
    if not data:
        return torch.empty(shape, dtype=getattr(torch, name), device="cpu")
    return torch.frombuffer(bytearray(base64.b64decode(data)), dtype=getattr(torch, name)).view(shape)
