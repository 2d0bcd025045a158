"""Estimates how many more samples a strategy needs than ``allreduce`` for the same progress.

Exchanging less often, later or with lossy compression means that a sample contributes less. The number of *extra
samples* of a strategy is the logarithm of how many samples it needs for the progress of one sample with ``allreduce``.
It is modelled as a sum of terms, one for each property of the strategy. The prior of each term comes from measurements
(``benchmarks/auto/extra_samples.py``); during training the terms are estimated from the loss.

The interval between two exchanges is no such term. It does not make each sample worth less, but costs a number of steps
once: the *lag*. So a long interval suits a long training, and hardly a short one.

The estimate is a Bayesian linear regression that is updated with one measurement at a time (Bishop, Pattern Recognition
and Machine Learning, section 3.3). It uses Python floats in a fixed order, so that agents with the same measurements
have the same estimate, to the bit.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from stretto.codecs import Identity
from stretto.core import Strategy
from stretto.core.registry import parse
from stretto.core.strategy import steps_between
from stretto.strategies.isotropic_outer import Isotropic
from stretto.strategies.server_options import ServerOptions

type Terms = Mapping[str, float]
"""A weighted sum of unknown numbers: the weight of each, by its name."""


class Gaussian(NamedTuple):
    """The mean and the standard deviation of a normal distribution."""

    mean: float
    deviation: float


class GaussianEstimate:
    """A joint normal distribution of named numbers, of which only weighted sums are measured.

    Args:
        prior: returns the distribution of a number that was not measured yet, by its name.

    >>> estimate = GaussianEstimate(lambda name: Gaussian(0.0, 1.0))
    >>> estimate.update({"a": 1.0, "b": 1.0}, 1.0, deviation=0.1)
    >>> estimate.update({"a": 1.0}, 0.8, deviation=0.1)
    >>> [round(estimate.predict({name: 1.0}).mean, 1) for name in "ab"]
    [0.8, 0.2]
    """

    def __init__(self, prior: Callable[[str], Gaussian]) -> None:
        self._prior = prior
        self._names: list[str] = []
        self._means: list[float] = []
        self._covariance: list[list[float]] = []

    def predict(self, terms: Terms) -> Gaussian:
        """Returns the distribution of a sum."""
        weights = self._weights(terms)
        mean = sum(self._means[i] * weight for i, weight in weights)
        variance = sum(weight * other * self._covariance[i][j] for i, weight in weights for j, other in weights)
        return Gaussian(mean, math.sqrt(max(variance, 0.0)))

    def update(self, terms: Terms, measured: float, deviation: float) -> None:
        """Adds a measurement of a sum, whose error has the standard deviation ``deviation``."""
        weights = self._weights(terms)
        gains = [sum(row[i] * weight for i, weight in weights) for row in self._covariance]
        variance = sum(gains[i] * weight for i, weight in weights) + deviation**2
        error = measured - sum(self._means[i] * weight for i, weight in weights)
        for i, gain in enumerate(gains):
            self._means[i] += gain / variance * error
            for j, other in enumerate(gains):
                self._covariance[i][j] -= gain * other / variance

    def shift(self, terms: Terms, change: float) -> None:
        """Moves the mean of a sum, mostly by its least certain numbers. The covariance stays."""
        weights = self._weights(terms)
        variance = self.predict(terms).deviation ** 2
        for index, row in enumerate(self._covariance):
            self._means[index] += change * sum(row[i] * weight for i, weight in weights) / variance

    def widen(self, share: float, only: str | None = None) -> None:
        """Moves the variance of each number, or of one, towards that of its prior by ``share``: it may have changed."""
        for i, name in enumerate(self._names):
            if only in (None, name):
                prior_variance = self._prior(name).deviation ** 2
                self._covariance[i][i] += share * max(0.0, prior_variance - self._covariance[i][i])

    def draw(self, sums: Sequence[Terms], generator: random.Random) -> list[float]:
        """Draws all numbers together, and returns how far each sum is from its mean."""
        weights = [self._weights(terms) for terms in sums]
        noise = [generator.gauss() for _ in self._names]
        drawn = [_dot(row, noise) for row in _cholesky(self._covariance)]
        return [sum(drawn[i] * weight for i, weight in own) for own in weights]

    def state(self) -> Any:
        """Returns the state as plain values."""
        return [list(self._names), list(self._means), [list(row) for row in self._covariance]]

    def load(self, state: Any) -> None:
        names, means, covariance = state
        self._names, self._means, self._covariance = list(names), list(means), [list(row) for row in covariance]

    def _weights(self, terms: Terms) -> list[tuple[int, float]]:
        """Returns (index, weight) of each term, in the order of the indices. New names are added with their prior."""
        for name in sorted(set(terms) - set(self._names)):
            mean, deviation = self._prior(name)
            self._names.append(name)
            self._means.append(mean)
            for row in self._covariance:
                row.append(0.0)
            self._covariance.append([0.0] * (len(self._names) - 1) + [deviation**2])
        return sorted((self._names.index(name), weight) for name, weight in terms.items() if weight)


def _dot(a: Sequence[float], b: Sequence[float]) -> float:
    return math.fsum(x * y for x, y in zip(a, b, strict=False))


def _cholesky(matrix: Sequence[Sequence[float]]) -> list[list[float]]:
    """Returns the rows of the lower triangular factor. LAPACK would give other bits on other processors."""
    rows: list[list[float]] = []
    for i, values in enumerate(matrix):
        row: list[float] = []
        for value, above in zip(values, rows, strict=False):
            row.append((value - _dot(row, above)) / above[-1])
        rows.append([*row, math.sqrt(max(values[i] - _dot(row, row), 1e-12))])
    return rows


PRIORS = {
    "drift": Gaussian(0.15, 0.08),
    "outer": Gaussian(-0.04, 0.1),
    "isotropic": Gaussian(-0.2, 0.15),
    "late": Gaussian(0.14, 0.08),
    "delayed": Gaussian(0.35, 0.2),
    "codec": Gaussian(0.03, 0.04),
    "stale": Gaussian(0.1, 0.1),
    "mixing": Gaussian(0.2, 0.15),
}
"""Priors of the terms. The names are stored in checkpoints.

