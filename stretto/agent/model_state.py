"""The part of the model state that is equal on all agents: its description, its checksum, and how it is sent."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.checkpoint.state_dict import local_state_dict, unsaved_buffers
from stretto.core.devices import to_cpu
from stretto.training.buckets.parameters import parameter_infos


def signature(models: Sequence[nn.Module], optimizers: Sequence[Optimizer], strategy: str, buffers: str) -> str:
    """Describe what must be equal on all agents, one property per line."""
    lines = [f"torch {torch.__version__}", f"strategy {strategy}", f"buffers {buffers}"]
    for i, model in enumerate(models):
        lines += [
            f"model {i} {k} {tuple(v.shape)} {v.dtype}" for k, v in model.state_dict().items() if isinstance(v, Tensor)
        ]
        lines += [f"model {i} buffer {k} {tuple(b.shape)} {b.dtype}" for k, b in unsaved_buffers(model).items()]
        lines += [f"model {i} {k} requires_grad={p.requires_grad}" for k, p in model.named_parameters()]
    lines += [f"optimizer {type(o).__name__} with {[len(g['params']) for g in o.param_groups]}" for o in optimizers]
    return "\n".join(lines)


def trained_parameters(models: Sequence[nn.Module], exchanged: Container[int]) -> str:
    """List all parameters, one per line, and whether they are trained (``exchanged`` contains their ``id``)."""
    return "\n".join(
        f"{p.name} {list(p.shape)} {'trains' if key in exchanged else 'is frozen'}"
        for key, p in parameter_infos(models).items()
    )


def shared_state_dict(model: nn.Module, shared: Mapping[int, Tensor]) -> dict[str, Any]:
    """Return the ``state_dict()`` of a model with the values that all agents share.

    Args:
        shared: tensors that replace parameters and buffers of this agent, by ``id``.
    """
    state = dict(model.state_dict())
    for named_tensors in (model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False)):
        state |= {name: shared[id(x)] for name, x in named_tensors if id(x) in shared and name in state}
    return state


@torch.no_grad()
def load_unsaved_buffers(model: nn.Module, loaded: Mapping[str, Tensor]) -> None:
    """Load what :func:`~stretto.checkpoint.state_dict.unsaved_buffers` returned on another agent.

    A buffer that has another size here is left as it is: it is a cache, which grows with the longest input.
    """
    for name, b in unsaved_buffers(model).items():
        if name in loaded and loaded[name].shape == b.shape:
            b.copy_(loaded[name])


def shared_part_state(part: Any, local: bool) -> Any:
    """Return the state of an optimizer or scheduler, as far as all agents share it.

    Args:
        local: whether its state differs between agents. Then only the parameter groups of an optimizer are shared.
    """
    if not local:
        return local_state_dict(part)
    return {"state": {}, "param_groups": part.state_dict()["param_groups"]} if isinstance(part, Optimizer) else None


def model_digest(models: Sequence[nn.Module]) -> str:
    """Return a checksum of all parameters and buffers. It is equal only if every bit is."""
    checksum = hashlib.blake2b(digest_size=16)
    for model in models:
        for name, x in sorted(model.state_dict().items()):
            checksum.update(name.encode())
            if isinstance(x, Tensor):
                checksum.update(to_cpu(x.detach()).contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return checksum.hexdigest()


@torch.no_grad()
def broadcast_model(
    models: Sequence[nn.Module], scratch: Tensor, broadcast: Callable[[Tensor], None], *, unsaved: bool = False
) -> None:
    """Copy weights and buffers of the first agent to all agents, through the shared memory ``scratch`` (uint8).

    Args:
        unsaved: also copy buffers that are not in ``state_dict()``. Their shapes must be equal on all agents.
    """
    tensors = [x for m in models for x in m.state_dict().values() if isinstance(x, Tensor)]
    tensors += [b for m in models if unsaved for b in unsaved_buffers(m).values()]
    copy_in_chunks(tensors, scratch, broadcast)


def copy_in_chunks(tensors: Sequence[Tensor], scratch: Tensor, process: Callable[[Tensor], None]) -> None:
    """Change tensors in place by an operation that works on bytes in shared memory.

    Args:
        scratch: the shared memory (uint8). The tensors are copied into it in chunks.
        process: changes the bytes of one chunk, for example by a broadcast.
    """
    non_empty = [x for x in tensors if x.numel()]
    byte_tensors = [to_cpu(x).contiguous().view(-1).view(torch.uint8) for x in non_empty]
    for parts in _batches(byte_tensors, len(scratch)):
        sizes = [len(p) for p in parts]
        filled = scratch[: sum(sizes)]
        torch.cat(parts, out=filled)
        process(filled)
        for part, result in zip(parts, filled.split(sizes), strict=True):
            part.copy_(result)
    for x, processed in zip(non_empty, byte_tensors, strict=True):
        if x.device != processed.device or x.data_ptr() != processed.data_ptr():
            x.copy_(processed.view(x.dtype).view_as(x))


def _batches(tensors: Sequence[Tensor], max_bytes: int) -> Iterator[list[Tensor]]:
    """Split byte tensors into lists of consecutive pieces, of at most ``max_bytes`` together."""
    batch: list[Tensor] = []
    free = max_bytes
    for x in tensors:
        start = 0
        while start < len(x):
            chunk = x[start : start + free]
            batch.append(chunk)
            start += len(chunk)
            free -= len(chunk)
            if not free:
                yield batch
                batch, free = [], max_bytes
    if batch:
        yield batch
