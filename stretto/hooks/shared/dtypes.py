"""Kinds of elements, and their bytes."""

from __future__ import annotations

import ctypes
from typing import Final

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
