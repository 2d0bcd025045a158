"""Decides for the policies that estimate what each strategy learns, such as the bandit, and replays decisions.

All agents have the same measurements and run the same deterministic code, so they make the same decision without asking
each other. This module has no clock and no network.

At each *review* the tuner

1. compares the measured speed of the current strategy with its forecast, and corrects future forecasts,
2. estimates from the loss how much progress a sample makes with the current strategy,
3. computes the expected progress per second of each strategy, and asks the policy for a choice,
4. limits the choice to the budget for trials, and says how long the decision holds.

How progress is estimated: let E be the number of samples that ``allreduce`` would have needed for the progress so far.
If the loss follows a power law, its logarithm falls by b / E with each further sample of ``allreduce``, and by
b / E · exp(-x) with a sample of a strategy that needs exp(x) times as many samples. So the slopes of the loss under
several strategies determine x of each strategy and b, which all share. The bandit also measures x directly
(:mod:`stretto.autotune.comparisons`).
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import astuple
from functools import partial
from statistics import NormalDist
from typing import Any, Final

from stretto.autotune.auto import Auto
from stretto.autotune.belief_tests import BeliefTests
from stretto.autotune.budget import is_trial, regret
from stretto.autotune.candidates import MIN_GAIN, Candidate, TrainingPhase, best_index, min_steps, neighbours_of
from stretto.autotune.comparisons import Comparison
from stretto.autotune.decision import Decision
from stretto.autotune.ladder import Ladder
from stretto.autotune.policies import FIRST_ARM, Bandit, Greedy
from stretto.autotune.progress_model import (
    Gaussian,
    GaussianEstimate,
    Terms,
    extra_samples,
    extra_samples_of_interval,
    prior_of,
    scaled,
)
from stretto.autotune.ring_order import with_ring_order
from stretto.errors import UsageError
from stretto.monitoring.metrics import ClusterMetrics, LossTrend

type ForecastSpeed = Callable[[str], float | None]
"""Returns the samples per second of all agents with a strategy, or None if the strategy cannot be used here."""

_FORECAST_ERROR: Final = Gaussian(0.0, 0.2)
"""Prior of the error of forecasts, as a logarithm: one part that all share, and one of each strategy."""
_MEASUREMENT_ERROR: Final = 0.05
"""Least standard deviation of a measured speed, as a logarithm."""
_FORGETTING: Final = 0.02
"""What is known of the forecasts' errors is widened by this share at each review."""
_DECAY: Final = "curve"
"""Name of the term b, the power by which the loss falls. It is stored in checkpoints."""
_DECAY_PRIOR: Final = Gaussian(-1.2, 1.0)
"""Prior of the logarithm of b."""
_DECAY_DRIFT: Final = 0.1
"""What is known of b is widened by this share after each slope. Real curves flatten sooner than a power law, and the
strategy that comes last must not get the blame."""
_CHANGED: Final = 1.5
"""Conditions have changed if the forecast of a strategy has changed by this factor from one review to the next."""
_MAX_SLOPE_ERROR: Final = 0.3
"""The slope of the loss is used when its standard deviation is below this part of it."""
_LOSS_ROSE: Final = 4.0
"""The loss has risen when it is this many standard deviations above its former level."""
_MIN_STEPS: Final = 1000
"""Strategies are chosen for as many more steps as were made, because the training will probably last as long again; but
at least for this number of steps."""
_MIN_PAUSE, _MAX_PAUSE = 2.0, 60.0
"""Seconds between two reviews: after a change, and at most, if nothing changes."""


