"""The learning rates of the run: the leader's, times a factor.

N machines make 1/N of the steps, so each step must go further. Shared steps keep their rates, except in short
intervals of local steps.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from stretto.hooks.messages.rounds import Rates
from stretto.hooks.settings import Options
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Participant

_RAMP_STEPS: Final = 32
_EXPONENT: Final = 3 / 8
"""It has had the best worst case on four and eight machines. 1/2 harms tuned rates more, and 1/4 low ones."""
_MAX_MACHINES: Final = 8
"""More machines were not measured, and get the factor of this number."""
_USUAL_COSINE: Final = 0.3
"""Between the updates of two machines, until it is measured."""
_TOLERANCE: Final = 0.05
"""A schedule gives slightly different rates to machines whose epochs differ by a step."""


def _pairs(one: Rates, other: Rates) -> list[tuple[float, float]]:
    both = (pair for name in one if name in other for pair in zip(one[name], other[name], strict=False))
    return [(a, b) for a, b in both if a is not None and b is not None]


def differ(one: Rates, other: Rates) -> tuple[float, float] | None:
    """Return the first two learning rates that differ."""
    return next((pair for pair in _pairs(one, other) if not math.isclose(*pair, rel_tol=_TOLERANCE)), None)


def used_by(state: RunState, one: Participant) -> Rates:
    """Return the learning rates with which a script has trained since the last round."""
    follows = state.of(one.machine).follows_rates and not state.has_old_rates
    return one.report.rates | state.rates if follows else one.report.rates


def discount(used: Rates, present: Rates) -> float:
    """Return the weight of an update. It counts less if it was trained with higher rates than the present ones."""
    return min([1.0, *(now / before for before, now in _pairs(used, present) if before)])


def has_default_factor(options: Options, *, is_divided: bool) -> bool:
    return options.lr_factor is None and options.strategy is None and options.last_step is None and is_divided


def default_factor(state: RunState, shares: Collection[int], max_shortening: int = 0) -> float:
    """Return the factor for the next steps. ``shares``: those of the machines that contribute."""
    ramp = min(1.0, (state.steps + state.cadence.stride / 2) / _RAMP_STEPS)
    return full_factor(shares, max_shortening, ramp)


def shortening_of(factor: float) -> int:
    """Return how many times fewer steps the scripts make if :func:`default_factor` is ``factor``.

    It is rounded, since a compiled optimizer is compiled again for each new momentum.
    """
    return round(math.pow(factor, 1 / _EXPONENT))


def factor_for_mean(machines: int, cosine: float) -> float:
    """Return the factor that makes the mean of local updates as long as each of them.

    Adam's steps are about as long for a part of a batch as for the whole. But the parts disagree, and cancel out.

    >>> [round(factor_for_mean(4, cosine), 2) for cosine in (-0.1, 0.2, 1.0)]
    [2.0, 1.58, 1.0]
    """
    count = min(max(1, machines), _MAX_MACHINES)
    return math.sqrt(count / (1 + (count - 1) * max(0.0, cosine or _USUAL_COSINE)))


def full_factor(shares: Collection[int], max_shortening: int = 0, ramp: float = 1.0) -> float:
    """Return the factor after the first steps.

    >>> [round(full_factor([1] * machines), 2) for machines in (2, 4, 8, 16)]
    [1.3, 1.68, 2.18, 2.18]
    """
    machines = sum(shares) / max(shares) if shares else 1.0
    return math.pow(min(machines, max_shortening or machines, _MAX_MACHINES), ramp * _EXPONENT)
