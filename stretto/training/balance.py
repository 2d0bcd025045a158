"""Gives faster agents more samples of each step, for loaders with ``balance=True``."""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import Final

from stretto.core.event_log import EventLog
from stretto.data import Shard, shares_from_speeds
from stretto.data.shard_tracker import AnyShard
from stretto.training.peers import Peers
from stretto.training.position import Position

_WINDOW: Final = 64
"""The number of batches over which the speed is measured."""
_MAX_SHARE: Final = 16
"""The share of the fastest agent. Differences in speed of less than a sixteenth are regarded as noise."""


class SpeedMeter:
    """Measures how fast this agent computes.

    The speed is the median over the last batches, so an evaluation between two batches does not matter.
    """

    def __init__(self) -> None:
        self._speeds: deque[float] = deque(maxlen=_WINDOW)
        self._share = self._batch_start = 0.0

    def on_batch_drawn(self, share: float, now: float) -> None:
        """A batch begins.

        Args:
            share: the size of the batch, relative to an equal part of the step.
            now: the time, without that in which this agent has waited for others.
        """
        if self._share and now > self._batch_start:
            self._speeds.append(self._share / (now - self._batch_start))
        self._share, self._batch_start = share, now

    @property
    def speed(self) -> float:
        """Shares of a step per second; 0 before anything was measured."""
        return median(self._speeds) if self._speeds else 0.0


class Balance:
    """Compares the speeds of all agents at the end of each epoch, and divides the next epoch accordingly."""

    def __init__(self, position: Position, peers: Peers, event_log: EventLog) -> None:
        self._position, self._peers, self._event_log = position, peers, event_log
        self._meters: dict[AnyShard, SpeedMeter] = {}

    def add(self, shard: Shard) -> None:
        """Balance this shard from now on, if there are other agents."""
        if not self._peers.is_alone:
            self._meters[shard] = SpeedMeter()

    def on_batch_drawn(self, shard: AnyShard, share: float) -> None:
        if shard in self._meters:
            self._meters[shard].on_batch_drawn(share, self._peers.working_seconds)

    def on_epoch_completed(self, shard: Shard) -> None:
        """Agree on new shares. If the members change meanwhile, the shares are equal until the next epoch."""
        if shard not in self._meters:
            return
        speeds = self._peers.gather_numbers([self._meters[shard].speed], "a comparison of speeds")
        if speeds is not None:
            shares = shares_from_speeds([speed for (speed,) in speeds], _MAX_SHARE)
            self._position.on_shares_agreed(shard, shares)
            self._event_log.event("shares", shares=shares)
