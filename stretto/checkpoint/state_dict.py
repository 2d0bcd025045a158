"""State dicts of optimizers, schedulers and gradient scalers, with plain tensors.

Where several processes hold a model, the optimizer's state consists of ``DTensor`` objects, as its parameters do.
Joining agents and checkpoints receive the part of each that this process holds.

``torch.distributed.tensor`` takes longer to import than the rest of an agent, so this is left to those who use it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard, runtime_checkable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.core.torch_internals import is_persistent, own_buffers

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


@runtime_checkable
class Stateful(Protocol):
    """A scheduler, a gradient scaler, or anything else whose state joining agents and checkpoints need."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state_dict: dict[str, Any], /) -> Any: ...


def local_state_dict(part: Stateful) -> dict[str, Any]:
    """Return the state dict of ``part``, with the local part of each ``DTensor``."""
    state_dict = part.state_dict()
    if isinstance(part, Optimizer):
        local = {p: {key: _local_tensor(x) for key, x in state.items()} for p, state in state_dict["state"].items()}
        state_dict = {**state_dict, "state": local}
    return state_dict


def unsaved_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are not in ``state_dict()`` (``persistent=False``), by name.

    They may be random, such as the frequencies of Fourier features.
    """
    return {
        f"{path}.{name}" if path else name: b
        for path, module in model.named_modules()
        for name, b in own_buffers(module).items()
        if b is not None and not is_persistent(module, name) and not b.is_meta
    }


def group_indices(part: Stateful, parameters: Sequence[Tensor]) -> list[list[int]] | None:
    """Return, for each param group of an optimizer, the indices of its parameters in ``parameters``.

    None if ``part`` is no optimizer, or has other parameters.
    """
    if not isinstance(part, Optimizer):
        return None
    indices = {id(getattr(p, "whole", p)): index for index, p in enumerate(parameters)}
    groups = [[indices.get(id(p), -1) for p in group["params"]] for group in part.param_groups]
    return None if any(-1 in group for group in groups) else groups


def restore_groups(part: Stateful, groups: Sequence[Sequence[int]] | None, parameters: Sequence[Tensor]) -> None:
    """Give an optimizer the param groups that :func:`group_indices` returned."""
    if groups is None or not isinstance(part, Optimizer) or group_indices(part, parameters) == groups:
        return
    for number, indices in enumerate(groups):
        members = [getattr(parameters[index], "whole", parameters[index]) for index in indices]
        if number < len(part.param_groups):
            part.param_groups[number]["params"] = members
        else:
            part.add_param_group({"params": members})


def load_local_state_dict(part: Stateful, state_dict: dict[str, Any]) -> None:
    """Load what :func:`local_state_dict` returned."""
    if isinstance(part, Optimizer):
        _load_optimizer(part, state_dict)
    else:
        part.load_state_dict(state_dict)


def _load_optimizer(optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
    indices = [index for group in state_dict.get("param_groups", ()) for index in group["params"]]
    saved = [state_dict.get("state", {}).get(index) for index in indices]
    if type(optimizer).load_state_dict is Optimizer.load_state_dict:
        optimizer.state.clear()  # (else the device would hold the old and the new state at once)
    # PyTorch 2.16 warns that it will stop casting the state, unless it is told what to do.
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)(False):
        optimizer.load_state_dict(state_dict)
    if not type(optimizer).__module__.startswith("torch.optim."):  # (PyTorch's own optimizers need the casts)
        for p, state in zip((p for group in optimizer.param_groups for p in group["params"]), saved, strict=False):
            _undo_casts(optimizer.state.get(p), state, p.dtype)
    for p, state in optimizer.state.items():
        if is_dtensor(p):
            shape = p.to_local().shape
            state |= {k: as_dtensor(x, p) for k, x in state.items() if isinstance(x, Tensor) and x.shape == shape}


def _undo_casts(loaded: Any, saved: Any, dtype: torch.dtype) -> Any:
    """Return ``loaded`` with the ``saved`` tensors in place of their casts to ``dtype``. Dictionaries change in place.

    PyTorch casts all state to the dtype of its parameter, even float32 master weights and integers.
    """
    if isinstance(loaded, dict) and isinstance(saved, dict):
        loaded.update({key: _undo_casts(x, saved.get(key), dtype) for key, x in loaded.items()})
    elif type(loaded) in (list, tuple) and type(saved) is type(loaded) and len(saved) == len(loaded):
        return type(loaded)(_undo_casts(x, exact, dtype) for x, exact in zip(loaded, saved, strict=True))
    elif isinstance(loaded, Tensor) and isinstance(saved, Tensor) and loaded.dtype == dtype != saved.dtype:
        exact = saved.to(loaded.device)
        return exact if torch.equal(exact.to(dtype), loaded) else loaded  # (else the optimizer has changed it)
    return loaded


def is_dtensor(x: object) -> TypeGuard[DTensor]:
    """Return whether ``x`` is a ``DTensor``. There is none as long as nobody has imported that class."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(x, module.DTensor)


def as_dtensor(local: Tensor, like: DTensor) -> DTensor:
    """Return the ``DTensor`` with this process's part ``local``, distributed as ``like``."""
    return type(like).from_local(
        local, like.device_mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )


def _local_tensor(x: Any) -> Any:
    return x.to_local() if is_dtensor(x) else x
