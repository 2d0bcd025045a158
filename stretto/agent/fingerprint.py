"""Tells cheaply whether two sets of weights differ."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from zlib import crc32

import torch
from torch import Tensor, nn

from stretto.core.devices import to_cpu
from stretto.core.storages import byte_view

_SAMPLED: Final = 64
"""How many elements of a parameter its fingerprint covers."""


def fingerprint(models: Sequence[nn.Module]) -> int:
    """Return a checksum of the first elements of each parameter."""
    checksum = 0
    for p in (p for model in models for p in model.parameters() if is_plain(p)):
        checksum = crc32(byte_view(to_cpu(p.detach().reshape(-1)[:_SAMPLED])).numpy().data, checksum)
    return checksum


def is_plain(x: Tensor) -> bool:
    """Whether the tensor is dense, has values, and is no subclass such as ``DTensor``."""
    return type(x) in (nn.Parameter, Tensor) and not x.is_meta and x.layout == torch.strided
