"""Reads what a forward pass might change in its modules. A machine that skipped it would miss that change."""

from __future__ import annotations

import random
from collections import deque
from typing import Any, Final

import torch
from torch import Tensor, nn

from ..data.optional_numpy import HAS_NUMPY, np
from ..script.model.modules import fingerprint
from ..shared.torch_internals import NormBase, count_writes, own_buffers, own_parameters
from .call import Call
from .trees import leaves

_SAMPLE: Final = 1 << 12
_MOST_ITEMS: Final = 64
_OF_PYTORCH: Final = frozenset(vars(nn.Module()))


def read_effects(call: Call) -> dict[tuple[str, int], object]:
    """Return the state of a call's module and of its arguments."""
    assert call.module is not None
    arguments = [(id(x), isinstance(x, Tensor) and count_writes(x)) for x in leaves(call.arguments)]
    return {**read_state(call.module), (f"the arguments of {call.name}", 0): arguments}


def read_state(model: nn.Module) -> dict[tuple[str, int], object]:
    """Return a summary of each attribute, by its name and its module. A training does not read batch norm's."""
    return {
        (f"{type(module).__name__}.{name}", id(module)): _summarize(value)
        for module in model.modules()
        if not isinstance(module, NormBase)
        for name, value in {**vars(module), **own_buffers(module), **own_parameters(module)}.items()
        if name not in _OF_PYTORCH
    }


def _summarize(value: Any) -> object:
    if isinstance(value, (list, tuple, dict, deque)):
        items = [*(value if isinstance(value, deque) else leaves(value))]
        return len(items), [_summarize(item) for item in items[-_MOST_ITEMS:]]
    if isinstance(value, Tensor):
        return fingerprint(value, _SAMPLE)
    if isinstance(value, torch.Generator):
        return fingerprint(value.get_state())
    if type(value) is random.Random:
        return value.getstate()
    if HAS_NUMPY and isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state)
    if HAS_NUMPY and isinstance(value, np.random.RandomState):
        return repr(value.get_state())
    return repr(value) if type(value) in (int, float) else None
