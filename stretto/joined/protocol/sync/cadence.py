"""Measures local steps for ``policy/cadence.py``, and says what their exchange can afford.

``steady(false)`` replaces ``steady`` if that would take the CPU longer than both eight training steps and one second. A
machine with ``--exchange-gpu`` is considered only if its GPU lacks room.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final

from stretto.joined.protocol.layout import Slot, count_weights
from stretto.joined.protocol.policy.cadence import FRAGMENTS as FRAGMENTS
from stretto.joined.protocol.policy.cadence import STEPS_WITH_TURNS as STEPS_WITH_TURNS
from stretto.joined.protocol.policy.cadence import Costs as Costs
from stretto.joined.protocol.policy.cadence import choose as choose
from stretto.joined.protocol.policy.cadence import delays_of_round as delays_of_round
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunState
from stretto.joined.protocol.status import Participant, Status

MIN_OUTER_STEPS: Final = MIN_INTERVAL // 2
"""A fragment takes an outer step if its update covers this number of steps, and else a plain mean."""
_SECONDS_PER_WEIGHT: Final = 8e-8
"""The assumed time of an exchange, until the first one is measured."""
_EQUALIZING_SECONDS: Final = 5e-8
"""What equalizing takes for each element of a matrix, on one CPU core."""
_EQUALIZING_STEPS: Final = 8
"""The outer step equalizes if that takes no longer than this number of training steps, or than a second."""
_STATE_EXCHANGES: Final = 16
"""Adam's state in float32 is as large as this number of exchanges with four bits."""
_STATE_SECONDS: Final = 30.0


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
