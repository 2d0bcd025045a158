"""Schedules: at which steps all agents exchange, and what (all parameters, a fragment, or only the record of
samples).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from itertools import count
from typing import Any, ClassVar, Final

from stretto.core import ParameterInfo, Schedule, Strategy
from stretto.core.per_layer import check_layers, parse_per_layer, value_for
from stretto.core.registry import register
from stretto.errors import UsageError

_MAX_PERIOD: Final = 1024  # (steps; longer than the period of any strategy, and than the start of its regular part)


@register("every", kind="schedule")
@dataclass(frozen=True)
class Every:
    """Exchange after every ``steps``-th step. Steps are numbered from 0.

    >>> [step for step in range(6) if Every(3).due(step)]
    [2, 5]
    """

    steps: int = 1
    kind: ClassVar[str] = "schedule"
    fragments: ClassVar[int] = 1

    def __post_init__(self) -> None:
        if not _is_integer_from(self.steps, 1):
            raise UsageError(f"every({self.steps}): steps must be a whole number from 1 on, like 16")

    def due(self, step: int) -> bool:
        return (step + 1) % self.steps == 0

    def fragment_at(self, step: int) -> int:
        return 0


@register("after", kind="schedule")
@dataclass(frozen=True)
class After:
    """Exchange after every step before step ``start``, and from then on after every ``steps``-th.

    >>> [step for step in range(9) if After(3, 2).due(step)]
    [0, 1, 2, 4, 6, 8]
    """

    start: int = 0
    steps: int = 1
    kind: ClassVar[str] = "schedule"
    fragments: ClassVar[int] = 1

    def __post_init__(self) -> None:
        if not _is_integer_from(self.start, 0) or not _is_integer_from(self.steps, 1):
            raise UsageError(
                f"after({self.start}, {self.steps}): start must be from 0 on, steps from 1 on: after(100, 16)"
            )

    def due(self, step: int) -> bool:
        return step < self.start or (step + 1 - self.start) % self.steps == 0

    def fragment_at(self, step: int) -> int:
        return 0


@register("staggered", kind="schedule")
@dataclass(frozen=True)
class Staggered:
    """Exchange each of ``fragments`` every ``steps`` steps, one after another, as evenly spaced as possible.

    >>> schedule = Staggered(6, 3)
    >>> [(step, schedule.fragment_at(step)) for step in range(8) if schedule.due(step)]
    [(1, 0), (3, 1), (5, 2), (7, 0)]
    """

    steps: int = 64
    fragments: int = 4
    kind: ClassVar[str] = "schedule"

    def __post_init__(self) -> None:
        written = f"staggered({self.steps}, {self.fragments})"
        if not _is_integer_from(self.steps, 1):
            raise UsageError(f"{written}: every={self.steps} must be a whole number of steps from 1 on, like 64")
        if not _is_integer_from(self.fragments, 1) or self.fragments > self.steps:
            raise UsageError(
                f"{written}: fragments={self.fragments} must be a whole number from 1 to {self.steps}, because at "
                f"most one is exchanged per step: use fragments={min(4, self.steps)}"
            )

    def due(self, step: int) -> bool:
        return self._exchanges_after(step + 1) > self._exchanges_after(step)

    def fragment_at(self, step: int) -> int:
        return (self._exchanges_after(step + 1) - 1) % self.fragments

    def _exchanges_after(self, steps: int) -> int:
        """Return how many exchanges have been due in the first ``steps`` steps."""
        cycles, rest = divmod(steps, self.steps)
        return cycles * self.fragments + (self.fragments * (rest + 1) - 1) // self.steps


@register("settled", kind="schedule")
@dataclass(frozen=True)
class SamplesOnly:
    """After every ``steps``-th step, agree on which samples are trained, without exchanging parameters."""

    steps: int = 16
    kind: ClassVar[str] = "schedule"
    fragments: ClassVar[int] = 0

    def __post_init__(self) -> None:
        if not _is_integer_from(self.steps, 1):
            raise UsageError(f"settled({self.steps}): settle={self.steps} must be a whole number from 1 on, like 16")

    def due(self, step: int) -> bool:
        return (step + 1) % self.steps == 0

    def fragment_at(self, step: int) -> int:
        return 0


@register("per_layer", kind="schedule")
@dataclass(frozen=True)
class PerLayer:
    """Exchange at every step, but parameters that match a key of ``steps`` only at every n-th step.

    Keys are the same as in the codec ``per_layer`` (:mod:`stretto.core.per_layer`).

    >>> schedule = PerLayer({"head.*": 4, "embeddings": 2})
    >>> head, body = ParameterInfo("head.bias", (3,), "bias"), ParameterInfo("body.bias", (3,))
    >>> str(schedule), schedule.every(head), schedule.every(body)
    ("per_layer({'head.*': 4, embeddings: 2})", 4, 1)

    Raises:
        UsageError: a key is not a string, or a value is not a number of steps.
    """

    steps: Any = ()
    kind: ClassVar[str] = "schedule"
    fragments: ClassVar[int] = 1

    def __post_init__(self) -> None:
        object.__setattr__(self, "steps", parse_per_layer(self.steps, _steps, "{'head.*': 4}"))

    def due(self, step: int) -> bool:
        return True

    def fragment_at(self, step: int) -> int:
        return 0

    def every(self, piece: ParameterInfo) -> int:
        """Return the number of steps from one exchange of this parameter to the next."""
        interval: int = value_for(self.steps, piece, 1)
        return interval

    def check(self, parameters: Iterable[ParameterInfo]) -> None:
        """Raise UsageError if a pattern matches none of the model's parameters; see
        :func:`stretto.core.check_layers`.
        """
        check_layers(self.steps, parameters)


def steps_until_first_exchange(schedule: Schedule) -> int:
    """Return the number of steps up to the first exchange.

    >>> steps_until_first_exchange(Every(3))
    3
    """
    return next(steps for steps in count(1) if schedule.due(steps - 1))


def repeating_period(strategy: Strategy) -> tuple[int, int]:
    """Return the step from which the exchanges of a strategy repeat regularly, and the period in steps.

    Exchanges of only the record of trained samples are ignored, because they are very small.

    >>> from stretto.strategies import gossip_sgd, hierarchical_local_sgd, post_local_sgd
    >>> repeating_period(post_local_sgd(100, 16)), repeating_period(hierarchical_local_sgd(3, 16))
    ((99, 16), (0, 48))
    >>> repeating_period(gossip_sgd(every=4, settle=16))
    (0, 4)
    """
    schedules = [strategy.schedule] if strategy.schedule.fragments else []
    if strategy.beside is not None:
        schedules.append(strategy.beside.schedule)
    periods = [_period(schedule) for schedule in schedules]
    return max(begin for begin, _ in periods), math.lcm(*(period for _, period in periods))


@lru_cache(maxsize=256)
def _period(schedule: Schedule) -> tuple[int, int]:
    due = [schedule.fragment_at(step) if schedule.due(step) else None for step in range(3 * _MAX_PERIOD)]
    period = next(
        n
        for n in range(1, _MAX_PERIOD)
        if due[_MAX_PERIOD : 2 * _MAX_PERIOD] == due[_MAX_PERIOD + n : 2 * _MAX_PERIOD + n]
    )
    irregular = [step for step in range(_MAX_PERIOD) if due[step] != due[step + period]]
    return (irregular[-1] + 1 if irregular else 0), period


def _is_integer_from(number: object, least: int) -> bool:
    return isinstance(number, int) and not isinstance(number, bool) and number >= least


def _steps(number: Any) -> int:
    if not _is_integer_from(number, 1):
        raise UsageError(f"per_layer: {number} is not a number of steps: write for example {{'head.*': 4}}")
    return int(number)
