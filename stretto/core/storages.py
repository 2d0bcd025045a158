"""The memory of tensors: its bytes, and a storage of its own size for a tensor that is part of a larger buffer.

``torch.save`` writes the whole storage of a tensor. Also, the use count of a storage shows whether a script still holds
the tensor.
"""

from __future__ import annotations

import torch
from torch import Tensor

from stretto.hooks.shared.dtypes import byte_view as byte_view


def own_storage(x: Tensor) -> Tensor:
    """Return a tensor on the memory of ``x`` (contiguous, on the CPU) whose storage is no larger than ``x``."""
    if x.is_meta:  # (forecasts use tensors without memory)
        return x
    return torch.from_numpy(x.view(-1).view(torch.uint8).numpy()).view(x.dtype).view(x.shape)
