"""Notices what a model remembers from one call to the next. Turns leave out most of its calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn

from ..calls.call import Call
from ..calls.trees import list_tensors
from ..shared.counters import read_counters
from ..shared.torch_internals import NormBase

_WATCHED_CALLS: Final = 2


class ModelMemory:
    """What the first calls of each outermost module have changed in it.

    Attributes:
        counting: the modules that count their calls, as for a warm-up. They must get all of them.
        keeps_activations: whether one keeps a tensor for its batch, which may be the state of a recurrent network.
    """

    def __init__(self) -> None:
        self._calls = WeakKeyDictionary[nn.Module, int]()
        self.counting = WeakSet[nn.Module]()
        self.keeps_activations = False

    @contextmanager
    def watching(self, module: nn.Module, call: Call) -> Iterator[None]:
        self._calls[module] = calls = self._calls.get(module, 0) + 1
        layers = [one for one in module.modules() if not isinstance(one, NormBase)] if calls <= _WATCHED_CALLS else []
        before = [(one, _read_counts(one), _find_activations(one, call)) for one in layers]
        yield
        for one, counts, activations in before:
            if any(counts.get(name) == count - 1 for name, count in _read_counts(one).items()):
                self.counting.add(module)
            self.keeps_activations |= bool(_find_activations(one, call).keys() - activations)


def _read_counts(layer: nn.Module) -> dict[str, float]:
    buffers = layer.named_buffers(recurse=False)
    return {**read_counters(layer), **{name: x.item() for name, x in buffers if x.numel() == 1 and not x.is_meta}}


def _find_activations(layer: nn.Module, call: Call) -> dict[int, Tensor]:
    """Return its tensors that may have a row for each sample, by ``id``. The batch is the first or second dimension."""
    sizes = {size for x in call.other_tensors if not x.is_nested for size in x.shape[:2]}
    attributes = [x for x in vars(layer).values() if isinstance(x, (Tensor, list, tuple))]
    held = (x for x in (*list_tensors(attributes), *layer.buffers(recurse=False)) if not x.is_nested)
    return {id(x): x for x in held if x.ndim > 1 and sizes.intersection(x.shape[:2])}
