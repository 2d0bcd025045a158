"""Decides when the next backup is made, and how large it should be.

The work at risk is greatest just before a backup arrives. It then reaches back to the state of the one before.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from stretto.joined.backup.store import Backup

MAX_AGE: Final = 1800.0
"""The seconds of work that may be at risk without a warning."""
GRACE_SECONDS: Final = 30.0
"""Some providers give no more between their notice and the end of a machine."""
_TARGET_AGE: Final = 1440.0
"""The rest is for an interruption, or for a link that gets slower."""
_HOUR: Final = 3600.0
_MIN_SECONDS: Final = 10.0
_MAX_RETRY_SECONDS: Final = 60.0
_AT_RISK: Final = 0.05
"""Unless that risks too much, this part of the time so far lies between two backups."""
_BUSY: Final = 0.1
"""Unless that risks too much, backups compete with the training for the leader's link for this part of the time."""


def find_least_pause(url: str) -> float:
    """Return the seconds that a bucket needs between two heartbeats, and between two backups.

    In a repository of Hugging Face, each write and each deletion is a commit, and those have an hourly quota.
    """
    return 300.0 if url.startswith("hf://") and not url.startswith("hf://buckets/") else 0.0


class Pacing:
    """It begins with the traffic of one hour in hand.

    Args:
        limit: in gigabytes an hour.
        least_pause: see :func:`find_least_pause`.
    """

    def __init__(self, limit: float, now: Callable[[], float], least_pause: float = 0.0) -> None:
        self._least_pause = least_pause
        self._allowed_rate = limit * 1e9 / _HOUR
        self._now = now
        self._begun = now()
        self._due_at = self._begun + _MIN_SECONDS
        self._link_rate = math.inf

    @property
    def is_due(self) -> bool:
        return self._now() >= self._due_at

    @property
    def budget(self) -> float:
        """The bytes of the largest backup that keeps the target: a third of it for the copy, the rest between two."""
        return min(self._link_rate, 2 * self._allowed_rate) * _TARGET_AGE / 3

    def find_budget(self, *, is_last: bool) -> float:
        """Return the bytes beyond which a backup leaves out periodic checkpoints."""
        return min(self.budget, self._link_rate * GRACE_SECONDS / 2) if is_last else self.budget

    def pause(self, at_least: float = 0.0) -> None:
        """Call it after any attempt. One that has brought no backup is repeated soon."""
        usual = min(_MAX_RETRY_SECONDS, max(_MIN_SECONDS, _AT_RISK * (self._now() - self._begun)))
        self._due_at = max(self._due_at, self._now() + max(usual, at_least, self._least_pause))

    def on_copy(self, sent: int, seconds: float, *, size: int, age: float) -> None:
        """Call it when a backup has arrived.

        Args:
            sent, seconds: of the attempt that has completed it.
            size: the bytes that the next one is likely to take.
            age: of its state, in seconds.
        """
        if sent and seconds > 0:
            rate = sent / seconds
            self._link_rate = rate if seconds >= _MIN_SECONDS else max(rate, self._link_rate)  # (delays hide the rate)
        wanted = max(_AT_RISK * (self._now() - self._begun), seconds * (1 / _BUSY - 1))
        preparing = max(0.0, self._now() - seconds - self._due_at)  # (the leader takes a few steps for that)
        self.pause(min(wanted, _TARGET_AGE - age - preparing - self.time_to_copy(size)))

    def time_to_copy(self, size: int) -> float:
        return size / self._link_rate

    def time_to_earn(self, size: int) -> float:
        """Return the seconds in which the limit allows this many bytes."""
        return size / self._allowed_rate

    def time_to_afford(self, backup: Backup) -> float:
        earned = max(self._now() - self._begun, backup.wall - backup.begun) + _HOUR
        return self.time_to_earn(backup.traffic) - earned

    def intervals(self, size: int) -> tuple[float, float]:
        """Return the least lasting and the greatest seconds between two backups of this size."""
        least = max(_MIN_SECONDS, self._least_pause, self.time_to_earn(size), self.time_to_copy(size))
        return least, max(least, _TARGET_AGE - self.time_to_copy(size))
