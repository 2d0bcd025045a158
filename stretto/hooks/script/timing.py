"""Measures how long a rank takes for its steps, and how long it waits."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import fmean, median_low, stdev
from typing import Final, NamedTuple

from ..messages.rounds import StepParts, Work

_STEPS: Final = 16
_LEAST_STEPS: Final = 8
_COUNTED_TURNS: Final = 256
_OUTLIERS: Final = 3
"""The slowest steps may include an evaluation, a checkpoint or a compilation."""
# Whole steps are timed after so many, or after fewer that have taken this long.
_WHOLE_STEPS: Final = 3
_WHOLE_SECONDS: Final = 5.0
_FIRST_TIMED: Final = range(2, 8)
_TIMED_STRIDE: Final = 7
"""Later, the micro-batches of every such step are timed. That waits for the device, which costs a little time."""
_UNUSUAL: Final = 3
"""Micro-batches that take this many times as long as usual have compiled, or were disturbed."""


class WorkClock:
    """A clock that stands still while the rank waits for other machines.

    Attributes:
        spared: the seconds that it would have needed for what other machines have evaluated.
    """

    def __init__(self) -> None:
        self.waited = self.spared = 0.0
        self._step_begun = self._lap_begun = self.now()
        self._steps = deque[Work](maxlen=_STEPS)
        self._are_whole = False
        self._idle_seconds = deque[float](maxlen=_STEPS)
        self._were_idle = deque[bool](maxlen=_COUNTED_TURNS)

    def now(self) -> float:
        return time.monotonic() - self.waited

    @contextmanager
    def stopped(self) -> Iterator[None]:
        begun = time.monotonic()
        try:
            yield
        finally:
            self.waited += time.monotonic() - begun

    def spare(self, seconds: float) -> None:
        self.spared += seconds

    def lap(self) -> float:
        """Return the seconds since the last call."""
        begun = self._lap_begun
        self._lap_begun = self.now()
        return self._lap_begun - begun

    def end_step(self, fraction: float, *, is_whole: bool = False) -> None:
        self._were_idle.clear()
        self._add_step(fraction, is_whole=is_whole)

    def end_turn(self, *, is_idle: bool) -> None:
        """Call it instead while the machines take turns."""
        self._were_idle.append(is_idle)
        if is_idle:
            self._idle_seconds.append(self.now() - self._step_begun)
            self._step_begun = self.now()
        else:
            self._add_step(1.0, is_whole=True)

    def _add_step(self, fraction: float, *, is_whole: bool) -> None:
        if is_whole != self._are_whole:
            self._are_whole = is_whole
            self._steps.clear()
        if fraction:
            self._steps.append(Work(fraction, self.now() - self._step_begun))
        else:
            self._steps.clear()
        self._step_begun = self.now()

    @property
    def whole_seconds(self) -> float:
        """What a step takes with whole batches; 0 unless enough of the latest ones had those."""
        seconds = [step.seconds / step.fraction for step in self._steps if self._are_whole]
        return median_low(seconds) if len(seconds) >= _WHOLE_STEPS or sum(seconds) > _WHOLE_SECONDS else 0.0

    def describe(self) -> Work | None:
        if len(self._steps) < _LEAST_STEPS:
            return None
        usual = sorted(self._steps, key=lambda step: step.seconds / step.fraction)[:-_OUTLIERS]
        seconds = fmean(step.seconds for step in usual)
        if idle := fmean(self._were_idle or [0]):
            idle_seconds = fmean(sorted(self._idle_seconds)[:-1] or self._idle_seconds)
            return Work(1 - idle, (1 - idle) * seconds + idle * idle_seconds)
        return Work(fmean(step.fraction for step in usual), seconds)


class _Batch(NamedTuple):
    seconds: float
    has_waited: bool


class MicroBatchTimer:
    """A timer of the part of a warm step that the machines divide. A device may lag behind its script.

    Work may go on in the background while the rank waits for other machines, and the clock misses that work. So a
    micro-batch with such a wait counts as much as the others of its step.
    """

    def __init__(self, clock: WorkClock, wait_for_device: Callable[[], object]) -> None:
        self._clock = clock
        self._wait_for_device = wait_for_device
        self._steps = deque[StepParts](maxlen=_STEPS)
        self._count = 0
        self._step_begun = 0.0
        self._batch_begun = 0.0
        self._waited_before_batch = 0.0
        self._loading = 0.0
        self._batches: list[_Batch] = []

    def restart(self) -> None:
        """A later training has other steps."""
        self._steps.clear()
        self._count = 0

    @property
    def _is_timing(self) -> bool:
        return self._count in _FIRST_TIMED or (self._count > 0 and not self._count % _TIMED_STRIDE)

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Inside, the rank loads only its own micro-batches."""
        if self._is_timing:
            self._wait_for_device()
        begun = self._clock.now()
        yield
        self._loading += self._clock.now() - begun

    def begin(self) -> None:
        if self._is_timing:
            self._wait_for_device()
            self._batch_begun = self._clock.now()
            self._waited_before_batch = self._clock.waited
            self._batches.append(_Batch(0.0, has_waited=False))

    def extend(self) -> None:
        """The micro-batch has lasted at least until now."""
        if self._batches:
            self._wait_for_device()
            has_waited = self._clock.waited > self._waited_before_batch
            self._batches[-1] = _Batch(self._clock.now() - self._batch_begun, has_waited)

    def end_step(self, fraction: float) -> None:
        now = self._clock.now()
        if fraction and self._batches:
            measured = [batch.seconds for batch in self._batches]
            usual = [batch.seconds for batch in self._batches if not batch.has_waited] or measured
            self._steps.append(
                StepParts(
                    divided=(fmean(usual) * len(measured) + self._loading) / fraction,
                    repeated=max(0.0, now - self._step_begun - sum(measured) - self._loading),
                    spread=stdev(usual) if len(usual) > 1 else 0.0,
                )
            )
        self._count += bool(fraction)
        self._step_begun = now
        self._loading = 0.0
        self._batches = []

    def describe(self) -> StepParts | None:
        if not self._steps:
            return None
        limit = _UNUSUAL * median_low(step.divided for step in self._steps)
        return StepParts(
            divided=fmean(step.divided for step in self._steps if step.divided <= limit),
            repeated=median_low(step.repeated for step in self._steps),
            spread=median_low(step.spread for step in self._steps),
        )


class IntervalTimer:
    """A timer of the steps between two sync points. :class:`~..messages.rounds.Arrival` explains its times."""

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


_KEPT_LAPS: Final = 9


class Stopwatch:
    """The time spent inside ``with``, until a lap ends."""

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
