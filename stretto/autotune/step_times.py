"""Notices when steps begin to take much more or less time than expected, because conditions have changed."""

from __future__ import annotations

from typing import Final

_UNEXPECTED_RATIO: Final = 1.5
_MIN_SECONDS: Final = 1.0
"""Least duration of the steps that are compared, so that a short disturbance does not count."""


class StepTimes:
    """Compares the latest steps with the expected duration.

    The mean since the last review would not do: after a long time under the old conditions it hardly changes.

    >>> times = StepTimes()
    >>> times.are_unexpected(500, 10.0, expected=0.02, least=4), times.are_unexpected(510, 11.0, expected=0.02, least=4)
    (False, True)
    """

    def __init__(self) -> None:
        self._steps, self._seconds = 0, 0.0

    def are_unexpected(self, steps: int, seconds: float, *, expected: float, least: int) -> bool:
        """Returns whether a step takes 1.5 times as long as expected, or more, or is that much faster.

        Args:
            steps, seconds: since the last review.
            expected: seconds of a step; 0 if they are not known.
            least: number of steps after which the duration of a step is known.
        """
        if steps < self._steps:  # there was a review
            self._steps, self._seconds = 0, 0.0
        count, duration = steps - self._steps, seconds - self._seconds
        if count < least or duration < _MIN_SECONDS:
            return False
        self._steps, self._seconds = steps, seconds
        return expected > 0 and not 1 / _UNEXPECTED_RATIO < duration / count / expected < _UNEXPECTED_RATIO


class Slowdown:
    """Notices a sharp slowdown within one exchange, by a cumulative sum (CUSUM) of the time that steps lose.

    Args:
        expected: mean seconds of a step; 0 if they are not known.
        interval: steps between two exchanges. The last of them has all their waiting.
        review_seconds: how long a review takes. Twice as much must be lost.

    >>> slowdown = Slowdown(0.1, interval=8, review_seconds=0.0)
    >>> slowdown.is_seen(steps=1000, seconds=100.0), slowdown.is_seen(steps=1001, seconds=103.0)
    (False, True)
    """

    def __init__(self, expected: float, interval: int, review_seconds: float) -> None:
        self._allowed = _UNEXPECTED_RATIO * expected
        self._tolerated = interval * expected + max(_MIN_SECONDS, 2 * review_seconds)
        self._least = 0.0

    def is_seen(self, steps: int, seconds: float) -> bool:
        """``steps`` and ``seconds`` count from the last review."""
        lost = seconds - steps * self._allowed
        self._least = min(self._least, lost)
        return self._allowed > 0 and lost - self._least > self._tolerated
