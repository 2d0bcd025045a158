"""Measures the time that exchanges take from the training if they have no core of their own.

The communicator sends gradients while the backward pass goes on. If both need the same core, the agent hardly waits for
the exchange, but its backward pass takes longer.
"""

from __future__ import annotations

from stretto.agent.peers import Connected
from stretto.core.linux import seconds_without_core


class SharedCores:
    """Measures from one review to the next. It begins at the first step after the review, as ``PaceMeter`` does."""

    def __init__(self, peers: Connected) -> None:
        self._peers, self._steps = peers, 0
        self._at_start: tuple[float, float] | None = None

    def on_step(self) -> None:
        """An optimizer has made a step."""
        if self._at_start is not None:
            self._steps += 1
        elif self._peers.is_connected:
            self._at_start = self._read()

    def seconds_per_step(self) -> float:
        """Return how long the communicator has kept the training from a core in a step, on average.

        Other programs also take cores, and no strategy changes that. So at most the communicator's CPU time counts.
        """
        if self._at_start is None or not self._steps:
            return 0.0
        least = min(now - before for now, before in zip(self._read(), self._at_start, strict=True))
        return max(0.0, least / self._steps)

    def _read(self) -> tuple[float, float]:
        return seconds_without_core(), self._peers.statistics().communicator_cpu
