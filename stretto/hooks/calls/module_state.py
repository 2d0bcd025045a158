"""The attributes of a module and of its layers at one moment, so that a call can be repeated as it was made."""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor, nn

from ..shared.torch_internals import BUFFERS, walk_modules

_SMALL: Final = 1 << 18
_CONTAINERS: Final = (list, dict, OrderedDict, defaultdict, deque)
_DEPTH: Final = 4
_OF_PYTORCH: Final = frozenset(vars(nn.Module())) - {"training", BUFFERS}


class ModuleState:
    """The attributes of all layers, such as ``training``, or a ``width`` that the loop sets.

    It has copies of their lists, their dicts, and their small tensors and buffers.
    """

    def __init__(self, module: nn.Module) -> None:
        self._layers = [(layer, _copy_attributes(vars(layer))) for layer in walk_modules(module)]

    def apply(self) -> None:
        for layer, attributes in self._layers:
            vars(layer).update(_copy_attributes(attributes))


@contextmanager
def keeping_attributes(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Inside, the modules have the copies of a :class:`ModuleState`. Afterward, they have their own objects again."""
    kept = [(vars(layer), vars(layer).copy()) for module in modules for layer in walk_modules(module)]
    try:
        for module in modules:
            ModuleState(module).apply()
        yield
    finally:
        for attributes, before in kept:
            replace_items(attributes, before)


def replace_items(store: dict[str, Any], values: dict[str, Any]) -> None:
    store.update(values)
    for name in store.keys() - values.keys():
        del store[name]


def is_copied(value: object) -> bool:
    """Return whether a :class:`ModuleState` has a copy of this attribute or buffer, or needs none."""
    if isinstance(value, Tensor):
        return type(value) is Tensor and value.numel() <= _SMALL and not value.requires_grad
    return type(value) in (*_CONTAINERS, tuple, int, float)


def _copy_attributes(attributes: dict[str, Any]) -> dict[str, Any]:
    copied = {name: _copy_value(value) for name, value in attributes.items() if name not in _OF_PYTORCH}
    if isinstance(buffers := copied.get(BUFFERS), dict):
        buffers.update({name: _copy_value(x) for name, x in buffers.items()})
    return copied


def _copy_value(value: Any) -> Any:
    if not is_copied(value):
        return value
    return value.clone() if isinstance(value, Tensor) else _copy_containers(value, _DEPTH)


def _copy_containers(value: Any, depth: int) -> Any:
    """A model may append to ``self.history["loss"]``."""
    if type(value) not in _CONTAINERS or not depth:
        return value
    copied = copy.copy(value)
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if type(item) in _CONTAINERS:
            copied[key] = _copy_containers(item, depth - 1)
    return copied
