"""The entries of an optimizer's state that are neither dense tensors nor numbers, such as the history of L-BFGS.

``script/optimizers/transfer.py`` copies the others. These may have any form, so they are replaced as a whole.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from enum import Enum
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from ..calls.trees import map_leaves
from ..data import generators
from ..script.history.attribute_values import write_value
from ..script.rank import Rank
from ..shared.torch_internals import list_sparse_parts

# These stand in the place of an object's attributes.
_SPARSE: Final = "sparse tensor"
_GENERATOR: Final = "generator state"


def describe_nested(rank: Rank) -> dict[str, Any]:
    """Return them by optimizer and parameter. Of an object, such as a projector, return the attributes."""
    found = {}
    for name, _, state in _list_states(rank):
        nested = {key: x for key, x in state.items() if not isinstance(x, Tensor) and type(x) not in (int, float)}
        values = _select(nested)
        objects = {key: _select(vars(x)) for key, x in nested.items() if key not in values and _is_object(x)}
        objects |= {key: {_GENERATOR: generators.encode(generators.peek(x))} for key, x in nested.items() if _draws(x)}
        objects |= {key: {_SPARSE: _split(x)} for key, x in state.items() if type(x) is Tensor and x.is_sparse}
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
            if _SPARSE in attributes:
                indices, items, shape, is_coalesced = attributes[_SPARSE]
                state[key] = torch.sparse_coo_tensor(
                    indices, items, shape, device=items.device, check_invariants=False, is_coalesced=is_coalesced
                )
            elif _GENERATOR in attributes and _draws(state.get(key)):
                generators.write(state[key], attributes[_GENERATOR])
            elif _is_object(state.get(key)):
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


def _split(x: Tensor) -> list[Any]:
    """Coalescing it would change how later sums are rounded."""
    return [*list_sparse_parts(x.detach()), list(x.shape), x.is_coalesced()]


def _draws(x: object) -> bool:
    return isinstance(x, generators.KINDS) and not isinstance(x, random.SystemRandom)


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
