"""Simulates whole trainings with ``strategy="auto"`` in milliseconds, for the tests of the tuner.

A :class:`Training` has

* phases, each with its own network and computing times,
* a loss that follows a power law,
* for each strategy, the true error of its speed forecast, the true number of extra samples it needs, and the true lag
  that its exchange interval leads to. The tuner does not know them.

It ends when as much progress is made as ``allreduce`` makes with ``target`` samples. No model is trained: the speeds
come from the forecasts of :mod:`stretto.autotune.forecast`. The tuner is the real one.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from stretto.autotune import Auto, Decision
from stretto.autotune.candidates import min_steps
from stretto.autotune.forecast import Situation, forecast
from stretto.autotune.forecast_reviews import MIN_SECONDS_PER_REVIEW_SECOND
from stretto.autotune.progress_model import extra_samples, lag_after, local_steps, prior_of
from stretto.autotune.review_cost import review_seconds
from stretto.autotune.tuner import Tuner
from stretto.core import ParameterInfo, Strategy
from stretto.core.registry import parse
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics, LinkMetrics, LossTrend
from stretto.transport.simulated import SimNetwork

_NOISE: Final = 0.2
"""Standard deviation of the logarithm of a batch's loss."""
_UNEXPECTED: Final = 1.5
"""Agents ask for a review when steps take this many times longer or shorter than expected."""
_LOSS_SAMPLES: Final = 16
"""Number of points of the loss curve between two reviews."""


@dataclass(frozen=True)
class Phase:
    """A part of a training with constant conditions."""

    seconds: float
    situation: Situation


@dataclass(frozen=True, slots=True)
class Progress:
    """What a training has learned, in samples of ``allreduce``.

    Attributes:
        gained: without the lag.
        lag: what is lost because agents exchange seldom; see :func:`stretto.autotune.progress_model.lag_after`.
    """

    gained: float = 0.0
    lag: float = 0.0

    @property
    def total(self) -> float:
        return self.gained - self.lag


@dataclass(frozen=True)
class Training:
    """A simulated training.

    Attributes:
        target: progress at which it ends, in samples of ``allreduce``.
        forecast_error: error that all speed forecasts share, as a logarithm.
        decay: the power by which the loss falls.
        recovery: part of the lag that is made up for after a change to a shorter interval.
        seed: determines the true values of each strategy.
    """

    phases: tuple[Phase, ...]
    target: float
    forecast_error: float
    decay: float
    recovery: float
    seed: int

    def phase_at(self, seconds: float) -> tuple[Phase, float]:
        """Returns the phase at a time, and how long it still lasts. The last phase does not end."""
        for phase in self.phases[:-1]:
            if seconds < phase.seconds:
                return phase, phase.seconds - seconds
            seconds -= phase.seconds
        return self.phases[-1], math.inf

    def speed(self, strategy: str, phase: Phase) -> float:
        """Returns the true number of samples per second."""
        error = self.forecast_error + _draw(self.seed, f"speed {strategy}", 0.0, 0.2)
        return forecast_speed(strategy, phase.situation) * math.exp(error)

    def extra_samples(self, strategy: str) -> float:
        """Returns the true number of extra samples that a strategy needs, as a logarithm."""
        terms = extra_samples(strategy).items()
        return sum(weight * _draw(self.seed, name, *prior_of(name)) for name, weight in terms)

    def train(self, before: Progress, strategy: str, phase: Phase, seconds: float) -> Progress:
        """Returns the progress after some seconds with one strategy on one network."""
        per_sample, speed = math.exp(-self.extra_samples(strategy)), self.speed(strategy, phase)
        gained, interval = before.gained + seconds * speed * per_sample, max(1, local_steps(strategy))
        step = phase.situation.agents * phase.situation.batch
        final = lag_after(interval, math.inf) * min(1.5, math.exp(_draw(self.seed, "lag", 0.0, 0.3)))  # so it advances
        reached = lag_after(interval, seconds * speed / step) / lag_after(interval, math.inf)
        change = (final * step * per_sample - before.lag) * reached
        return Progress(gained, before.lag + change * (1.0 if change > 0 else self.recovery))

    def seconds_to_target(self, before: Progress, strategy: str, phase: Phase, most: float) -> float | None:
        """Returns after how many seconds the target is reached, or None if that takes longer than ``most``."""
        least, end = 0.0, most
        if math.isinf(most):
            end = 1.0
            while self.train(before, strategy, phase, end).total < self.target:
                end *= 2
        elif self.train(before, strategy, phase, most).total < self.target:
            return None
        while end - least > 1e-6 * end:
            middle = (least + end) / 2
            if self.train(before, strategy, phase, middle).total < self.target:
                least = middle
            else:
                end = middle
        return end


@lru_cache(maxsize=1 << 16)
def forecast_speed(strategy: str, situation: Situation) -> float:
    """Returns the forecast number of samples per second."""
    return forecast(strategy, situation).samples


