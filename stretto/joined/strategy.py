"""The strategies that ``stretto join`` can use, and its default strategy."""

from __future__ import annotations

from itertools import count

from stretto.autotune import parse_strategy_or_auto
from stretto.collectives import AllReduce
from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.hooks.settings import ALLREDUCE_BY_BITS
from stretto.joined.protocol.run_state import MIN_INTERVAL
from stretto.joined.protocol.sync.cadence import FRAGMENTS
from stretto.strategies import streaming_diloco
from stretto.strategies.steady_outer import Steady


def check_strategy(text: str) -> str | None:
    """Return the usual text of a strategy; None for ``auto``, which is the default strategy.

    Raises:
        UsageError: ``stretto join`` cannot use it.
    """
    if text.strip() == "auto":
        return None
    strategy = parse_strategy_or_auto(text)
    advice = "leave --strategy out, or use allreduce, diloco or local_sgd"
    if not isinstance(strategy, Strategy):
        raise UsageError(f"--strategy {text}: stretto join chooses only the interval by itself; {advice}")
    if strategy.signal != "pseudo_gradient" and str(strategy) not in ALLREDUCE_BY_BITS.values():
        raise UsageError(
            f"--strategy {text} exchanges gradients in every step, which stretto join does only as "
            f"{' or '.join(ALLREDUCE_BY_BITS.values())}; {advice}"
        )
    if not isinstance(strategy.exchange, AllReduce) or strategy.beside is not None:
        raise UsageError(
            f"--strategy {text} exchanges with single peers or servers, but stretto join needs a mean of all machines, "
            f"from which it can leave out a script that restarts or lags; {advice}"
        )
    return str(strategy)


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
