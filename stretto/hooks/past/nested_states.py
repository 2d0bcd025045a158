"""The entries of an optimizer's state that are neither tensors nor numbers, such as the history of L-BFGS.

``script/optimizers/transfer.py`` copies the others. These may have any form, so they are replaced as a whole.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum
from functools import partial
from typing import Any

from torch import Tensor, nn

from ..calls.trees import map_leaves
from ..script.history.attribute_values import write_value
from ..script.rank import Rank


def describe_nested(rank: Rank) -> dict[str, Any]:
    """Return them by optimizer and parameter. Of an object, such as a projector, return the attributes."""
    found = {}
    for name, _, state in _list_states(rank):
        nested = {key: x for key, x in state.items() if not isinstance(x, Tensor) and type(x) not in (int, float)}
        values = _select(nested)
        objects = {key: _select(vars(x)) for key, x in nested.items() if key not in values and _is_object(x)}
        if values or objects:
            found[name] = values, objects
    return found


def adopt_nested(rank: Rank, described: Mapping[str, Any]) -> list[str]:
    """Return the keys of the objects that the script's optimizers lack."""
    lacking = []
    for name, p, state in _list_states(rank):
        values, objects = map_leaves(partial(_move, p), described.get(name, ({}, {})))
        state.update(values)
        for key, attributes in objects.items():
            if _is_object(state.get(key)):
                vars(state[key]).update(attributes)
            else:
                lacking.append(f"the {key} of its optimizer")
    return lacking


def _list_states(rank: Rank) -> Iterator[tuple[str, Tensor, dict[Any, Any]]]:
    names = {id(p): name for name, p in rank.trained_tensors.items()}
    for optimizer in rank.optimizers:
        for p, state in getattr(optimizer, "state", {}).items():
            if id(p) in names and isinstance(state, dict):
                yield f"{rank.find_number(optimizer)} {names[id(p)]}", p, state


def _is_object(x: object) -> bool:
    return hasattr(x, "__dict__") and not (callable(x) or isinstance(x, Enum))


def _select(entries: Mapping[Any, Any]) -> dict[str, Any]:
    return {key: x for key, x in entries.items() if type(key) is str and _can_replace(x)}


def _can_replace(x: object) -> bool:
    tensors: list[Tensor] = []
    return write_value(x, (), tensors).is_whole and not any(isinstance(y, nn.Parameter) for y in tensors)


def _move(p: Tensor, x: Any) -> Any:
    """A saved tensor names only the type of its device."""
    return x.to(p.device) if isinstance(x, Tensor) and x.device.type == p.device.type else x
