"""The strategies that ``stretto join`` can use, and its default strategy."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Final

from stretto.autotune import parse_strategy_or_auto
from stretto.autotune.ladder import interval_for
from stretto.collectives import AllReduce
from stretto.core import Strategy, steps_between
from stretto.errors import UsageError
from stretto.strategies import diloco
from stretto.strategies.steady_outer import Steady

_FIRST_INTERVAL: Final = 16
"""Also the shortest one: see ``Steady``."""
_MIN_EXCHANGES: Final = 4
"""The steps so far must be enough for this number of intervals. So a short training does not lose all its exchanges."""
_ISOTROPIC_SECONDS: Final = 6e-8
"""What the isotropic outer step takes for each element of a matrix, on one CPU core."""
_ISOTROPIC_STEPS: Final = 8
"""It is used if it takes no longer than this number of training steps, or than a second."""


def check_strategy(text: str) -> str | None:
    """Return the usual text of a strategy; None for ``auto``, which is the default strategy.

    Raises:
        UsageError: ``stretto join`` cannot use it.
    """
    if text.strip() == "auto":
        return None
    strategy, advice = parse_strategy_or_auto(text), "leave --strategy out, or use diloco or local_sgd"
    if not isinstance(strategy, Strategy):
        raise UsageError(f"--strategy {text}: stretto join chooses only the interval by itself; {advice}")
    if strategy.signal != "pseudo_gradient":
        raise UsageError(
            f"--strategy {text} exchanges gradients in every step, but stretto join sees only the weights that "
            f"optimizers have updated; {advice}. For exact all-reduce, run a DDP script with stretto torchrun"
        )
    if not isinstance(strategy.exchange, AllReduce) or strategy.beside is not None:
        raise UsageError(
            f"--strategy {text} exchanges with single peers or servers, but stretto join needs a mean of all machines, "
            f"from which it can leave out a script that restarts or lags; {advice}"
        )
    return str(strategy)


def steps_to_next_exchange(strategy: Strategy, steps: int) -> int:
    """Return the number of steps after which the strategy next sends weights, or applies their mean."""
    schedule, delay = strategy.schedule, strategy.landing.behind
    due = (at for at in count(steps) if schedule.due(at) or (at >= delay and schedule.due(at - delay)))
    return next(due) + 1 - steps


@dataclass(frozen=True, slots=True)
class Costs:
    """What the default strategy depends on. ``exchange_seconds`` is 0 until it is measured."""

    step_seconds: float
    exchange_seconds: float
    matrix_elements: int
    cores: int

    @property
    def allow_isotropic(self) -> bool:
        """The outer step runs on the CPU. Beside a fast GPU, only a step without equalizing may be affordable."""
        return self.matrix_elements * _ISOTROPIC_SECONDS / self.cores <= max(1, _ISOTROPIC_STEPS * self.step_seconds)


def first_strategy(costs: Costs) -> str:
    """Return the default strategy for the first rounds."""
    return _diloco(_FIRST_INTERVAL, is_isotropic=costs.allow_isotropic)


def next_strategy(present: Strategy, costs: Costs, steps: int) -> str:
    """Return the default strategy after this number of steps. Its interval follows that of ``auto``.

    >>> present = diloco(16, outer="steady", codec="int4")
    >>> next_strategy(present, Costs(1.0, 0.01, 10**6, 8), steps=1000)
    'diloco(16, outer=steady, codec=int4)'
    >>> next_strategy(present, Costs(1.0, 1e6, 10**6, 8), steps=1000)
    'diloco(128, outer=steady, codec=int4)'
    >>> next_strategy(present, Costs(0.3, 30.0, 10**9, 8), steps=1000)
    'diloco(16, outer=steady(false), codec=int4)'
    """
    interval, is_isotropic = round(steps_between(present.schedule)), present.outer == Steady()
    if is_isotropic and not costs.allow_isotropic:
        return _diloco(interval, is_isotropic=False)
    longest = max(interval, 1 << (max(1, steps // _MIN_EXCHANGES).bit_length() - 1))
    chosen = min(longest, interval_for(costs.step_seconds, costs.exchange_seconds, interval))
    return _diloco(max(_FIRST_INTERVAL, chosen), is_isotropic=is_isotropic)


def _diloco(interval: int, *, is_isotropic: bool) -> str:
    return str(diloco(interval, outer=Steady(equalizes=is_isotropic), codec="int4"))
