"""The strategies that may be chosen, with their expected speed and progress, and the interface of policies."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Final, Protocol

from stretto.autotune.progress_model import Gaussian
from stretto.core import Strategy
from stretto.core.registry import parse
from stretto.core.strategy import steps_between
from stretto.errors import UsageError

MIN_GAIN = 0.1
"""A change of strategy must be expected to bring this much more progress (as a logarithm)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A strategy that may be chosen, and what is expected of it now.

    Attributes:
        speed: logarithm of the samples that all agents train per second.
        extra_samples: logarithm of how many samples it needs for the progress of one sample with ``allreduce``.
        seconds_tried: how long the agents have trained with it.
        configured: whether the user named it; false for variants of named strategies.
    """

    strategy: str
    speed: Gaussian
    extra_samples: Gaussian
    seconds_tried: float = 0.0
    configured: bool = True

    @property
    def progress(self) -> Gaussian:
        """Logarithm of the progress per second, in samples of ``allreduce``."""
        return Gaussian(
            self.speed.mean - self.extra_samples.mean, math.hypot(self.speed.deviation, self.extra_samples.deviation)
        )


def min_steps(strategy: str) -> int:
    """Returns after how many steps the speed of a strategy is known: two exchange intervals, but at least 4 steps."""
    parsed: Strategy = parse(strategy, "strategy")
    return max(4, 2 * steps_between(parsed.schedule) if parsed.schedule.fragments else 0)


def best_index(candidates: tuple[Candidate, ...]) -> int:
    """Returns the index of the candidate with the most expected progress; the first one if several have as much."""
    return max(range(len(candidates)), key=lambda i: candidates[i].progress.mean)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPhase:
    """What a policy decides from. It is equal on all agents.

    Attributes:
        current: index of the candidate that trains now.
        waiting: part of the time that agents wait for each other.
        elapsed: seconds since training began.
        random: a random number from 0 to 1 for each candidate, which follows from the seed. These are the quantiles of
            one joint draw of the progress, so similar strategies have similar numbers.
    """

    candidates: tuple[Candidate, ...]
    current: int
    waiting: float
    elapsed: float
    random: tuple[float, ...]


class Policy(Protocol):
    """Chooses a strategy. A policy has no state: what was learned is in the candidates."""

    kind: str

    def choose(self, phase: TrainingPhase) -> int:
        """Returns the index of a candidate."""
        ...


_WITH_INTERVAL: Final = re.compile(r"(\w+)\((\d+)(.*)\)")
"""Strategies that have an exchange interval, or a staleness bound, take it as their first argument."""
_LONGEST_INTERVAL: Final = 256


def neighbours_of(strategy: str) -> tuple[str, ...]:
    """Returns the strategy with half and with twice the exchange interval or staleness bound; none if it has neither.

    >>> import stretto.strategies
    >>> neighbours_of("diloco(16, codec=int4)"), neighbours_of("ssp(1)"), neighbours_of("allreduce(codec=int8)")
    (('diloco(8, codec=int4)', 'diloco(32, codec=int4)'), ('ssp(2)',), ())
    """
    match = _WITH_INTERVAL.fullmatch(strategy)
    if match is None:
        return ()
    name, interval, rest = match[1], int(match[2]), match[3]
    neighbours = []
    for other in (interval // 2, 2 * interval):
        if 0 < other <= _LONGEST_INTERVAL:
            try:
                neighbours.append(str(parse(f"{name}({other}{rest})", "strategy")))
            except UsageError:
                continue  # the strategy's other arguments do not allow this interval
    return tuple(neighbours)
