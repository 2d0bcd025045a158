"""Measures how long a rank takes for its steps, and how long it waits."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Final

from ..messages import Work

_STEPS: Final = 16
_LEAST_STEPS: Final = 8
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
        begun = self._lap_begun
        self._lap_begun = self.now()
        return self._lap_begun - begun

    def count_loading(self, begun: float) -> None:
        self._batch_seconds += self.now() - begun

    def begin_micro_batch(self) -> None:
        self._batch_begun = self.now()

    def end_micro_batch(self) -> None:
        if self._batch_begun is not None:
            self._batch_seconds += self.now() - self._batch_begun
        self._batch_begun = None

    def end_step(self, fraction: float) -> None:
        if fraction:
            self._steps.append(Work(fraction, self.now() - self._step_begun, self._batch_seconds))
        else:
            self._steps.clear()
        self._step_begun = self.now()
        self._batch_seconds = 0.0

    def describe(self) -> Work | None:
        if len(self._steps) < _LEAST_STEPS:
            return None
        usual = sorted(self._steps, key=lambda step: step.seconds / step.fraction)[:-_OUTLIERS]
        return Work(
            fraction=fmean(step.fraction for step in usual),
            seconds=fmean(step.seconds for step in usual),
            batch_seconds=fmean(step.batch_seconds for step in usual),
        )


class IntervalTimer:
    """Times the steps between two sync points. :class:`~stretto.hooks.messages.Arrival` explains the three times."""

    def __init__(self, clock: WorkClock) -> None:
        self._clock = clock
        self._begun = 0.0
        self._waited_at_start: float | None = None
        self._follows_full_sync = False
        self.pause_seconds = 0.0

    @property
    def seconds(self) -> float:
        return self._clock.now() - self._begun

    @property
    def waited_seconds(self) -> float:
        return 0.0 if self._waited_at_start is None else self._clock.waited - self._waited_at_start

    def after_first_step(self) -> None:
        if self._waited_at_start is None:  # The very first step warms up, and is not timed.
            self._begun = self._clock.now()
        elif self._follows_full_sync:
            self.pause_seconds = self.seconds

    def after_sync(self, *, is_full: bool) -> None:
        if self._waited_at_start is None:
            self._waited_at_start = self._clock.waited
        self._follows_full_sync = is_full
        self.pause_seconds = 0.0
        self._begun = self._clock.now()
