"""The part of the model state that is equal on all agents: its description, its checksum, and its tensors."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.checkpoint.state_dict import load_local_state_dict, local_state_dict, unsaved_buffers
from stretto.core.devices import to_cpu
from stretto.core.storages import byte_view
from stretto.errors import DataError
from stretto.training.buckets.parameters import parameter_infos


def signature(
    models: Sequence[nn.Module],
    optimizers: Sequence[Optimizer],
    strategy: str,
    buffers: str,
    *,
    with_build: bool = True,
) -> str:
    """Describe what must be equal on all agents, one property per line.

    Saved states of outer optimizers are named after this text, so a change loses them. It has PyTorch's build, such
    as ``+cu128``, only ``with_build``.

    >>> signature([], [], "diloco", "").splitlines() == [f"torch {torch.__version__}", "strategy diloco", "buffers "]
    True
    """
    version = torch.__version__ if with_build else str(torch.__version__).partition("+")[0]
    lines = [f"torch {version}", f"strategy {strategy}", f"buffers {buffers}"]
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
def load_model_state(model: nn.Module, loaded: Mapping[str, Any]) -> None:
    """Do what ``model.load_state_dict()`` does, also for layers that save entries which they cannot load.

    The 4-bit layers of bitsandbytes do that with their scales, in entries below the name of their weight.

    Raises:
        DataError: such an entry has another value here, and cannot be changed.
    """
    own = model.state_dict()
    extras = [name for name in own if name in loaded and _is_below_another(name, own)]
    if not extras:
        model.load_state_dict(loaded)
        return
    if different := sorted(own.keys() ^ loaded.keys()):
        raise DataError(f"only one of this model and the loaded state has {different[0]}: build the same model")
    model.load_state_dict(loaded, strict=False)
    own = model.state_dict()
    for name in extras:
        if own[name].shape == loaded[name].shape:
            own[name].copy_(loaded[name])
    own = model.state_dict()  # (an entry may have been a copy)
    for name in extras:
        if not torch.equal(byte_view(to_cpu(own[name])), byte_view(to_cpu(loaded[name]))):
            raise DataError(f"{name} differs from the loaded state: quantize the same base model in the same way")


def _is_below_another(name: str, state: Mapping[str, Any]) -> bool:
    """Whether this is the name of a tensor, and begins with the name of another entry, like ``weight.absmax``."""
    parts = name.split(".")
    return isinstance(state[name], Tensor) and any(".".join(parts[:i]) in state for i in range(1, len(parts)))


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


def load_shared_part_state(part: Any, loaded: Any) -> None:
    """Load what :func:`shared_part_state` returned. An optimizer keeps its own values of keys that are not shared."""
    if loaded is None:
        return
    if isinstance(part, Optimizer) and loaded.get("state") == {}:
        loaded = {**local_state_dict(part), **loaded}
    load_local_state_dict(part, loaded)


def model_digest(models: Sequence[nn.Module]) -> str:
    """Return a checksum of all parameters and buffers. It is equal only if every bit is."""
    checksum = hashlib.blake2b(digest_size=16)
    for model in models:
        for name, x in sorted(model.state_dict().items()):
            checksum.update(name.encode())
            if isinstance(x, Tensor):
                checksum.update(byte_view(to_cpu(x.detach())).numpy().data)
    return checksum.hexdigest()


def model_tensors(models: Sequence[nn.Module], *, unsaved: bool = False) -> list[Tensor]:
    """Return all weights and buffers. ``unsaved``: also the buffers that are not in ``state_dict()``."""
    tensors = [x for m in models for x in m.state_dict().values() if isinstance(x, Tensor)]
    return tensors + [b for m in models if unsaved for b in unsaved_buffers(m).values()]
