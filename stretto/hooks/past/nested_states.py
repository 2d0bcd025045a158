"""The entries of an optimizer's state that are neither dense tensors nor numbers, such as the history of L-BFGS.

``script/optimizers/transfer.py`` copies the others. These may have any form, so they are replaced as a whole.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from ..calls.trees import map_leaves
from ..data import generators
from ..data.own_generators import find_held_generators
from ..script.history.attribute_values import write_value
from ..script.rank import Rank
from ..shared.torch_internals import list_sparse_parts

_SPARSE: Final = "sparse tensor"
"""Stands in the place of an object's attributes."""
_GENERATORS: Final = "generators"


def describe_nested(rank: Rank) -> dict[str, Any]:
    """Return them by optimizer and parameter. Of an object, such as a projector, return the attributes."""
    found: dict[str, Any] = {}
    for name, _, state in _list_states(rank):
        nested = {key: x for key, x in state.items() if not isinstance(x, Tensor) and type(x) not in (int, float)}
        values = _select(nested)
        objects = {key: _select(vars(x)) for key, x in nested.items() if key not in values and _is_object(x)}
        objects |= {key: {_SPARSE: _split(x)} for key, x in state.items() if type(x) is Tensor and x.is_sparse}
        if values or objects:
            found[name] = values, objects
    drawn = {name: generators.encode(generators.peek(one)) for name, one in _list_generators(rank).items()}
    return found | {_GENERATORS: drawn}


def adopt_nested(rank: Rank, described: Mapping[str, Any]) -> list[str]:
    """Return the keys of the objects that the script's optimizers lack."""
    lacking = []
    for name, p, state in _list_states(rank):
        values, objects = map_leaves(partial(_move, p), described.get(name, ({}, {})))
        state.update(values)
        for key, attributes in objects.items():
            if _SPARSE in attributes:
                indices, items, shape, is_coalesced = attributes[_SPARSE]
                state[key] = torch.sparse_coo_tensor(
                    indices, items, shape, device=items.device, check_invariants=False, is_coalesced=is_coalesced
                )
            elif _is_object(state.get(key)):
                vars(state[key]).update(attributes)
            else:
                lacking.append(f"the {key} of its optimizer")
    own = _list_generators(rank)
    for name, drawn in described.get(_GENERATORS, {}).items():
        if name in own:
            generators.write(own[name], drawn)
        else:
            lacking.append("a generator of its optimizer")
    return lacking


def _list_generators(rank: Rank) -> dict[str, Any]:
    holders: dict[str, object] = {str(rank.find_number(optimizer)): optimizer for optimizer in rank.optimizers}
    for name, _, state in _list_states(rank):
        holders |= {f"{name} {key}": x for key, x in state.items() if not isinstance(x, Tensor)}
    return {name + path: one for name, x in holders.items() for path, one in find_held_generators(x).items()}


def _list_states(rank: Rank) -> Iterator[tuple[str, Tensor, dict[Any, Any]]]:
    names = {id(p): name for name, p in rank.trained_tensors.items()}
    for optimizer in rank.optimizers:
        for p, state in getattr(optimizer, "state", {}).items():
            if id(p) in names and isinstance(state, dict):
                yield f"{rank.find_number(optimizer)} {names[id(p)]}", p, state


def _split(x: Tensor) -> list[Any]:
    """Coalescing it would change how later sums are rounded."""
    return [*list_sparse_parts(x.detach()), list(x.shape), x.is_coalesced()]


def _is_object(x: object) -> bool:
    return hasattr(x, "__dict__") and not (callable(x) or isinstance(x, (Enum, *generators.KINDS)))


def _select(entries: Mapping[Any, Any]) -> dict[str, Any]:
    return {key: x for key, x in entries.items() if type(key) is str and _can_replace(x)}


def _can_replace(x: object) -> bool:
    tensors: list[Tensor] = []
    return write_value(x, (), tensors).is_whole and not any(isinstance(y, nn.Parameter) for y in tensors)


def _move(p: Tensor, x: Any) -> Any:
    """A saved tensor names only the type of its device."""
    return x.to(p.device) if isinstance(x, Tensor) and x.device.type == p.device.type else x
