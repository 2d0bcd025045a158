"""What agents measured, chose and gained while their link was slow: read from event logs, and told in sentences."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from stretto.core.registry import parse
from stretto.monitoring.events import Decide, Prepare, Pulse, Switch, decode_event
from stretto.monitoring.snapshot import Span
from stretto.strategies.trade_offs import describe_method

type Points = Sequence[tuple[float, float]]
"""Values over the seconds since the first step."""

_NOISE: Final = 0.1
"""The times of single runs that differ by less than this share count as equal."""


class Review(NamedTuple):
    """What the agents knew when they chose: the share of waiting since the last review, and bits per second or 0."""

    at: float
    waiting: float
    rate: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """One training, as its first agent saw it.

    Attributes:
        strategy: what the script has asked for.
        loss, accuracy: on test data, at the end.
        waiting: the share of the time that it waited, at the start and the end of each interval.
    """

    strategy: str
    seconds: float
    loss: float
    accuracy: float
    steps: Points
    waiting: Points
    reviews: Sequence[Review]
    spans: Sequence[Span]


def read_timeline(log: Path, *, strategy: str, began: float, seconds: float, loss: float, accuracy: float) -> Timeline:
    """Return the training in an event log, whose first step ``began`` at these seconds since 1970."""
    events = [event for event in map(decode_event, log.read_bytes().splitlines()) if event and event.agent == 0]
    timed = [(min(max(0.0, event.wall - began), seconds), event) for event in events]
    pulses = [(at, event) for at, event in timed if isinstance(event, Pulse) and event.seconds > 0]
    changes = [(at, event.strategy) for at, event in timed if isinstance(event, Prepare | Switch)]
    decisions = [(at, event) for at, event in timed if isinstance(event, Decide)]
    intervals = zip(pairwise([0.0, *(at for at, _ in pulses)]), pulses, strict=True)
    return Timeline(
        strategy=strategy,
        seconds=seconds,
        loss=loss,
        accuracy=accuracy,
        steps=[(0.0, 0), *((at, pulse.step) for at, pulse in pulses)],
        waiting=[(at, min(1.0, pulse.waiting / pulse.seconds)) for ends, (_, pulse) in intervals for at in ends],
        reviews=[Review(at, x.waiting, 8 * (x.rate or 0)) for at, x in decisions if x.waiting is not None],
        spans=[Span(name, at, end) for (at, name), (end, _) in pairwise([*changes, (seconds, "")])],
    )


@dataclass(frozen=True, slots=True)
class Story:
    """Trainings that differ only in their strategy, on a link that slows down and recovers.

    Attributes:
        rates: the three rates of the link in bits per second, each with the second at which it begins.
        chosen, fixed: the training whose agents choose, and those with one strategy.
    """

    rates: Points
    chosen: Timeline
    fixed: Sequence[Timeline]

    @property
    def runs(self) -> list[Timeline]:
        return [self.chosen, *self.fixed]

    @property
    def slow_from(self) -> float:
        return self.rates[1][0]

    @property
    def slow_until(self) -> float:
        return self.rates[2][0]

    def slow_steps(self, run: Timeline) -> float:
        """Return about how many steps a training has made on the slow link."""
        times, steps = zip(*run.steps, strict=True)
        first, last = np.interp([self.slow_from, self.slow_until], times, steps)
        return float(last - first)

    def sentences(self) -> list[str]:
        """Return what the network did and the agents measured, what they chose, and what that gained."""
        return [self._measurements(), self._choices(), self._gains()]

    def _measurements(self) -> str:
        (_, fast), (begin, slow), (end, _) = self.rates
        network = (
            f"From second {begin:g} to {end:g}, the link had {describe_rate(slow)} instead of {describe_rate(fast)}"
        )
        reviews = [review for review in self.chosen.reviews if begin < review.at <= end]
        if not reviews:
            return f"{network}, but the agents did not review their strategy in that time."
        rates = [review.rate for review in reviews if review.rate]
        estimate = f", and a rate as low as {describe_rate(min(rates))}" if rates else ""
        waiting = max(review.waiting for review in reviews)
        return f"{network}; the agents measured that they waited up to {waiting:.0%} of the time{estimate}."

    def _choices(self) -> str:
        first, *later = self.chosen.spans
        began = f"They began with {first.strategy.partition('(')[0]} ({in_words(first.strategy)})"
        answer = next((span for span in later if self.slow_from < span.begin <= self.slow_until), None)
        reaction = "made no change on the slow link"
        if answer is not None:
            name, delay = answer.strategy.partition("(")[0], answer.begin - self.slow_from
            reaction = f"changed to {name} ({in_words(answer.strategy)}) {delay:.1f} s after the link had slowed down"
        others = len(later) - (answer is not None)
        return f"{began}, {reaction}, and made {others or 'no'} other change{'s' * (others != 1)}."

    def name(self, run: Timeline) -> str:
        if run is self.chosen:
            return "choosing"
        is_first_choice = run.strategy == self.chosen.spans[0].strategy
        return "keeping the first choice" if is_first_choice else f"keeping {run.strategy}"

    def _gains(self) -> str:
        own = self.chosen
        steps = " and ".join(f"{self.slow_steps(run):,.0f} by {self.name(run)}" for run in self.fixed)
        ends = " and ".join(f"{_relation(own.seconds, run.seconds)} by {self.name(run)}" for run in self.fixed)
        return (
            f"On the slow link they made {self.slow_steps(own):,.0f} steps, against {steps}; they ended all "
            f"{own.steps[-1][1]:,.0f} steps after {own.seconds:.0f} s, {ends}, with an accuracy of {own.accuracy:.1%} "
            f"against {' and '.join(f'{run.accuracy:.1%}' for run in self.fixed)}."
        )


def _relation(seconds: float, other: float) -> str:
    if math.isclose(seconds, other, rel_tol=_NOISE):
        return "about as soon as"
    return f"{abs(other - seconds):.0f} s {'sooner' if seconds < other else 'later'} than"


def in_words(strategy: str) -> str:
    return describe_method(parse(strategy, "strategy"))


def describe_rate(bits: float) -> str:
    """Return a rate in bits per second with its unit.

    >>> describe_rate(1.74e6), describe_rate(1e10)
    ('1.7 Mbit/s', '10 Gbit/s')
    """
    size, unit = (1e9, "Gbit/s") if bits >= 1e9 else (1e6, "Mbit/s")
    return f"{float(f'{bits / size:.2g}'):g} {unit}"
