"""The numbers by which a loop computes from its weights, such as the decay of a moving average."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from ..shared.first_steps import are_equal

_MAX_FACTORS: Final = 8
_TOLERANCE: Final = 1e-6


class Factors:
    """Keeps those of each function of PyTorch, from the last step that has called it."""

    def __init__(self) -> None:
        self._of_step: dict[str, list[float]] = {}
        self._latest: dict[str, list[float]] = {}

    def on_call(self, name: str, factors: Iterable[float]) -> None:
        known = self._of_step.setdefault(name, [])
        for factor in filter(math.isfinite, factors):
            if factor not in known and len(known) < _MAX_FACTORS:
                known.append(float(factor))

    def end_step(self) -> None:
        self._latest |= self._of_step
        self._of_step = {}

    def forget(self) -> None:
        self._of_step = {}

    def pop(self) -> dict[str, list[float]]:
        """Return those since the last call, by the names of the functions."""
        found = self._latest
        self._latest = {}
        return found


def describe_difference(first: dict[str, list[float]], now: dict[str, list[float]]) -> str:
    """Return a clause, or an empty text. A framework may leave out some calls in a replay."""
    for name, factors in now.items():
        if len(before := first.get(name, [])) == len(factors) and not are_equal(before, factors, _TOLERANCE):
            return f"it calls {name}() on its weights with {_spell(factors)} instead of {_spell(before)}"
    return ""


def _spell(factors: list[float]) -> str:
    return ", ".join(f"{factor:.7g}" for factor in factors)
