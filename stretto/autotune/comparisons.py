"""Tests the bandit's belief in its arm: at doubling intervals, the agents train with a more exact *rival* for a while.

The loss of the latest steps, the *baseline*, is continued as a power law. If the mean loss with the rival is lower than
that, its samples are worth more. A mean is known much sooner than a slope, and it also shows when the arm's own noise
has kept the loss up. Real curves flatten sooner than a power law, which favors the arm.

A comparison goes on while the budget covers its expected regret. So it ends early if the rival does badly.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from stretto.autotune.candidates import Candidate
from stretto.autotune.progress_model import extra_samples, local_steps
from stretto.monitoring.metrics import ClusterMetrics, LossTrend

_FIRST_STEP: Final = 512
"""Earlier losses follow no power law, and a shorter training would not repay a comparison."""
_SHORTEST: Final = 1 / 16
_LONGEST: Final = 1 / 2
_BASELINE: Final = 1 / 3
"""The least and the most steps of a comparison, and the least of its baseline, as parts of all steps before it."""
_HOPELESS: Final = math.log(3)
"""A rival that is this much slower is not compared."""
_DOUBTS: Final = tuple(i / 10 for i in range(-30, 31))
"""By how much the belief may be wrong, as a logarithm. The prior of this error is the standard normal distribution."""
_CURVE_ERROR: Final = 0.02
"""How far a power law is off without any noise, as a part of the samples."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """A comparison in progress. The fields are stored in checkpoints.

    Attributes:
        step, samples: of all agents when it began.
        believed: logarithm of what a sample with the rival was then thought to be worth, in samples with the arm.
        baseline, loss: the losses with the arm, and with the rival.
        seconds: how long it has lasted.
    """

    arm: str
    rival: str
    step: int
    samples: float
    believed: float
    baseline: LossTrend
    loss: LossTrend = LossTrend()  # noqa: RUF009
    seconds: float = 0.0

    def after(self, metrics: ClusterMetrics) -> Comparison:
        return replace(self, loss=self.loss + metrics.loss, seconds=self.seconds + metrics.seconds)

    @property
    def least_steps(self) -> float:
        return _SHORTEST * self.step

    @property
    def last_step(self) -> float:
        return (1 + _LONGEST) * self.step

    @property
    def worth(self) -> float:
        """The posterior mean of what ``believed`` stands for."""
        return math.fsum(worth * chance for worth, chance in self._posterior())

    def regret(self, faster: float) -> float:
        """Returns the expected part of the time that the rival loses. ``faster``: logarithm of its relative speed."""
        return math.fsum(max(0.0, -math.expm1(worth + faster)) * chance for worth, chance in self._posterior())

    def _posterior(self) -> list[tuple[float, float]]:
        squares = [doubt**2 + self._misfit(self.believed + doubt) ** 2 for doubt in _DOUBTS]
        weights = [math.exp((min(squares) - square) / 2) for square in squares]
        total = math.fsum(weights)
        return [(self.believed + doubt, weight / total) for doubt, weight in zip(_DOUBTS, weights, strict=True)]

    def _misfit(self, worth: float) -> float:
        """Returns how many standard deviations the rival's loss is from that which this worth would give."""
        before, after = self.baseline, self.loss
        if not after.n:
            return 0.0
        middle, start = before.x / before.n, self.samples / 1000
        trained = max(0.0, after.x / after.n - start)
        slope, slope_error = before.slope()
        power, power_error = max(0.0, -slope * middle), slope_error * middle
        possible_power = max(power, power_error, 1e-6)  # (a loss that seems flat may still fall)
        spread = before.xx / before.n - middle**2
        distance = math.log((start + trained) / middle) + spread / middle**2 / 2
        lead = math.log((start + trained * math.exp(worth)) / (start + trained))
        expected = before.mean - power * distance - possible_power * lead
        noise = slope_error * math.sqrt(spread * (1 + before.n / after.n))
        return (after.mean - expected) / math.hypot(noise, power_error * distance, possible_power * _CURVE_ERROR)


@dataclass(frozen=True, slots=True)
class Baseline:
    """The ``loss`` of the latest ``steps``, for a comparison at step ``due``. The fields are stored in checkpoints."""

    due: int = _FIRST_STEP
    steps: float = 0.0
    loss: LossTrend = LossTrend()  # noqa: RUF009

    def after(self, metrics: ClusterMetrics, *, has_rival: bool) -> Baseline:
        """Adds the steps since the last review. It starts anew on a slow network, or if its time has passed."""
        steps = max(row.steps for row in metrics.agents)
        due = self.due if metrics.step - steps < 2 * self.due else round(metrics.step / (1 - _BASELINE))
        if not has_rival or due != self.due or metrics.step - steps < _BASELINE * due:
            return Baseline(due)
        return Baseline(due, self.steps + steps, self.loss + metrics.loss)

    def propose(self, metrics: ClusterMetrics, arm: Candidate, rival: Candidate) -> Comparison | None:
        """Returns the comparison if it is due. A script that reports no loss gets none."""
        if metrics.step < self.due or self.steps < _BASELINE * metrics.step or math.isinf(self.loss.slope()[1]):
            return None
        return Comparison(
            arm=arm.strategy,
            rival=rival.strategy,
            step=metrics.step,
            samples=float(metrics.samples),
            believed=arm.extra_samples.mean - rival.extra_samples.mean,
            baseline=self.loss,
        )


def find_rival(candidates: tuple[Candidate, ...], arm: Candidate) -> Candidate | None:
    """Returns the best of the more exact candidates with the shortest interval, unless it is far too slow."""
    shortest = min(local_steps(one.strategy) for one in candidates)
    rivals = [x for x in candidates if local_steps(x.strategy) == shortest and _inexactness(x) < _inexactness(arm)]
    in_reach = [one for one in rivals if arm.speed.mean - one.speed.mean < _HOPELESS]
    return max(in_reach, key=lambda one: one.progress.mean, default=None)


def _inexactness(candidate: Candidate) -> tuple[int, int]:
    return local_steps(candidate.strategy), len(extra_samples(candidate.strategy))
