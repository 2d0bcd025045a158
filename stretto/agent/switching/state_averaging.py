"""Averages optimizer states over agents that have trained locally, and will make each step together from now on.

This is justified because they are running means over gradients. For momentum the mean is exactly the state of one
optimizer that had seen the mean gradients. For the squared gradients of Adam it is an upper bound, which makes the
first steps a little shorter. Values that cannot be averaged, such as step counts and the scale of a ``GradScaler``, are
those of the first agent. An agent that has no state yet, because it has just joined, gets the mean of the others.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from stretto.checkpoint import unflatten
from stretto.checkpoint.state_dict import Stateful, load_local_state_dict, local_state_dict
from stretto.checkpoint.state_tree import flatten, tensor_entries
from stretto.training.peers import Peers


@torch.no_grad()
def average_optimizer_state(parts: Sequence[Stateful], peers: Peers) -> None:
    """Average the states of optimizers and scalers over all agents, and load the result."""
    if peers.is_alone:
        return
    metadata, tensors = flatten([local_state_dict(part) for part in parts])
    first_metadata = _broadcast_bytes(metadata, peers)
    first_entries, own_entries = tensor_entries(first_metadata), tensor_entries(metadata)
    has_state = [(x.dtype, x.memory_shape) for x in first_entries] == [(x.dtype, x.memory_shape) for x in own_entries]
    if not has_state:
        tensors = [entry.empty().zero_() for entry in first_entries]
    peers.broadcast_tensors([x for x in tensors if not _can_be_averaged(x)])
    count = torch.tensor([float(has_state)], device="cpu")
    means = [x for x in tensors if _can_be_averaged(x)]
    peers.average_tensors([count, *means])
    for x in means:
        x.div_(float(count))
    for part, state in zip(parts, unflatten(first_metadata, tensors), strict=True):
        load_local_state_dict(part, state)


def _can_be_averaged(x: Tensor) -> bool:
    """Whether a tensor of an optimizer state is a mean over gradients, and no count or scale."""
    return x.is_floating_point() and x.dim() > 0


def _broadcast_bytes(text: bytes, peers: Peers) -> bytes:
    """Return the bytes of the first agent."""
    length = torch.tensor([len(text)], device="cpu")
    peers.broadcast_tensors([length])
    raw = torch.frombuffer(bytearray(text.ljust(int(length))[: int(length)]), dtype=torch.uint8)
    peers.broadcast_tensors([raw])
    return bytes(raw.tolist())
