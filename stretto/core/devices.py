"""Copies tensors between the model's device and CPU memory, where all exchanges happen.

Weights and the last synchronized weights stay on the device. Only what is sent is copied to the CPU, and the result is
copied back.
"""

from __future__ import annotations

import torch
from torch import Tensor


def on_device_of(x: Tensor, like: Tensor) -> Tensor:
    """Return ``x`` in the shape and on the device of ``like``: a view if possible, else a copy.

    A copy has the strides of ``like``, too. Fused optimizers expect that of gradients, and do not check it on the CPU.
    """
    shaped = x.view(like.shape)
    if x.device == like.device and like.is_contiguous():
        return shaped
    return torch.empty_like(like, dtype=x.dtype).copy_(shaped)


def to_cpu(x: Tensor) -> Tensor:
    """Return ``x`` itself if it is in CPU memory, else a copy there."""
    return x if x.device.type == "cpu" else torch.empty(x.shape, dtype=x.dtype).copy_(x)


def has_data(x: Tensor) -> bool:
    """Return True if the elements of ``x`` can be read. Tensors on ``meta`` have none."""
    try:
        to_cpu(x.detach().reshape(-1)[:0])
    except NotImplementedError:
        return False
    return True