class Tuner:
    """Holds what was learned about the strategies, and decides. It is in the same state on all agents.

    The ladder needs none of these estimates, and has a tuner of its own. In its place this one uses ``greedy``.
    """

    def __init__(self, auto: Auto) -> None:
        self._auto = auto
        self._policy = Greedy() if isinstance(auto.policy, Ladder) else auto.policy
        self._forecast_errors = GaussianEstimate(lambda name: _FORECAST_ERROR)
        self._progress_terms = GaussianEstimate(lambda name: _DECAY_PRIOR if name == _DECAY else prior_of(name))
        self.reviews = 0
        self._progress = self._spent = self._elapsed = 0.0
        self._pause = _MIN_PAUSE
        self._seconds_tried: dict[str, float] = {}
        self._trend = self._last_loss = LossTrend()
        self._loss_rose = self._on_trial = False
        self._last_forecast = 0.0
        self._tests = BeliefTests(auto.budget)

    def choose_first(self, forecast: ForecastSpeed) -> str:
        """Returns the strategy to begin with. Uncertain forecasts count less.

        Raises:
            UsageError: none of the strategies can be used here.
        """
        if self._auto.recorded:
            return self._auto.recorded[0].strategy
        candidates = self._candidates(self._auto.strategies, forecast, _MIN_STEPS)
        if not candidates:
            raise UsageError(f"{self._auto}: none of these can be used here: {', '.join(self._auto.strategies)}")
        if isinstance(self._policy, Bandit) and any(one.strategy == FIRST_ARM for one in candidates):
            return FIRST_ARM
        return max(candidates, key=lambda one: one.progress.mean - one.progress.deviation).strategy

    def candidates(self, metrics: ClusterMetrics) -> tuple[str, ...]:
        """Returns the strategies that may be chosen now.

        These are the configured ones, the current one with longer and shorter exchange intervals, and strategies with
        a better order of the agents in a ring.
        """
        configured, current = self._auto.strategies, metrics.strategy
        variants = (*neighbours_of(current), *with_ring_order(configured, metrics)) if not self._auto.recorded else ()
        compared = (self._tests.running.arm,) if self._tests.running else ()
        return tuple(dict.fromkeys((*(() if current in configured else (current,)), *configured, *variants, *compared)))

    def decide(self, metrics: ClusterMetrics, forecast: ForecastSpeed, expected: float | None = None) -> Decision:
        """Learns from the metrics since the last review, and chooses a strategy.

        Args:
            forecast: speed of each strategy from now on.
            expected: forecast of the speed since the last review; by default that of the current strategy from now on.
        """
        self._learn(metrics, expected or forecast(metrics.strategy))
        estimate = partial(
            self._candidates,
            self.candidates(metrics),
            lambda strategy: forecast(strategy) or (metrics.speed if strategy == metrics.strategy else None),
            max(_MIN_STEPS, metrics.step),
        )
        candidates = estimate()
        current = next(i for i, one in enumerate(candidates) if one.strategy == metrics.strategy)
        if self._on_trial:
            self._spent += metrics.seconds * regret(candidates, current)
        if ended := self._test_belief(metrics, candidates):
            candidates = estimate()
        phase = TrainingPhase(
            candidates=candidates,
            current=current,
            waiting=metrics.waiting_share,
            elapsed=self._elapsed,
            random=self._draw_quantiles(candidates),
        )
        chosen = best_index(candidates) if ended else self._choose(phase, metrics.samples_per_step)
        # Leaving a rising loss is no trial, and a comparison counts its own cost.
        self._on_trial = is_trial(candidates, chosen) and not (self._loss_rose or self._tests.running)
        self._pause = min(2 * self._pause, _MAX_PAUSE) if chosen == current else _MIN_PAUSE
        if chosen != current:
            self._trend = LossTrend()  # each strategy has its own slope
        self._last_forecast = forecast(candidates[chosen].strategy) or 0.0
        pause = min(self._pause, self._tests.pause)
        if self._on_trial:
            pause = min(pause, self._auto.budget.remaining(self._spent, self._elapsed))
        gain = math.exp(candidates[chosen].progress.mean - candidates[current].progress.mean)
        return Decision(
            step=metrics.step,
            review=self.reviews,
            called=metrics.review_batch,
            before=metrics.strategy,
            strategy=candidates[chosen].strategy,
            shares=self._shares(metrics),
            why=self._reason(metrics, candidates, current, chosen) + _describe(ended),
            pause=pause,
            step_seconds=_seconds(candidates[chosen], metrics.samples_per_step),
            gain=gain,
            spent=self._spent,
            elapsed=self._elapsed,
        )

    def state(self) -> Any:
        """Returns everything that was learned, as plain values for a checkpoint; their order must not change."""
        plain = [
            self.reviews,
            self._progress,
            self._spent,
            self._elapsed,
            self._pause,
            self._on_trial,
            dict(self._seconds_tried),
        ]
        return [
            plain,
            self._forecast_errors.state(),
            self._progress_terms.state(),
            astuple(self._trend),
            astuple(self._last_loss),
            self._last_forecast,
            self._tests.state(),
        ]

    def load(self, state: Any) -> None:
        if isinstance(state, dict):  # (the run used the ladder, which has learned none of this)
            return
        plain, forecast_errors, progress_terms, trend, last_loss, *newer = state
        self._last_forecast = newer[0] if newer else 0.0
        if newer[1:] and self._compares:
            self._tests.load(newer[1])
        self.reviews, self._progress, self._spent, self._elapsed, self._pause, self._on_trial, tried = plain
        self._seconds_tried = dict(tried)
        self._forecast_errors.load(forecast_errors)
        self._progress_terms.load(progress_terms)
        self._trend, self._last_loss = LossTrend(*trend), LossTrend(*last_loss)

    @property
    def _compares(self) -> bool:
        return isinstance(self._policy, Bandit) and not self._auto.recorded

    def _test_belief(self, metrics: ClusterMetrics, candidates: tuple[Candidate, ...]) -> Comparison | None:
        """Returns the comparison that ends at this review, if any, and adopts its result."""
        left = self._auto.grace + self._auto.share * self._elapsed - self._spent
        ended = self._tests.review(metrics, candidates, left) if self._compares else None
        if ended:
            self._spent += self._tests.cost
            extras = {one.strategy: one.extra_samples.mean for one in candidates}
            arm, rival = extra_samples(ended.arm), extra_samples(ended.rival)
            difference = {name: arm.get(name, 0.0) - rival.get(name, 0.0) for name in (*arm, *rival)}
            self._progress_terms.shift(difference, ended.worth - (extras[ended.arm] - extras[ended.rival]))
        return ended

    def _choose(self, phase: TrainingPhase, samples: float) -> int:
        """Returns the index of the chosen candidate. ``samples``: of all agents in a step."""
        candidates, recorded = phase.candidates, self._auto.recorded
        if recorded:
            strategies = [one.strategy for one in candidates]
            done = self.reviews >= len(recorded)
            return phase.current if done else strategies.index(recorded[self.reviews].strategy)
        if self._tests.running:
            return [one.strategy for one in candidates].index(self._tests.running.rival)
        if self._loss_rose:
            return _safer_index(candidates, phase.current)
        chosen = self._policy.choose(phase)
        needed = min_steps(candidates[chosen].strategy) * _seconds(candidates[chosen], samples)
        return self._auto.budget.limit(candidates, chosen, self._spent, self._elapsed, needed)

    def _shares(self, metrics: ClusterMetrics) -> tuple[int, ...]:
        if self._auto.recorded:
            return self._auto.recorded[self.reviews].shares if self.reviews < len(self._auto.recorded) else ()
        return metrics.shares if self._auto.balance else ()

    def _candidates(self, strategies: tuple[str, ...], forecast: ForecastSpeed, steps: int) -> tuple[Candidate, ...]:
        """Returns the strategies that can be used here, with what is expected of them in ``steps`` steps."""
        found = []
        for strategy in strategies:
            speed = forecast(strategy)
            if speed is not None:
                error = self._forecast_errors.predict(_speed_terms(strategy))
                extra, deviation = self._progress_terms.predict(extra_samples(strategy))
                found.append(
                    Candidate(
                        strategy=strategy,
                        speed=Gaussian(math.log(speed) + error.mean, error.deviation),
                        extra_samples=Gaussian(extra + extra_samples_of_interval(strategy, steps), deviation),
                        seconds_tried=self._seconds_tried.get(strategy, 0.0),
                        configured=strategy in self._auto.strategies,
                    )
                )
        return tuple(found)

    def _draw_quantiles(self, candidates: tuple[Candidate, ...]) -> tuple[float, ...]:
        """Draws the progress of all candidates from the joint posterior, and returns the quantile of each.

        With independent draws, one of many similar strategies would nearly always beat the current one. The time of
        computing is measured, so the drawn error of a forecast counts only for the share of the time that is waited.
        """
        generator = random.Random(f"{self._auto.seed} {self.reviews}")
        errors = self._forecast_errors.draw([_speed_terms(one.strategy) for one in candidates], generator)
        extras = self._progress_terms.draw([extra_samples(one.strategy) for one in candidates], generator)
        fastest = max(one.speed.mean for one in candidates)
        return tuple(
            NormalDist(0.0, one.progress.deviation).cdf(error * (1 - math.exp(one.speed.mean - fastest)) - extra)
            for one, error, extra in zip(candidates, errors, extras, strict=True)
        )

    def _learn(self, metrics: ClusterMetrics, expected: float | None) -> None:
        """Updates what is known of the current strategy. ``expected``: the forecast of its speed."""
        self.reviews += 1
        self._elapsed += metrics.seconds
        tried = self._seconds_tried.get(metrics.strategy, 0.0)
        self._seconds_tried[metrics.strategy] = tried + metrics.seconds
        steps = max(row.steps for row in metrics.agents)
        self._forecast_errors.widen(_FORGETTING)
        if expected and steps and metrics.speed > 0 and not self._have_conditions_changed(expected):
            error = math.log(metrics.speed / expected)
            deviation = _MEASUREMENT_ERROR + 0.3 / math.sqrt(steps)
            self._forecast_errors.update(_speed_terms(metrics.strategy), error, deviation)
        self._learn_progress(metrics)

    def _have_conditions_changed(self, forecast: float) -> bool:
        """Then the measured speed is a mix of the old and the new one, and says nothing about the forecast's error."""
        return self._last_forecast > 0 and not 1 / _CHANGED < forecast / self._last_forecast < _CHANGED

    def _learn_progress(self, metrics: ClusterMetrics) -> None:
        """Estimates from the slope of the loss how many extra samples the strategy needs."""
        samples, terms = sum(row.samples for row in metrics.agents), extra_samples(metrics.strategy)
        progress_per_sample = math.exp(-self._progress_terms.predict(terms).mean)
        self._progress += samples * progress_per_sample
        recent = metrics.loss
        self._loss_rose = _has_risen(recent, self._last_loss)
        if recent.n:
            self._last_loss = recent
        self._trend += recent
        slope, deviation = self._trend.slope()
        if not 0 < deviation < _MAX_SLOPE_ERROR * abs(slope):
            return
        if slope < 0:
            trend = self._trend
            middle = self._progress - (metrics.samples - 1000 * trend.x / trend.n) * progress_per_sample
            variance = max(0.0, trend.xx / trend.n - (trend.x / trend.n) ** 2)
            half = 1000 * math.sqrt(3 * variance) * progress_per_sample
            decay = math.log(-slope * _equivalent_position(middle, half) / 1000)
            self._progress_terms.update({_DECAY: 1.0, **scaled(terms, -1.0)}, decay, max(0.1, deviation / -slope))
            self._progress_terms.widen(_DECAY_DRIFT, only=_DECAY)
        self._trend = LossTrend()

    def _reason(self, metrics: ClusterMetrics, candidates: tuple[Candidate, ...], current: int, chosen: int) -> str:
        """Returns the reason of a decision as a sentence for the user."""
        slow = metrics.describe_bottleneck()
        reasons = [f"agents waited {metrics.waiting_share:.0%} of the time"] + ([slow] if slow else [])
        if metrics.lowest_rate:
            reasons.append(f"lowest rate {8e-6 * metrics.lowest_rate:,.1f} Mbit/s")
        if self._loss_rose:
            reasons.append("the loss has risen")
        if chosen == current:
            what = f"keeps {metrics.strategy}"
        else:
            what = f"{metrics.strategy} → {candidates[chosen].strategy}"
            gain = math.exp(candidates[chosen].progress.mean - candidates[current].progress.mean)
            trial = is_trial(candidates, chosen)
            purpose = "on trial" if trial else f"expected {gain:.3g} times the progress per second"
            reasons.append("to compare what both learn" if self._tests.running else purpose)
        return f"step {metrics.step:,}: {what}: {'; '.join(reasons)}"


