"""The numbers that one rank holds of a tensor, which may be sharded, complex or quantized."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor
from torch.nn.parameter import Parameter, is_lazy

from .checksum import checksum, inner_tensors
from .torch_internals import has_storage, local_tensor, without_dispatch_modes
from .unrecorded import unrecorded

_SAMPLE_NUMEL: Final = 1 << 16


def local_part(p: Tensor) -> Tensor:
    """Return the real numbers that this rank holds of a parameter. Autograd does not see writes to the result."""
    is_ordinary = type(p) is Parameter or type(p) is Tensor  # That is much faster to ask.
    x = p.data if is_ordinary else torch.empty(0) if is_lazy(p) else local_tensor(p).data
    return torch.view_as_real(x) if x.is_complex() else x


def plain_parts(name: str, x: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield the dense tensors with the data of ``x``, by name. FSDP may have freed their memory."""
    if inner := inner_tensors(x):
        for key, part in inner.items():
            yield from plain_parts(f"{name}.{key}", part.detach())
    elif x.numel() and has_storage(x) and not x.is_meta and x.untyped_storage().nbytes():
        yield name, x.int_repr() if x.is_quantized else x


@unrecorded
@without_dispatch_modes()
def fingerprint(x: Tensor, numel: int = _SAMPLE_NUMEL) -> list[int]:
    """Return checksums of evenly spaced elements, so that a large frozen model costs little; none if unreadable."""
    try:
        parts = [part.reshape(-1) for _, part in plain_parts("", local_part(x))]
        return [checksum(part[:: len(part) // numel | 1]) for part in parts]
    except Exception:  # (a subclass of Tensor may raise anything)
        return []
