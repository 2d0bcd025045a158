"""Measures the steps of one agent for the ladder, and says when the agents should review the strategy."""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import Final, NamedTuple

WAITS: Final = 3
"""This many of the latest exchanges count."""
_STEPS: Final = 32
"""This many of the latest steps count."""
_SECONDS_PER_REVIEW_SECOND: Final = 100.0
"""The time between two regular reviews, at least, as a multiple of the time that a review takes."""
_WAITING_PER_REVIEW_SECOND: Final = 10.0
"""A review comes early once the waiting beyond the allowed share is this multiple of the time that a review takes."""
_MIN_TOLERATED: Final = 0.3
"""That waiting must also be at least this many seconds."""
_LONG_WAIT: Final = 5.0
"""Seconds. A shorter wait may be a passing disturbance, so it counts only if it is repeated."""
_ROUNDING: Final = 1e-7


def is_long_wait(wait: float, work: float) -> bool:
    """Return whether a single step with these seconds of waiting and of work is reason enough for a switch."""
    return wait >= max(_LONG_WAIT, work)


class Pace(NamedTuple):
    """What one agent has measured since the last review.

    Attributes:
        work: the usual seconds of a step, without the wait for its exchange.
        batches: batches in a step; above 1 if gradients are accumulated.
        free: bytes of memory that another strategy can take; negative if there are too few for a switch.
        waits: seconds that it waited in the latest steps that had an exchange, the last one first.
        passes: backward passes in a step outside ``agent.accumulate()``. With ``allreduce``, each has an exchange.
        outer: how much longer it works in a step with an exchange than in the other steps, as for an outer step.
        displaced: the part of ``work`` in which exchanges kept it from a core (:mod:`stretto.autotune.shared_cores`).
    """

    work: float
    batches: float
    free: float
    waits: tuple[float, ...]
    passes: float = 1.0
    outer: float = 0.0
    displaced: float = 0.0


class PaceMeter:
    """Measures from one review to the next. It begins at the first step after the review, which may include a switch.

    Args:
        allowed: the share of the time that agents may wait.
        pause: seconds until the next regular review.
        review_seconds: how long a review takes.

    >>> meter = PaceMeter(0.1, pause=2.0, review_seconds=0.0)
    >>> for step in range(1, 4):
    ...     meter.on_step(now=step * 0.5, waited=step * 0.125, batches=step)
    >>> meter.pace(waited=0.375, free=0.0), meter.is_review_due
    (Pace(work=0.375, batches=1.0, free=0.0, waits=(0.125, 0.125), passes=1.0, outer=0.0, displaced=0.0), False)
    """

    def __init__(self, allowed: float, pause: float, review_seconds: float) -> None:
        self._allowed = allowed
        self._pause = max(pause, _SECONDS_PER_REVIEW_SECOND * review_seconds)
        self._tolerated = max(_MIN_TOLERATED, _WAITING_PER_REVIEW_SECOND * review_seconds)
        self._waits, self._work = deque[float](maxlen=WAITS), deque[float](maxlen=_STEPS)
        self._work_with_exchange = deque[float](maxlen=_STEPS)
        self._last: tuple[float, float, int] | None = None
        self._steps, self._batches, self._passes, self._seconds, self._excess = 0, 0, 0, 0.0, 0.0

    def on_backward(self) -> None:
        """The script has made a backward pass outside ``agent.accumulate()``."""
        self._passes += self._last is not None

    def on_step(self, now: float, waited: float, batches: int) -> None:
        """An optimizer has made a step.

        Args:
            waited: seconds in which this agent has waited for the exchanges of its strategy since the start.
            batches: batches drawn since the start; 0 if they are not counted.
        """
        last, self._last = self._last, (now, waited, batches)
        if last is None:
            return
        seconds, wait = now - last[0], waited - last[1]
        self._steps += 1
        self._batches += batches - last[2]
        self._seconds += seconds
        self._excess += wait - self._allowed * seconds
        if wait > _ROUNDING:
            self._waits.appendleft(wait)
            self._work_with_exchange.append(seconds - wait)
        else:
            self._work.append(seconds)

    @property
    def is_review_due(self) -> bool:
        """Whether an exchange is measured, and either the pause is over or this agent has waited far too long."""
        return bool(self._waits) and (self._seconds >= self._pause or self._excess >= self._tolerated)

    def pace(self, waited: float, free: float) -> Pace:
        """Return what was measured. Weights are exchanged after the step, so ``waited`` may have one more exchange."""
        wait = waited - self._last[1] if self._last is not None else 0.0
        waits = (wait, *self._waits) if wait > _ROUNDING else tuple(self._waits)
        batches, passes = (max(1.0, count / max(1, self._steps)) for count in (self._batches, self._passes))
        work = median_low(self._work or self._work_with_exchange or [0.0])
        outer = max(0.0, min([*self._work_with_exchange][-WAITS:], default=0.0) - work)
        return Pace(work, batches, free, waits[:WAITS], passes, outer)
