"""How often the default strategy exchanges, and whether the scripts wait for the result.

Long intervals and late results both harm the model. So the cadence is the most harmless one that costs little time.

A result lands an eighth or a quarter of an interval late. Every round is a full one if waiting costs less than 5% more
time, or if the model has fewer than four small tensors.

Shared steps exchange every four steps if the link allows that, and accept more lost time for it. Intervals in between
gain nothing: ``steady`` diverges in them, and the plain mean falls behind.

``steady(false)`` replaces ``steady`` if that would take the CPU longer than both eight training steps and one second. A
machine with ``--exchange-gpu`` is considered only if its GPU lacks room.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from stretto.joined.protocol.layout import Slot, count_weights
from stretto.joined.protocol.run_state import MIN_INTERVAL, Cadence, RunState
from stretto.joined.protocol.status import Participant, Status

FRAGMENTS: Final = 8
MIN_OUTER_STEPS: Final = MIN_INTERVAL // 2
"""A fragment takes an outer step if its update covers this number of steps, and else a plain mean."""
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
_SECONDS_PER_WEIGHT: Final = 8e-8
"""The assumed time of an exchange, until the first one is measured."""
_EQUALIZING_SECONDS: Final = 5e-8
"""What equalizing takes for each element of a matrix, on one CPU core."""
_EQUALIZING_STEPS: Final = 8
"""The outer step equalizes if that takes no longer than this number of training steps, or than a second."""
_STATE_EXCHANGES: Final = 16
"""Adam's state in float32 is as large as this number of exchanges with four bits."""
_STATE_SECONDS: Final = 30.0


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


def measure(state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], weights: int) -> Costs:
    """The slowest script and the slowest exchange set the pace."""
    step = max(one.report.step_seconds * state.of(one.machine).steps_per_step for one in participants)
    step *= state.sharing.steps_per_turn
    exchange = max(status.exchange_seconds for status in statuses) or _guess_exchange(state, weights)
    sync_point = max(one.report.overhead.sync_point for one in participants)
    copies = max(one.report.overhead.copies for one in participants)
    return Costs(max(step, 1e-6), exchange, delays_of_round(state.delay), sync_point, copies)


def _guess_exchange(state: RunState, weights: int) -> float:
    """The quickest all-reduce sends about as much."""
    return min(state.all_reduce.seconds.values(), default=weights * _SECONDS_PER_WEIGHT)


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


def can_equalize(slots: Iterable[Slot], statuses: Sequence[Status], step_seconds: float) -> bool:
    """The outer step runs on the CPU. Beside a fast GPU, only a step without equalizing may be affordable."""
    matrix_elements = count_weights(slot for slot in slots if len(slot.shape) > 1)
    cores = min((status.cores for status in statuses if status.cores), default=math.inf)
    return matrix_elements * _EQUALIZING_SECONDS / cores <= max(1, _EQUALIZING_STEPS * step_seconds)


def guess_computing(slots: Sequence[Slot], step_seconds: float) -> float:
    """Return the seconds that one core computes for an exchange of all weights."""
    equalizes = can_equalize(slots, [Status(label=0, machine=0, state="waiting", cores=1)], step_seconds)
    return count_weights(slots) * (_SECONDS_PER_WEIGHT - (0.0 if equalizes else _EQUALIZING_SECONDS))


def can_copy_optimizer_state(statuses: Sequence[Status]) -> bool:
    """Return whether that is quick enough. With local steps, a script that has caught up can do without it."""
    return _STATE_EXCHANGES * max(status.exchange_seconds for status in statuses) <= _STATE_SECONDS
