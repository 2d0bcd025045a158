"""Gives faster agents more samples of each step, for loaders with ``balance=True``."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

from stretto.core.event_log import EventLog
from stretto.core.logging import logger
from stretto.data import Shard
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.training.peers import Peers
from stretto.training.position import Position

_WINDOW: Final = 64
"""The number of batches over which the speed is measured, and after which speeds are compared again."""
_FIRST_COMPARISONS: Final = (4, 8, 16, 32)
"""Speeds are also compared after these numbers of batches."""
_MIN_GAIN: Final = 1.08
"""Shares change only if that makes steps this much faster. A change drops the batches that were read ahead."""
_MIN_PART, _MIN_PART_WITH_LIMITS = 2, 4
"""The fewest samples of an agent. A step in which an agent would get a single sample is divided in pairs
(:mod:`stretto.data.assignment`). With parts of at least 4, these pairs never exceed the part of a full step."""
_MAX_IDLE: Final = 0.25
"""The user is told if the fastest agent still waits for this part of a step."""


class Measurement(NamedTuple):
    """What an agent tells the others.

    Attributes:
        speed: equal parts of a step per second; 0 if nothing was measured.
        share: the size of its present batch, relative to an equal part.
        limit: the most samples that its batch may have; 0 for any number.
    """

    speed: float
    share: float
    limit: float = 0


class SpeedMeter:
    """Measures how fast this agent computes.

    The speed is the median over the last batches, so an evaluation between two batches does not matter.
    """

    def __init__(self, limit: int | None) -> None:
        self._speeds: deque[float] = deque(maxlen=_WINDOW)
        self.limit, self._share, self._batch_start = limit or 0, 0.0, 0.0

    def on_batch_drawn(self, share: float, now: float) -> None:
        """A batch begins.

        Args:
            share: the size of the batch, relative to an equal part of the step.
            now: the time, without that in which this agent has waited for others.
        """
        if self._share and now > self._batch_start:
            self._speeds.append(self._share / (now - self._batch_start))
        self._share, self._batch_start = share, now

    def forget(self) -> None:
        """The size of batches changes. The time of a step is not quite proportional to that size."""
        self._speeds.clear()

    @property
    def measurement(self) -> Measurement:
        return Measurement(median(self._speeds or [0.0]), self._share, self.limit)


class Balance:
    """Compares the speeds of all agents after some exchanges, and divides the following steps accordingly."""

    def __init__(self, position: Position, peers: Peers, event_log: EventLog) -> None:
        self._position, self._peers, self._event_log = position, peers, event_log
        self._meters: dict[AnyShard, SpeedMeter] = {}
        self._has_warned = False

    def add(self, shard: Shard, max_batch_size: int | None) -> None:
        """Balance this shard from now on, if there are other agents."""
        if not self._peers.is_alone:
            self._meters[shard] = SpeedMeter(max_batch_size)

    def __contains__(self, shard: AnyShard) -> bool:
        return shard in self._meters

    def on_batch_drawn(self, shard: AnyShard, share: float) -> None:
        """Measure the last batch. Raise UsageError if this agent has joined a run whose batches are too large."""
        if shard not in self._meters or not isinstance(shard, Shard):
            return
        meter = self._meters[shard]
        if 0 < meter.limit < shard.part_size:
            raise UsageError(
                f"agent.shard(): max_batch_size={meter.limit} is below the batch_size={shard.part_size} of the run "
                "that this agent has joined: raise it, or start the run with a lower batch_size"
            )
        meter.on_batch_drawn(share, self._peers.working_seconds)

    def on_batches_committed(self, shard: Shard, batches: range) -> None:
        """An exchange has committed the batches with these indices, and the members have stayed the same."""
        if shard not in self._meters or not any(_is_comparison_due(index + 1) for index in batches):
            return
        rows = self._peers.gather_numbers(self._meters[shard].measurement, "a comparison of speeds")
        agents = [Measurement(*row) for row in rows or ()]
        if not agents or not all(agent.speed > 0 for agent in agents):
            return
        shares = better_shares(agents, shard.part_size)
        if shares is not None:
            self._position.on_shares_agreed(shard, shares)
            self._meters[shard].forget()
            self._event_log.event("shares", shares=shares)
        elif batches.stop >= _WINDOW:
            self._warn_if_idle(agents)

    def _warn_if_idle(self, agents: Sequence[Measurement]) -> None:
        """Name the slowest agent, once, if no other shares would help."""
        seconds = [agent.share / agent.speed for agent in agents]
        idle = 1 - min(seconds) / max(seconds)
        if idle > _MAX_IDLE and self._position.rank == 0 and not self._has_warned:
            self._has_warned, labels = True, self._position.world.labels
            slowest, fastest = seconds.index(max(seconds)), seconds.index(min(seconds))
            remedy = f"the max_batch_size of agent {labels[fastest]}" if agents[fastest].limit else "batch_size"
            logger.warning(
                f"agent {labels[fastest]} waits {idle:.0%} of the time for agent {labels[slowest]}, and balance=True "
                f"can move no more samples: raise {remedy}, or train without agent {labels[slowest]}"
            )


def _is_comparison_due(batches: int) -> bool:
    return batches in _FIRST_COMPARISONS or batches % _WINDOW == 0


def better_shares(agents: Sequence[Measurement], batch_size: int) -> tuple[int, ...] | None:
    """Return shares with which a step takes clearly less time; None if there are none. Equal shares are preferred.

    >>> better_shares([Measurement(3.0, 1.0), Measurement(3.0, 1.0), Measurement(1.0, 1.0)], batch_size=14)
    (18, 18, 6)
    """

    def seconds(shares: Sequence[float]) -> float:
        return max(share / agent.speed for share, agent in zip(shares, agents, strict=True))

    parts = _fastest_parts(agents, batch_size)
    good_enough = _MIN_GAIN * seconds([part / batch_size for part in parts])
    if seconds([agent.share for agent in agents]) <= good_enough:
        return None
    return (1,) * len(agents) if seconds([1.0] * len(agents)) <= good_enough else parts


def _fastest_parts(agents: Sequence[Measurement], batch_size: int) -> tuple[int, ...]:
    """Divide the samples of a step. Each goes to the agent that would finish it first."""
    total, has_limits = batch_size * len(agents), any(agent.limit for agent in agents)
    parts = [min(batch_size, _MIN_PART_WITH_LIMITS if has_limits else _MIN_PART)] * len(agents)
    queue = sorted(((parts[rank] + 1) / agent.speed, rank) for rank, agent in enumerate(agents))
    left = total - sum(parts)
    while left:
        _, rank = heapq.heappop(queue)
        if parts[rank] < (round(agents[rank].limit) or total):
            parts[rank], left = parts[rank] + 1, left - 1
            heapq.heappush(queue, ((parts[rank] + 1) / agents[rank].speed, rank))
    return tuple(parts)
