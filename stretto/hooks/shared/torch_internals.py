"""The part of :mod:`stretto.core.torch_internals` that the hooks need."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import _pytree


def tree_leaves(tree: Any, is_leaf: Callable[[Any], bool] | None = None) -> list[Any]:
    """Return the values in nested lists, tuples, dicts and other containers that PyTorch knows."""
    return _pytree.tree_leaves(tree, is_leaf=is_leaf)


def has_storage(x: Tensor) -> bool:
    """Return whether ``x.untyped_storage()`` exists. Sparse tensors have none."""
    return torch._C._has_storage(x)


def own_parameters(module: nn.Module) -> Mapping[str, nn.Parameter | None]:
    """Return the dict in which a module keeps its parameters, without those of its children. It shows later changes."""
    return module._parameters


def own_children(module: nn.Module) -> Mapping[str, nn.Module | None]:
    """Return the dict in which a module keeps its children. It shows later changes."""
    return module._modules


def has_process_group() -> bool:
    """Return whether this process uses ``torch.distributed``. Some builds of PyTorch lack it."""
    return torch.distributed.is_available() and torch.distributed.is_initialized()


def local_tensor(x: Tensor) -> Tensor:
    """Return this process's part of a ``DTensor``, outside of autograd; any other tensor as it is."""
    return getattr(x, "_local_tensor", x)


def count_writes(x: Tensor) -> int:
    """Return how often ``x`` was changed in place, except through ``.data`` or in inference mode."""
    return 0 if x.is_inference() else x._version
