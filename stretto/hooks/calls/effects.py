"""Finds what a call changes besides returning its result. A machine that skipped the call would miss that.

If ``forward()`` does ``self.calls += 1``, :func:`read_effects` has another summary for ``Model.calls`` afterward.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, TypeVar

import torch
from torch import Tensor, nn

from ..shared.counters import read_counters
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.parts import fingerprint
from ..shared.torch_internals import NormBase, count_writes, own_buffers, own_parameters
from .call import Call
from .trees import leaves

K = TypeVar("K")
SAMPLE_NUMEL: Final = 1 << 12
"""The elements of each parameter that are compared. A pretrained model has hundreds of large ones."""
# How far an attribute is compared. The values at one depth share the width and the elements.
_DEPTH: Final = 3
_WIDTH: Final = 1 << 13
_NUMEL: Final = 1 << 20
_MOST_ITEMS: Final = 64
CONTAINERS: Final = (list, tuple, dict, deque)
_OF_PYTORCH: Final = frozenset(vars(nn.Module()))


def find_changes(before: Mapping[K, object], after: Mapping[K, object]) -> list[K]:
    """Return the keys whose summaries differ, or are new."""
    return [key for key, summary in after.items() if before.get(key) != summary]


def summarize(
    value: object, describe: Callable[[Any, int], Iterable[object]], list_parts: Callable[[Any], Collection[object]]
) -> list[object]:
    """Return the marks of a value and its parts. It goes level by level, so a long list hides no counter beside it.

    Args:
        describe: yields the marks of one part, of which it may read so many elements.
        list_parts: returns the parts of a container or an object.
    """
    summary: list[object] = []
    level = [value]
    for _ in range(_DEPTH + 1):
        summary += [mark for one in level for mark in describe(one, _NUMEL // len(level))]
        groups = [parts for parts in map(list_parts, level) if parts]
        level = [part for parts in groups for part in islice(parts, max(1, _WIDTH // len(groups)))]
    return summary


def read_effects(call: Call, is_ignored: Callable[[object], bool] = lambda _: False) -> dict[tuple[str, int], object]:
    """Return a summary of a module's arguments and attributes, by name. A training does not read batch norm's."""
    if call.module is None:
        return {}
    state = {
        (f"{type(module).__name__}.{name}", id(module)): summarize(value, _describe, _list_last) or None
        for module in call.module.modules()
        if not isinstance(module, NormBase)
        for name, value in {**vars(module), **own_buffers(module), **own_parameters(module)}.items()
        if name not in _OF_PYTORCH and not is_ignored(value)
    }
    arguments = [(id(x), isinstance(x, Tensor) and count_writes(x)) for x in leaves(call.arguments)]
    return {**state, (f"the arguments of {call.name}", 0): arguments}


def list_values(batch: object) -> list[object]:
    """Return its numbers, its texts, and fingerprints of its tensors. Images and other objects are left out."""
    values = leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    return [fingerprint(x) if isinstance(x, Tensor) else x for x in values if isinstance(x, (Tensor, str, int, float))]


def _list_last(value: object) -> list[object]:
    """Each tensor takes a checksum, and a container mostly changes at its end."""
    items = [*value] if isinstance(value, deque) else value
    return leaves(items)[-_MOST_ITEMS:] if isinstance(value, CONTAINERS) else []


def _describe(value: Any, _: int) -> Iterator[object]:
    if isinstance(value, CONTAINERS):
        yield len(value), len(leaves(value))
    elif isinstance(value, Tensor):
        yield fingerprint(value, SAMPLE_NUMEL)
    elif isinstance(value, torch.Generator):
        yield fingerprint(value.get_state())
    elif type(value) is random.Random:
        yield value.getstate()
    elif HAS_NUMPY and isinstance(value, np.random.Generator):
        yield repr(value.bit_generator.state)
    elif HAS_NUMPY and isinstance(value, np.random.RandomState):
        yield repr(value.get_state())
    elif type(value) in (int, float):
        yield repr(value)
    elif HAS_NUMPY and isinstance(value, np.ndarray):
        yield value.flat[:SAMPLE_NUMEL].tobytes()
    elif not isinstance(value, (nn.Module, type)):  # such as a schedule with a counter
        yield from read_counters(value).items()
