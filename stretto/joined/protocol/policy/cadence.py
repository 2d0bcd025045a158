"""How often the default strategy exchanges, and whether the scripts wait for the result.

Long intervals and late results both harm the model. So the cadence is the most harmless one that costs little time.

A result lands an eighth or a quarter of an interval late. Every round is a full one if waiting costs less than 5% more
time, or if the model has fewer than four small tensors.

Shared steps exchange every four steps if the link allows that, and accept more lost time for it. Intervals in between
gain nothing: ``steady`` diverges in them, and the plain mean falls behind.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

MIN_INTERVAL: Final = 16
"""The fewest steps between two outer steps of the default strategy; see ``Steady``."""
FRAGMENTS: Final = 8
_MIN_PARTS: Final = 4
"""So a result is at most a quarter of an interval late."""
_MAX_INTERVAL: Final = 512
_MIN_EXCHANGES: Final = 8
"""Beyond twice the shortest interval, the steps so far must be enough for this number of intervals."""
STEPS_WITH_TURNS: Final = 0
"""Turns keep the intervals of a young training. A CNN with SGD lost nothing by intervals of 16, but 6% by 128."""
_LATE_HARM: Final = 3
"""A result that lands one step later harms about as much as an interval that is this many steps longer."""
_TOLERATED: Final = 1.05
"""The time of a more harmless cadence, relative to the quickest one."""
_SHORT_INTERVAL: Final = 4
_TOLERATED_FOR_SHORT: Final = 1.25
_JITTER: Final = 1.15
_GATHERS_IN_ROUND: Final = 3
_ROUND_SECONDS: Final = 0.004


class Cadence(Struct, frozen=True):
    """Each weight is exchanged once in ``interval`` steps, which have ``parts`` rounds.

    With one part, the scripts wait for the result. Otherwise they train on, and get the result one round later.
    """

    interval: int = MIN_INTERVAL
    parts: int = 1

    @property
    def stride(self) -> int:
        """The steps between two rounds."""
        return self.interval // self.parts

    @property
    def is_short(self) -> bool:
        """Whether the interval is too short for an outer step, so that the rounds take the plain mean."""
        return self.interval < MIN_INTERVAL


@dataclass(frozen=True, slots=True)
class Costs:
    """In seconds: a step of the run, the exchange of all weights, and the delays of each round.

    Scripts stand still for each ``sync_point``, and for the ``copies`` of all weights, even if the exchange overlaps.
    """

    step: float
    exchange: float
    delays: float
    sync_point: float = 0.0
    copies: float = 0.0

    def of_round(self, parts: int) -> float:
        return self.delays + self.exchange / parts

    def of_step(self, cadence: Cadence) -> float:
        exchange = self.of_round(cadence.parts) / cadence.stride
        pause = (self.sync_point + self.copies / cadence.parts) / cadence.stride
        return pause + (self.step + exchange if cadence.parts == 1 else max(self.step, _JITTER * exchange))


def delays_of_round(delay: float) -> float:
    return _GATHERS_IN_ROUND * delay + _ROUND_SECONDS


def choose(
    costs: Costs, *, steps: int, fragments: int = FRAGMENTS, slowest: float = 1.0, allows_short: bool = False
) -> Cadence:
    """Return the cadence after this number of steps. ``slowest``: the fewest steps of a script for one of the run.

    >>> [choose(Costs(1.0, exchange, 0.1), steps=0) for exchange in (0.5, 10.0, 19.0)]
    [Cadence(interval=16, parts=1), Cadence(interval=16, parts=8), Cadence(interval=24, parts=8)]
    >>> choose(Costs(0.01, 0.01, 0.1), steps=1000)
    Cadence(interval=48, parts=4)
    >>> choose(Costs(1.0, 10.0, 0.1, copies=4.0), steps=1000)
    Cadence(interval=48, parts=8)
    >>> [choose(Costs(1.0, exchange, 0.1), steps=0, allows_short=True) for exchange in (0.7, 3.0, 10.0)]
    [Cadence(interval=4, parts=1), Cadence(interval=4, parts=4), Cadence(interval=16, parts=8)]
    """
    longest = min(_MAX_INTERVAL, max(2 * MIN_INTERVAL, steps // _MIN_EXCHANGES))
    times = {cadence: costs.of_step(cadence) for cadence in _candidates(longest, fragments, slowest)}
    for short in (Cadence(_SHORT_INTERVAL, parts) for parts in (1, _MIN_PARTS) if fragments % parts == 0):
        if allows_short and costs.of_step(short) <= _TOLERATED_FOR_SHORT * min(times.values()):
            return short
    limit = _TOLERATED * min(times.values())
    return min((cadence for cadence, seconds in times.items() if seconds <= limit), key=_harm)


def _candidates(longest: int, fragments: int, slowest: float) -> Iterator[Cadence]:
    """The slowest script makes a whole number of steps in a round. Otherwise the others would wait in every other."""
    yield from (Cadence(interval) for interval in range(MIN_INTERVAL, longest + 1, MIN_INTERVAL))
    for parts in (parts for parts in range(_MIN_PARTS, fragments + 1) if fragments % parts == 0):
        strides = (round(steps / slowest) for steps in range(1, math.ceil(longest * slowest / parts) + 1))
        yield from (Cadence(parts * s, parts) for s in strides if MIN_INTERVAL <= parts * s <= longest)


def _harm(cadence: Cadence) -> int:
    return cadence.interval + (_LATE_HARM * cadence.stride if cadence.parts > 1 else 0)
