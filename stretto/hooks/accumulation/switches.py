"""The attributes that a loop may set between two calls of a module, such as ``training`` or a ``width``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum
from typing import Any, Final
from weakref import ref

from torch import Tensor, nn

from ..calls.module_state import is_copied, replace_items
from ..shared.torch_internals import NormBase, own_buffers, walk_modules

_OF_PYTORCH: Final = frozenset(vars(nn.Module())) - {"training"}
_SIMPLE: Final = (int, float, str, type(None), Enum)
_MOST_ITEMS: Final = 64


class Switches:
    """The small values in all layers at one moment.

    A stand-in may outlive the training. So unlike a ``ModuleState``, this keeps no layer and no large tensor alive.
    """

    def __init__(self, module: nn.Module | None) -> None:
        layers = () if module is None else walk_modules(module)
        self._layers = [(ref(layer), [*map(_read, _list_stores(layer))]) for layer in layers]

    def digest(self) -> int:
        """Return a hash of the values that may decide the shapes of the outputs, or whether a layer draws."""
        items = (item for _, stores in self._layers for item in sorted(stores[0].items()))
        return hash(
            tuple((name, bool(x) if type(x) is float else repr(x)) for name, x in items if type(x) is not Tensor)
        )

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Inside, the layers have those values again."""
        with ExitStack() as undo:
            for find_layer, earlier in self._layers:
                if (layer := find_layer()) is None:
                    continue
                stores = _list_stores(layer)
                if all(map(_are_same, map(_read, stores), earlier)):
                    continue
                for store, values in zip(stores, earlier, strict=True):
                    undo.callback(replace_items, store, store.copy())
                    for name in _read(store).keys() - values.keys():
                        if hasattr(type(layer), name):  # The default of its class has applied.
                            del store[name]
                    store.update(values)
            yield


def _list_stores(layer: nn.Module) -> list[dict[str, Any]]:
    """The statistics of batch norm are no switches, and TorchScript keeps its buffers elsewhere."""
    buffers = own_buffers(layer)
    return [vars(layer), buffers] if isinstance(buffers, dict) and not isinstance(layer, NormBase) else [vars(layer)]


def _read(store: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name in store.keys() - _OF_PYTORCH:
        value = store[name]
        if isinstance(value, _SIMPLE) or (type(value) is Tensor and is_copied(value)):
            found[name] = value
        elif type(value) in (tuple, list, dict) and len(value) <= _MOST_ITEMS:
            items = value.values() if type(value) is dict else value
            if all(isinstance(item, _SIMPLE) for item in items):
                found[name] = type(value)(value)
    return found


def _are_same(first: dict[str, Any], second: dict[str, Any]) -> bool:
    pairs = ((value, second[name]) for name, value in first.items())
    return first.keys() == second.keys() and all(
        x is y or (type(x) is type(y) is not Tensor and x == y) for x, y in pairs
    )
