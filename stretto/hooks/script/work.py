"""Measures how long a rank takes for its part of a shared step."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Final

from ..messages import Work

_STEPS, _LEAST_STEPS = 16, 8
_OUTLIERS: Final = 3
"""The slowest steps may include an evaluation, a checkpoint or a compilation."""


class WorkClock:
    """Stands still while the rank waits for other machines."""

    def __init__(self) -> None:
        self.waited = self._batch_seconds = 0.0
        self._step_begun = self._lap_begun = self.now()
        self._batch_begun: float | None = None
        self._steps = deque[Work](maxlen=_STEPS)

    def now(self) -> float:
        return time.monotonic() - self.waited

    @contextmanager
    def stopped(self) -> Iterator[None]:
        begun = time.monotonic()
        try:
            yield
        finally:
            self.waited += time.monotonic() - begun

    def lap(self) -> float:
        """Return the seconds since the last call."""
        begun, self._lap_begun = self._lap_begun, self.now()
        return self._lap_begun - begun

    def begin_batch(self) -> None:
        self._batch_begun = self.now()

    def end_batch(self) -> None:
        if self._batch_begun is not None:
            self._batch_seconds += self.now() - self._batch_begun
        self._batch_begun = None

    def end_step(self, fraction: float) -> None:
        if fraction:
            self._steps.append(Work(fraction, self.now() - self._step_begun, self._batch_seconds))
        else:
            self._steps.clear()
        self._step_begun, self._batch_seconds = self.now(), 0.0

    def describe(self) -> Work | None:
        if len(self._steps) < _LEAST_STEPS:
            return None
        usual = sorted(self._steps, key=lambda step: step.seconds / step.fraction)[:-_OUTLIERS]
        return Work(
            fraction=fmean(step.fraction for step in usual),
            seconds=fmean(step.seconds for step in usual),
            batch_seconds=fmean(step.batch_seconds for step in usual),
        )
