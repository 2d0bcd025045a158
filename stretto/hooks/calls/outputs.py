"""Predicts the shapes of a call's results from the sizes of its arguments, by what earlier calls have shown."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations
from typing import TypeAlias

Shape: TypeAlias = tuple[int, ...]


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
