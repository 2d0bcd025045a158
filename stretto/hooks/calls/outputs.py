"""Predicts the results of a call from the sizes of its arguments, by what earlier calls have returned."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import combinations
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from .trees import leaves, map_leaves, outline

Shape: TypeAlias = tuple[int, ...]


def is_plain(x: Any) -> bool:
    """Return whether a stand-in can take the place of this value."""
    return type(x) is Tensor and x.layout is torch.strided and not (x.is_nested or x.is_quantized)


def is_cache(x: object) -> bool:
    """Return whether this is a cache of keys and values. Transformers returns one even in a training."""
    return type(x).__module__.startswith("transformers.") and type(x).__name__.endswith("Cache")


def can_imitate(result: Any) -> bool:
    found = [x for x in leaves(result) if x is not None and not is_cache(x)]
    return bool(found) and all(map(is_plain, found))


class TensorExample(NamedTuple):
    """What a call has returned, without its graph. ``values`` is as much of its data as was worth keeping."""

    shape: Shape
    dtype: torch.dtype
    device: torch.device
    requires_grad: bool
    values: Any


class Outputs:
    """The result of a call, as an example for later ones. ``keep`` chooses the values that stay of each tensor.

    Attributes:
        form: equal for results that differ only in their sizes and values.
    """

    def __init__(self, sizes: Sequence[int], result: Any, keep: Callable[[Tensor], Any]) -> None:
        found = filter(is_plain, leaves(result))
        self.tensors = [TensorExample(tuple(x.shape), x.dtype, x.device, x.requires_grad, keep(x)) for x in found]
        self.containers = map_leaves(is_plain, result)
        self.form = outline(lambda x: (x.ndim, x.requires_grad) if is_plain(x) else None, result)
        self.sizes = sizes
        self.rules = ShapeRules(sizes, [x.shape for x in self.tensors])

    def learn(self, later: Outputs) -> None:
        """Keep only the rules that also fit a later result of the same form."""
        self.rules.learn(later.sizes, [x.shape for x in later.tensors])

    def fill(self, tensors: Iterable[Tensor]) -> Any:
        """Return its containers with these tensors, and with None for anything else."""
        waiting = iter(tensors)
        return map_leaves(lambda is_tensor: next(waiting) if is_tensor else None, self.containers)


def list_sizes(shape: Sequence[int]) -> list[int]:
    """Return the dimensions, and the products that flattening may make of them.

    >>> list_sizes((2, 5))
    [2, 10, 5]
    """
    return [math.prod(shape[first:end]) for first, end in combinations(range(len(shape) + 1), 2)]


class ShapeRules:
    """The rules that fit all calls so far. Each says that a dimension is a constant, or a size plus a constant.

    >>> rules = ShapeRules([4, 10], [(4, 9, 50)])
    >>> rules.learn([4, 20], [(4, 19, 50)])
    >>> rules.predict([4, 13]), rules.predict([4, 21])
    ([(4, 12, 50)], [None])
    """

    def __init__(self, sizes: Sequence[int], shapes: Sequence[Shape]) -> None:
        self._lowest = list(sizes)
        self._highest = list(sizes)
        self._rules = [[_find_rules(sizes, length) for length in shape] for shape in shapes]

    def learn(self, sizes: Sequence[int], shapes: Sequence[Shape]) -> None:
        self._lowest = list(map(min, self._lowest, sizes))
        self._highest = list(map(max, self._highest, sizes))
        for dimensions, shape in zip(self._rules, shapes, strict=True):
            for rules, length in zip(dimensions, shape, strict=True):
                rules.intersection_update(_find_rules(sizes, length))

    def covers(self, sizes: Sequence[int]) -> bool:
        """Return whether these first sizes lie among the earlier ones. Beyond them, a model may truncate or round."""
        return all(low <= size <= high for low, size, high in zip(self._lowest, sizes, self._highest, strict=False))

    def predict(self, sizes: Sequence[int] | None) -> list[Shape | None]:
        """Return the shapes on which all rules agree, and None for the others."""
        if sizes is None or not self.covers(sizes):
            return [None if dimensions else () for dimensions in self._rules]
        return [_apply(dimensions, (0, *sizes)) for dimensions in self._rules]


def _find_rules(sizes: Sequence[int], length: int) -> set[tuple[int, int]]:
    return {(place, length - size) for place, size in enumerate((0, *sizes))}


def _apply(dimensions: list[set[tuple[int, int]]], terms: Sequence[int]) -> Shape | None:
    lengths = [{terms[place] + constant for place, constant in rules} for rules in dimensions]
    return tuple(map(min, lengths)) if all(len(found) == 1 for found in lengths) else None
