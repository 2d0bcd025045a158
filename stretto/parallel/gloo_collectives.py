"""The collectives of ``fully_shard``, in place.

Gloo's all-gather and reduce-scatter work on a copy of the gathered parameters or gradients, and keep it until their
thread has other work. Its broadcast and all-reduce need no copy, and give the same result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from stretto.core.allocator import long_lived_like


def communicate_in_place(unit: Any) -> None:
    """Let a module of ``fully_shard`` use these collectives."""
    unit.set_custom_all_gather(_AllGather())
    unit.set_custom_reduce_scatter(_ReduceScatter())


def _allocate(size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
    return long_lived_like(torch.empty(*size, dtype=dtype, device=device))  # (huge pages cause few page faults)


class _AllGather:
    allocate = staticmethod(_allocate)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> None:
        parts = output_tensor.view(group.size(), -1)
        if parts[group.rank()].data_ptr() != input_tensor.data_ptr():
            parts[group.rank()].copy_(input_tensor)
        for rank, part in enumerate(parts):
            dist.broadcast(part, group=group, group_src=rank)


class _ReduceScatter:
    allocate = staticmethod(_allocate)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        dist.all_reduce(input_tensor, op, group)
        output_tensor.copy_(input_tensor.view(group.size(), -1)[group.rank()])
