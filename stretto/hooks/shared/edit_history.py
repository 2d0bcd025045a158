"""Tells edits that are a part of a script's training, such as a clamp, from one-time edits, such as a rollback.

An edit is compared with the latest three that the script has made to the same parameter, and has trained on. If it is
far larger than those, it is a one-time edit. So a script that decays its weights by hand can still swap in its EMA.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import Any, Final

from .weight_samples import Edit

_KEPT_EDITS: Final = 3
_KEPT_STEPS: Final = 2000
"""Older edits are forgotten. Until then, each agent saves its own weights in a checkpoint."""
_RECENT_STEPS: Final = 16
_FAR_LARGER: Final = 8.0
_REPLACED: Final = 0.9
"""An edit that changes this fraction of a parameter replaces it. Other edits adjust it."""
_SMALL_NUMEL: Final = 64
"""With fewer elements, the fraction does not tell a clamp from a replacement."""
_ADJUSTMENT: Final = -1
"""All adjustments count as the same edit, because a clamp may change other parameters in each step."""


class Habit(IntEnum):
    """How usual an edit is for the script."""

    ONE_TIME = 0
    OUTSIZED = 1
    """It is a one-time edit, because it is far larger than those that the script usually makes."""
    PERIODIC = 2
    """It is at least the third one at equal distances. That may be chance, so it counts only if all agents make it."""
    ROUTINE = 3
    """It follows three others within 16 steps, or at equal distances of at most 16 steps."""

    @property
    def is_usual(self) -> bool:
        return self >= Habit.PERIODIC


class EditHistory:
    """The latest edits of parameters with these numbers of elements. Parameters are named by their index."""

    def __init__(self, numels: Sequence[int]) -> None:
        self._numels = numels
        self._latest: dict[int, list[tuple[int, float]]] = {}
        """Steps and sizes, by the index of a parameter or by ``_ADJUSTMENT``."""

    def classify(self, index: int, edit: Edit, step: int) -> Habit:
        """Return how usual this edit after this step is."""
        return max(_classify(self._remembered(key, step), edit.size, step) for key in self._keys(index, edit))

    def is_irregular_load(self, edits: Mapping[int, Edit], step: int) -> bool:
        """Return whether these edits replace a large parameter, and not at equal distances."""
        replaced = (index for index, edit in edits.items() if self._keys(index, edit) == (index,))
        return any(len(set(_distances(self._remembered(index, step), step))) > 1 for index in replaced)

    def add(self, edits: Mapping[int, Edit], step: int) -> None:
        """The script has trained on these edits."""
        sizes: dict[int, float] = {}
        for index, edit in edits.items():
            key = self._keys(index, edit)[0]
            sizes[key] = max(edit.size, sizes.get(key, 0.0))
        for key, size in sizes.items():
            self._latest[key] = [*self._latest.get(key, ()), (step, size)][-_KEPT_EDITS:]

    def state(self, step: int) -> list[Any]:
        """Return the history as it is after this step, in plain values."""
        ages = {key: [[step - earlier, size] for earlier, size in self._remembered(key, step)] for key in self._latest}
        return [[key, edits] for key, edits in ages.items() if edits]

    def load(self, state: Sequence[Any], step: int) -> None:
        self._latest = {key: [(step - age, size) for age, size in edits] for key, edits in state}

    def _remembered(self, key: int, step: int) -> list[tuple[int, float]]:
        return [(earlier, size) for earlier, size in self._latest.get(key, ()) if step - earlier <= _KEPT_STEPS]

    def _keys(self, index: int, edit: Edit) -> tuple[int, ...]:
        """Return the entries with which this edit is compared. It is noted in the first."""
        if self._numels[index] < _SMALL_NUMEL:
            return index, _ADJUSTMENT
        return (index,) if edit.fraction >= _REPLACED else (_ADJUSTMENT, index)


def _distances(earlier: Sequence[tuple[int, float]], step: int) -> list[int]:
    return [after - before for before, after in pairwise([*(made for made, _ in earlier), step])]


def _classify(earlier: Sequence[tuple[int, float]], size: float, step: int) -> Habit:
    if len(earlier) < 2:
        return Habit.ONE_TIME
    if size > _FAR_LARGER * max(other for _, other in earlier):
        return Habit.OUTSIZED
    distances = _distances(earlier, step)
    span = distances[0] if len(set(distances)) == 1 else sum(distances)
    if len(earlier) == _KEPT_EDITS and span <= _RECENT_STEPS:
        return Habit.ROUTINE
    return Habit.PERIODIC if distances[-1] == distances[-2] else Habit.ONE_TIME
