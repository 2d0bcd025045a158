"""Finds the generators that a dataset, its transforms and its collator have for themselves."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final

import torch

from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.script_code import is_of_script
from .generators import KINDS

_MAX_OBJECTS: Final = 500
_MAX_ITEMS: Final = 32
"""A longer list has samples."""
_MAX_ATTRIBUTES: Final = 256
_LEAVES: Final = (type(None), int, float, str, bytes, ModuleType, torch.Tensor, *((np.ndarray,) if HAS_NUMPY else ()))


def find_generators(**roots: object) -> dict[str, Any]:
    """Return those that these objects hold, and those in the global variables of their code, each by its path."""
    parts = dict(list_parts(roots.items()))
    modules = {x.__module__: x.__globals__ for x in parts.values() if type(x) is FunctionType and is_of_script(x)}
    outer = ((f"{module}.{name}", x) for module, names in modules.items() for name, x in list(names.items()))
    parts |= list_parts((name, x) for name, x in outer if not _is_code(x) and ".__" not in name)
    found = {id(x): (path, x) for path, x in reversed(parts.items()) if _is_own_generator(x)}
    return dict(found.values())


def find_held_generators(x: object, depth: int = 2) -> dict[str, Any]:
    """Return those of any device among the attributes of an object, and among theirs, each by its path."""
    if isinstance(x, KINDS):
        return {} if isinstance(x, random.SystemRandom) else {"": x}
    inner = list(read_attributes(x).items()) if depth and not issubclass(type(x), _LEAVES) else ()
    return {f".{name}{path}": one for name, y in inner for path, one in find_held_generators(y, depth - 1).items()}


def list_parts(roots: Iterable[tuple[str, object]]) -> Iterator[tuple[str, Any]]:
    """Yield these objects and those inside them, the nearest first."""
    queue = deque((f" {name}", x) for name, x in roots if not issubclass(type(x), _LEAVES))
    seen: set[int] = set()
    while queue and len(seen) < _MAX_OBJECTS:
        path, x = queue.popleft()
        if id(x) not in seen:
            seen.add(id(x))
            yield path, x
            queue += ((f"{path}.{name}", y) for name, y in _list_inner(x) if not issubclass(type(y), _LEAVES))


def _list_inner(x: Any) -> list[tuple[object, object]]:
    """No code of the object runs, since it may be a proxy."""
    kind = type(x)
    if issubclass(kind, dict):
        return [(key, y) for key, y in list(islice(dict.items(x), _MAX_ITEMS)) if type(key) in (str, int)]
    if kind in (list, tuple):
        return list(enumerate(x[:_MAX_ITEMS]))
    if kind is FunctionType:
        return [*enumerate(map(_read_cell, x.__closure__ or ())), ("defaults", x.__defaults__)]
    if kind in (MethodType, partial):
        return [(name, getattr(x, name, None)) for name in ("__self__", "__func__", "func", "args", "keywords")]
    owners = [read_attributes(x), *map(vars, filter(is_of_script, kind.__mro__))]
    return [item for owner in owners for item in list(islice(owner.items(), _MAX_ATTRIBUTES))]


def read_attributes(x: object) -> dict[str, Any]:
    """Return the ``__dict__`` of an instance, or an empty one."""
    with suppress(AttributeError):
        return {} if issubclass(type(x), (type, *KINDS)) else object.__getattribute__(x, "__dict__")
    return {}


def _read_cell(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return None


def _is_code(x: object) -> bool:
    return issubclass(type(x), (type, FunctionType))


def _is_own_generator(x: Any) -> bool:
    """A forked worker could not read that of a device."""
    if type(x) is torch.Generator:
        return x is not torch.default_generator and x.device.type == "cpu"
    functions = (random.random, *((np.random.rand,) if HAS_NUMPY else ()))
    return type(x) in KINDS and all(x is not getattr(function, "__self__", None) for function in functions)
