"""The private names of PyTorch that Stretto uses. Any release may change them, so each has a test of its own.

ruff refuses private names in other modules. docs/hooks-and-patches.md lists the few that patch PyTorch in place.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from itertools import islice
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn
from torch._utils import _flatten_dense_tensors
from torch.optim import Optimizer
from torch.utils import _pytree
from torch.utils.data import RandomSampler

from stretto.hooks.shared.torch_internals import NormBase as NormBase
from stretto.hooks.shared.torch_internals import has_process_group as has_process_group
from stretto.hooks.shared.torch_internals import has_storage as has_storage
from stretto.hooks.shared.torch_internals import local_tensor as local_tensor
from stretto.hooks.shared.torch_internals import own_buffers as own_buffers
from stretto.hooks.shared.torch_internals import own_children as own_children
from stretto.hooks.shared.torch_internals import own_parameters as own_parameters
from stretto.hooks.shared.torch_internals import tree_leaves as tree_leaves
from stretto.hooks.shared.torch_internals import unsaved_buffer_names

# Tensors


def flatten(tensors: Sequence[Tensor]) -> Tensor:
    """Return all elements in one vector: new memory for several tensors, perhaps a view of a single one."""
    flat: Tensor = _flatten_dense_tensors(tensors)
    return flat


def add_each_(tensors: Sequence[Tensor], others: Sequence[Tensor], alpha: float) -> None:
    """Add ``alpha * other`` to each tensor, in one call for all."""
    torch._foreach_add_(list(tensors), list(others), alpha=alpha)


def subtract_each(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return ``tensor - other`` for each tensor, in one call for all."""
    return torch._foreach_sub(list(tensors), list(others))


def tree_map(function: Callable[[Any], Any], tree: Any) -> Any:
    """Return the same containers with ``function(leaf)`` in place of each leaf."""
    return _pytree.tree_map(function, tree)


def uncoalesced_indices(sparse: Tensor) -> Tensor:
    """Return the indices of a sparse tensor as they are stored. ``indices()`` would need them sorted and unique."""
    return sparse._indices()


def uncoalesced_values(sparse: Tensor) -> Tensor:
    """Return the values that belong to :func:`uncoalesced_indices`."""
    return sparse._values()


def as_subclass[T: Tensor](cls: type[T], x: Tensor, requires_grad: bool) -> T:
    """Return a leaf tensor of this class on the memory of ``x``."""
    return Tensor._make_subclass(cls, x, requires_grad)


def storage_id(storage: UntypedStorage) -> int:
    """Return a number that is equal for the storages of tensors that are views of each other."""
    return int(storage._cdata)


def count_uses(storages: Iterable[UntypedStorage]) -> int:
    """Return a number that grows by one with each tensor that uses one of the storages."""
    return sum(torch._C._storage_Use_Count(storage._cdata) for storage in storages)


# Autograd


def count_writes(x: Tensor) -> int:
    """Return the version counter of a tensor, which grows with each operation in place."""
    return x._version


def hide_writes(tensors: Iterable[Tensor]) -> AbstractContextManager[None]:
    """Return a context in which these tensors can be written without an error in a later backward pass."""
    return torch.autograd.grad_mode._unsafe_preserve_version_counter(tuple(tensors))


def is_in_backward() -> bool:
    """Return whether a backward pass has called this function."""
    return torch._C._current_graph_task_id() != -1


def is_graph_freed(x: Tensor) -> bool:
    """Return whether a backward pass has used up the graph of ``x``, as the nearest saved tensor shows."""
    nodes = [x.grad_fn]
    for node in islice(nodes, 32):  # (the list grows meanwhile)
        for name in (name for name in dir(node) if name.startswith("_raw_saved_")):
            try:
                if getattr(getattr(node, name.removeprefix("_raw")), "ndim", 0):  # (a factor may have been added later)
                    return False
            except RuntimeError:
                return True
        nodes += [] if node is None else [following for following, _ in node.next_functions]
    return False


def call_after_backward(callback: Callable[[], None]) -> None:
    """Call a function when the present backward pass ends. If the pass fails, PyTorch frees the function instead."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def last_gradient_hook(parameter: Tensor) -> Callable[[Tensor], None] | None:
    """Return the hook of ``register_post_accumulate_grad_hook`` that is called last, or None if there is none."""
    hooks = parameter._post_accumulate_grad_hooks
    return next(reversed(hooks.values())) if hooks else None


# Modules


def is_persistent(module: nn.Module, buffer: str) -> bool:
    """Return whether the buffer of this name is part of the module's ``state_dict()``."""
    return buffer not in unsaved_buffer_names(module)


def replace_parts(
    module: nn.Module, parameters: Mapping[str, Tensor | None], children: Mapping[str, nn.Module | None]
) -> None:
    """Give a shallow copy of a module other parameters and children, and no hooks for ``state_dict()``."""
    vars(module).update(
        _parameters=dict(parameters),
        _modules=dict(children),
        _state_dict_hooks=OrderedDict(),
        _state_dict_pre_hooks=OrderedDict(),
        _load_state_dict_pre_hooks=OrderedDict(),
    )


# Optimizers and samplers


def has_step_hooks(optimizer: object) -> bool:
    """Return whether hooks can be registered. Wrappers that do not call ``Optimizer.__init__()`` have none."""
    return hasattr(optimizer, "_optimizer_step_post_hooks")


def step_hooks(optimizer: Optimizer) -> tuple[dict[int, Any], dict[int, Any]]:
    """Return the dicts in which an optimizer keeps the hooks that it calls before and after a step."""
    return optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks


def has_num_samples(sampler: RandomSampler) -> bool:
    """Return whether the sampler was created with ``num_samples``."""
    return sampler._num_samples is not None


# torch.distributed


def set_local_tensor(dtensor: Any, local: Tensor) -> None:
    """Replace the part of a ``DTensor`` that this process holds."""
    dtensor._local_tensor = local


def set_group_timeout(group: Any, timeout: timedelta) -> None:
    """Change the timeout of the later collectives of a process group."""
    c10d: Any = torch.distributed.distributed_c10d
    set_timeout = getattr(c10d, "set_timeout", None) or c10d._set_pg_timeout  # (public since PyTorch 2.14)
    set_timeout(timeout, group)


def create_gloo_group(store: Any, rank: int, size: int, ip: str, timeout: timedelta) -> Any:
    """Return a Gloo process group that listens at this address, and that ``torch.distributed`` does not know."""
    gloo: Any = torch.distributed.ProcessGroupGloo
    options = gloo._Options()
    options._devices = [gloo.create_device(hostname=ip)]
    options._timeout = timeout
    return gloo(store, rank, size, options)
