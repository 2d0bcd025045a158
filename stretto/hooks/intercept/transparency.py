"""Hides the hooks from two parts of PyTorch that would fail on them."""

from __future__ import annotations

import inspect
import weakref
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import torch

from ..shared.import_watch import when_imported

_TRACED_CONSTRUCTOR: Final = "unpatched_nn_module_init"


def hide_hooks() -> None:
    when_imported("torch._dynamo.mutation_guard", _unwrap_constructor)
    vars(torch.utils)["weakref"] = SimpleNamespace(**vars(weakref) | {"getweakrefs": _find_caching_references})


def _unwrap_constructor(module: ModuleType) -> None:
    """The compiler traces this function if ``forward()`` creates a module, and expects it to be PyTorch's own."""
    if constructor := getattr(module, _TRACED_CONSTRUCTOR, None):
        setattr(module, _TRACED_CONSTRUCTOR, inspect.unwrap(constructor))


def _find_caching_references(tensor: object) -> list[Any]:
    """``swap_tensors()``, by which FSDP2 moves a model, refuses weak references, since a cache would become stale.

    The references of caches have callbacks. Those of the hooks have none, and are meant to see the new contents.
    """
    return [x for x in weakref.getweakrefs(tensor) if type(x) not in weakref.ProxyTypes and x.__callback__ is not None]
