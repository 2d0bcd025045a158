"""The default strategy of ``stretto join``, and when a strategy exchanges."""

from __future__ import annotations

from itertools import count

from stretto.core import Strategy
from stretto.joined.protocol.run_state import MIN_INTERVAL
from stretto.joined.protocol.sync.cadence import FRAGMENTS
from stretto.strategies import streaming_diloco
from stretto.strategies.steady_outer import Steady


def steps_to_next_exchange(strategy: Strategy, steps: int) -> int:
    """Return the number of steps after which the strategy next sends weights, or applies their mean."""
    schedule = strategy.schedule
    delay = strategy.landing.behind
    due = (at for at in count(steps) if schedule.due(at) or (at >= delay and schedule.due(at - delay)))
    return next(due) + 1 - steps


def default_strategy(blocks: int, *, equalizes: bool) -> str:
    """Return the default strategy for this number of blocks. The protocol decides when each fragment is exchanged.

    >>> default_strategy(100, equalizes=True)
    'streaming_diloco(16, 8, 0, outer=steady, codec=int4)'
    """
    return str(streaming_diloco(MIN_INTERVAL, min(FRAGMENTS, blocks), 0, outer=Steady(equalizes), codec="int4"))
