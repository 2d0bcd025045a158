"""The times that a toy loop reports, as the clock of a real rank measures them."""

from __future__ import annotations

from collections import deque
from statistics import fmean
from typing import Final

from stretto.hooks.messages.rounds import Work

_MEASURED_STEPS: Final = 8
_TIMED_STEPS: Final = 3
_COUNTED_TURNS: Final = 256


class StepClock:
    """The latest steps of one loop. ``working``: the seconds of all that it has not fast-forwarded through."""

    def __init__(self) -> None:
        self.working = 0.0
        self._lap_begun = 0.0
        self._steps = deque[Work](maxlen=_MEASURED_STEPS)
        self._turns = deque[Work](maxlen=_COUNTED_TURNS)
        self._are_whole = False

    def clear(self) -> None:
        self._steps.clear()
        self._turns.clear()

    def add(self, work: Work, *, is_whole: bool, has_turns: bool) -> None:
        self.working += work.seconds
        if is_whole != self._are_whole:
            self._are_whole = is_whole
            self._steps.clear()
        if work.fraction:
            self._steps.append(work)
        if has_turns:
            self._turns.append(work)
        else:
            self._turns.clear()

    def lap(self) -> float:
        """Return the seconds since the last call."""
        begun = self._lap_begun
        self._lap_begun = self.working
        return self.working - begun

    @property
    def whole_seconds(self) -> float:
        is_timed = self._are_whole and len(self._steps) >= _TIMED_STEPS
        return fmean(x.seconds / x.fraction for x in self._steps) if is_timed else 0.0

    @property
    def step_seconds(self) -> float:
        """On average, with the turns of other machines; 0 if no step is measured."""
        computed = fmean([x.seconds for x in self._steps] or [0.0])
        return fmean([computed if x.fraction else x.seconds for x in self._turns] or [computed])

    def describe(self) -> Work | None:
        if len(self._steps) < _MEASURED_STEPS:
            return None
        return Work(fmean(x.fraction for x in self._turns or self._steps), self.step_seconds)