def simulate(
    training: Training, auto: Auto, on_decision: Callable[[Decision, float], None] = lambda decision, seconds: None
) -> float:
    """Returns the seconds until the target with automatic choice. ``on_decision`` gets each decision and its time."""
    tuner, draw = Tuner(auto), random.Random(training.seed)
    phase, _ = training.phase_at(0.0)
    strategy = tuner.choose_first(lambda one: forecast_speed(one, phase.situation))
    seconds, samples, progress = 0.0, 0.0, Progress()
    pause, expected_step, review = 1.0, 0.0, _review_seconds(strategy, phase.situation)
    while True:
        phase, _ = training.phase_at(seconds)
        interval = _time_to_review(training, strategy, seconds, pause, expected_step, review)
        trend, elapsed, part = LossTrend(), 0.0, interval / _LOSS_SAMPLES
        agents = phase.situation.agents
        for _ in range(_LOSS_SAMPLES):  # the phase may end within the interval
            phase, _ = training.phase_at(seconds + elapsed)
            speed = training.speed(strategy, phase)
            last = training.seconds_to_target(progress, strategy, phase, part)
            if last is not None:
                return seconds + elapsed + last
            progress = training.train(progress, strategy, phase, part)
            samples, elapsed = samples + part * speed, elapsed + part
            batches = max(1.0, part * speed / phase.situation.batch)
            loss = -training.decay * math.log(progress.total) + draw.gauss(0, _NOISE / math.sqrt(batches))
            trend = trend.add_point(samples / 1000, loss)
        seconds += interval
        steps = interval * training.speed(strategy, phase) / agents / phase.situation.batch
        computing = sum(phase.situation.compute) / agents * steps
        row = AgentMetrics(
            steps=steps,
            samples=steps * phase.situation.batch,
            seconds=interval,
            computing=min(computing, interval),
            waiting=max(0.0, interval - computing),
            loss=trend,
            links=(LinkMetrics(phase.situation.network.delay, phase.situation.network.rate),) * agents,
        )
        step = round(samples / agents / phase.situation.batch)
        metrics = ClusterMetrics(step, round(samples), strategy, (row,) * agents)
        decision = tuner.decide(metrics, lambda one, now=phase: forecast_speed(one, now.situation))  # type: ignore[misc]
        on_decision(decision, seconds)
        review = _review_seconds(strategy, phase.situation)
        seconds += review + _switch_time(strategy, decision.strategy, phase)
        strategy, pause, expected_step = decision.strategy, decision.pause, decision.step_seconds


def _time_to_review(
    training: Training, strategy: str, seconds: float, pause: float, expected_step: float, review: float
) -> float:
    """Returns the time to the next review: after ``pause``, or sooner if the time of a step changes unexpectedly.

    Args:
        review: how long a review takes.
    """
    phase, remaining = training.phase_at(seconds)
    step = phase.situation.agents * phase.situation.batch / training.speed(strategy, phase)
    least, pause = min_steps(strategy), max(pause, MIN_SECONDS_PER_REVIEW_SECOND * review)
    if expected_step and not 1 / _UNEXPECTED < step / expected_step < _UNEXPECTED:
        return max(least * step, MIN_SECONDS_PER_REVIEW_SECOND * review)
    if remaining < pause:
        following, _ = training.phase_at(seconds + remaining + 1e-6)
        next_step = following.situation.agents * following.situation.batch / training.speed(strategy, following)
        if not 1 / _UNEXPECTED < next_step / step < _UNEXPECTED:
            return max(least * step, remaining + least * next_step, MIN_SECONDS_PER_REVIEW_SECOND * review)
    return max(pause, least * step)


@lru_cache(maxsize=1 << 16)
def _review_seconds(strategy: str, situation: Situation) -> float:
    return review_seconds(strategy, situation)


def _switch_time(before: str, after: str, phase: Phase) -> float:
    """Returns the seconds that a change of strategy takes.

    After local training, strategies that exchange gradients need equal optimizer states. They are averaged, which takes
    about as long as two steps with an all-reduce.
    """
    signals = [parsed.signal for parsed in map(_parse, (before, after))]
    if signals != ["pseudo_gradient", "gradient"]:
        return 0.0
    return 2 * phase.situation.agents * phase.situation.batch / forecast_speed("allreduce", phase.situation)


def _parse(strategy: str) -> Strategy:
    parsed: Strategy = parse(strategy, "strategy")
    return parsed


def random_trainings(seed: int) -> Iterator[Training]:
    """Yields trainings without end.

    Their networks have 2 Mbit/s to 2 Gbit/s and delays of 0.1 to 100 ms, and some change during the training. The
    models differ, and some agents are slow. They compute for 10 to 1,000 seconds.
    """
    draw = random.Random(seed)
    while True:
        agents = draw.choice((2, 4, 4, 8))
        layers = draw.choice((4, 8))
        numel = 10 ** draw.uniform(4.5, 6.5)
        compute = 10 ** draw.uniform(-2.3, -0.7)
        parameters = tuple(ParameterInfo(f"layer{i}", (int(numel / layers),)) for i in range(layers))
        base = Situation(parameters=parameters, compute=(compute,) * agents, batch=16)
        phases = []
        for _ in range(draw.choice((1, 1, 2, 3, 4))):
            network = SimNetwork(delay=10 ** draw.uniform(-4, -1), rate=10 ** draw.uniform(5.4, 8.4))
            slowdown = draw.choice((1, 1, 1, 2, 4))
            times = (compute,) * (agents - 1) + (compute * slowdown,)
            phases.append(Phase(draw.uniform(20, 120), replace(base, network=network, compute=times)))
        yield Training(
            phases=tuple(phases),
            target=16 * agents / compute * 10 ** draw.uniform(1, 3),
            forecast_error=draw.gauss(0, 0.2),
            decay=draw.uniform(0.1, 0.5),
            recovery=draw.random(),
            seed=draw.randrange(1 << 30),
        )


@lru_cache(maxsize=1 << 16)
def _draw(seed: int, name: str, mean: float, deviation: float) -> float:
    """Returns a random number that always is the same for this seed and name."""
    return random.Random(f"{seed} {name}").gauss(mean, deviation)
