"""Measures the time that Stretto takes from a rank."""

from __future__ import annotations

import time
from collections import deque
from statistics import median_low
from typing import Final

_KEPT_LAPS: Final = 9


class Stopwatch:
    """Adds up the time inside ``with``, until a lap ends."""

    def __init__(self) -> None:
        self._laps = deque[float](maxlen=_KEPT_LAPS)
        self._begun = self._seconds = 0.0

    def __enter__(self) -> None:
        self._begun = time.perf_counter()

    def __exit__(self, *_: object) -> None:
        self._seconds += time.perf_counter() - self._begun

    def end_lap(self, part: float = 1.0) -> None:
        """The lap has done this part of the work that is measured. With 0, the lap does not count."""
        if part:
            self._laps.append(self._seconds / part)
        self._seconds = 0.0

    @property
    def usual_seconds(self) -> float:
        """What the whole work has taken lately; 0 before the first lap."""
        return median_low(self._laps or [0.0])
