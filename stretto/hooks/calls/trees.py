"""Goes through the containers in which a model takes its inputs and returns its outputs.

PyTorch's pytrees know only registered classes, and their reference cycles keep tensors alive.
"""

from __future__ import annotations

import copy
from collections import UserDict
from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from typing import Any, Final

from torch import Tensor

_COMMON_LEAVES: Final = (int, float, str, type(None), Tensor)


def list_children(tree: Any) -> list[tuple[Any, Any]] | None:
    """Return the keys and the children of a container; None for a leaf."""
    if issubclass(type(tree), _COMMON_LEAVES):
        return None
    if type(tree) is dict:
        return list(tree.items())
    if isinstance(tree, (list, tuple)):
        return list(enumerate(tree))
    if isinstance(tree, UserDict):
        return list(tree.items())
    if isinstance(tree, dict):  # A model may add attributes to a ModelOutput of Transformers.
        attributes = getattr(tree, "__dict__", {}).items()
        return [*tree.items(), *((name, x) for name, x in attributes if name not in tree and x is not None)]
    if is_dataclass(tree) and not isinstance(tree, type) and not callable(tree) and hasattr(tree, "__dict__"):
        return list(vars(tree).items())
    return None


def leaves(tree: Any) -> list[Any]:
    """Return all that is no container, in the order of :func:`map_leaves`."""
    if type(tree) is Tensor:
        return [tree]
    found: list[Any] = []
    _collect((tree,), found)
    return found


def _collect(trees: Iterable[Any], found: list[Any]) -> None:
    """Each call with a stand-in comes here, so the usual types go first."""
    for tree in trees:
        kind = type(tree)
        if kind is tuple or kind is list:
            _collect(tree, found)
        elif kind is dict:
            _collect(tree.values(), found)
        elif issubclass(kind, _COMMON_LEAVES) or (items := list_children(tree)) is None:
            found.append(tree)
        else:
            _collect((child for _, child in items), found)


def map_leaves(function: Callable[[Any], Any], tree: Any) -> Any:
    """Return a copy of the containers, with ``function(leaf)`` in place of each leaf."""
    if type(tree) is list:
        return [map_leaves(function, child) for child in tree]
    if (items := list_children(tree)) is None:
        return function(tree)
    return replace_children(tree, [(key, map_leaves(function, child)) for key, child in items])


def replace_children(tree: Any, items: list[tuple[Any, Any]]) -> Any:
    """Return a copy of a container, with other children for all its keys."""
    if isinstance(tree, tuple):
        children = [child for _, child in items]
        return tuple.__new__(type(tree), children) if hasattr(tree, "_fields") else type(tree)(children)
    result = copy.copy(tree)
    for key, child in items:
        is_item = isinstance(tree, (list, UserDict)) or (isinstance(tree, dict) and key in tree)
        (result if is_item else vars(result))[key] = child
    return result


def outline(describe: Callable[[Any], object], tree: Any) -> object:
    """Return a hashable description of the containers and their leaves."""
    if (items := list_children(tree)) is None:
        return describe(tree)
    return type(tree), tuple((key, outline(describe, child)) for key, child in items)


def list_tensors(tree: Any) -> list[Tensor]:
    return [x for x in leaves(tree) if isinstance(x, Tensor)]