def _describe(ended: Comparison | None) -> str:
    if ended is None:
        return ""
    return (
        f"; learned that a sample with {ended.rival} is worth about {math.exp(ended.worth):.2g} with {ended.arm} "
        f"(before: {math.exp(ended.believed):.2g})"
    )


def _safer_index(candidates: tuple[Candidate, ...], current: int) -> int:
    """Returns the candidate with the most progress per sample; an exact one if that is no better than the current."""
    extras = [one.extra_samples.mean for one in candidates]
    exact = [i for i, one in enumerate(candidates) if not extra_samples(one.strategy)]
    return exact[0] if exact and extras[current] - min(extras) < MIN_GAIN else extras.index(min(extras))


def _speed_terms(strategy: str) -> Terms:
    """Returns the terms of a forecast's error: one of all forecasts, and one of this strategy."""
    return {"": 1.0, strategy: 1.0}


def _seconds(candidate: Candidate, samples: float) -> float:
    """Returns the expected time for a number of samples."""
    return samples * math.exp(-candidate.speed.mean)


def _equivalent_position(middle: float, half: float) -> float:
    """Returns where a power law has the slope of the line fitted to it from ``middle - half`` to ``middle + half``.

    The slope of a least-squares line is the mean of the curve's slopes, weighted by a parabola.

    >>> round(_equivalent_position(1000, 10)), round(_equivalent_position(1000, 1000))
    (1000, 667)
    """
    before = max(0.0, middle - half) / (2 * half) if half > 0 else math.inf
    if before > 10:
        return middle
    weighted = 0.5 + before - (before * (1 + before) * math.log1p(1 / before) if before else 0.0)
    return 2 * half / (6 * weighted)


def _has_risen(now: LossTrend, before: LossTrend) -> bool:
    """Returns whether the loss is higher than before by more than its noise explains."""
    if min(now.n, before.n) < 3:
        return False
    variance = sum((trend.yy / trend.n - trend.mean**2) / trend.n for trend in (now, before))
    return now.mean - before.mean > _LOSS_ROSE * math.sqrt(max(variance, 1e-12))