* ``drift``: agents train locally and average their weights; ``outer``: the outer optimizer has momentum.
* ``isotropic``: the outer optimizer of that name, which mostly needs fewer samples than ``allreduce``
  (``benchmarks/local_steps/worth.py``, and the first two tasks of ``benchmarks/auto/policies.py``).
* ``late``: pseudo-gradients are applied some steps late; ``delayed``: gradients are.
* ``codec``: lossy compression.
* ``stale``: agents do not wait for each other's gradients.
* ``mixing``: agents average with some peers, not with all.
"""
STRATEGY_PRIOR = Gaussian(0.0, 0.05)
"""Prior of what a strategy needs in addition to these terms."""


@lru_cache(maxsize=256)
def extra_samples(strategy: str) -> Terms:
    """Returns the terms whose sum is the number of extra samples of a strategy, as a logarithm."""
    parsed: Strategy = parse(strategy, "strategy")
    terms: dict[str, float] = {}
    if parsed.signal == "pseudo_gradient":
        plain = "outer" if getattr(parsed.outer, "momentum", 0.0) else "drift"
        terms["isotropic" if isinstance(parsed.outer, Isotropic) else plain] = 1.0
        terms["mixing"] = float(parsed.beside is not None)
    if parsed.landing.behind:
        terms["late" if parsed.signal == "pseudo_gradient" else "delayed"] = 1.0
    if parsed.codec != Identity():
        terms["codec"] = 1.0
    if isinstance(parsed.exchange, ServerOptions) and parsed.exchange.staleness != 0:
        terms["stale"] = 1.0
    if terms:
        terms[strategy] = 1.0
    return {name: weight for name, weight in terms.items() if weight}


_LAG, _LAG_GROWTH = 4.0, 8.0
"""The lag that an interval between exchanges leads to, and the steps in which it grows, as multiples of the interval.
"""


def lag_after(interval: int, steps: float) -> float:
    """Returns how many steps local training has lost after ``steps`` steps, because its agents exchange seldom.

    This was fitted to trainings of a CNN and an MLP with ``diloco`` and intervals from 16 to 192 steps.

    >>> [round(lag_after(48, steps)) for steps in (96, 480, 4800)]
    [42, 137, 192]
    """
    return _LAG * interval * -math.expm1(-steps / (_LAG_GROWTH * interval))


@lru_cache(maxsize=256)
def local_steps(strategy: str) -> int:
    """Returns the number of steps between two exchanges of the same weights; 0 if agents do not train locally."""
    parsed: Strategy = parse(strategy, "strategy")
    schedule = parsed.schedule if parsed.beside is None else parsed.beside.schedule
    return steps_between(schedule) if parsed.signal == "pseudo_gradient" and schedule.fragments else 0


def extra_samples_of_interval(strategy: str, steps: float) -> float:
    """Returns the extra samples that the lag of a strategy costs in ``steps`` steps, as a logarithm."""
    interval = local_steps(strategy)
    return -math.log1p(-lag_after(interval, steps) / steps) if interval > 1 else 0.0


def prior_of(name: str) -> Gaussian:
    """Returns the prior of a term."""
    return PRIORS.get(name, STRATEGY_PRIOR)


def scaled(terms: Terms, factor: float) -> dict[str, float]:
    """Returns the terms with their weights multiplied by ``factor``."""
    return {name: factor * weight for name, weight in terms.items()}
