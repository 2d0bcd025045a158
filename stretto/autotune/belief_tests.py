"""Begins, continues and ends the bandit's comparisons (:mod:`stretto.autotune.comparisons`), within its budget."""

from __future__ import annotations

import math
from typing import Any

import msgspec

from stretto.autotune.budget import TrialBudget
from stretto.autotune.candidates import Candidate
from stretto.autotune.comparisons import Baseline, Comparison, find_rival
from stretto.monitoring.metrics import ClusterMetrics, LossTrend


class BeliefTests:
    """The comparisons of one run. It is in the same state on all agents.

    Attributes:
        running: the comparison in progress.
        cost: the seconds that it is thought to have lost so far.
        pause: the most seconds until the next review.
    """

    def __init__(self, budget: TrialBudget) -> None:
        self._budget = budget
        self._baseline = Baseline()
        self.running: Comparison | None = None
        self.cost = 0.0
        self.pause = math.inf

    def review(self, metrics: ClusterMetrics, candidates: tuple[Candidate, ...], left: float) -> Comparison | None:
        """Returns the comparison that ends now, if any. ``left``: seconds of the budget, before ``cost``."""
        named = {one.strategy: one for one in candidates}
        if self.running is None:
            self._await(metrics, named, left)
            return None
        self.running = None if metrics.strategy != self.running.rival else self.running.after(metrics)
        comparison = self.running
        if comparison is None or comparison.arm not in named:  # (the script has switched the strategy)
            comparison = None
        elif self._plan(comparison, metrics, named, left) >= comparison.least_steps / 4:
            return None
        self.running = None
        self._baseline = Baseline(2 * metrics.step)
        self.pause = math.inf
        return comparison

    def _await(self, metrics: ClusterMetrics, named: dict[str, Candidate], left: float) -> None:
        arm = named[metrics.strategy]
        rival = find_rival(tuple(named.values()), arm)
        self._baseline = self._baseline.after(metrics, has_rival=rival is not None)
        proposed = rival and self._baseline.propose(metrics, arm, rival)
        if proposed and self._plan(proposed, metrics, named, left) >= proposed.least_steps:
            self.running = proposed
        else:  # A baseline consists of whole periods between reviews.
            self.pause = max(metrics.step, self._baseline.due) / 4 * _step_seconds(arm, metrics) if rival else math.inf

    def _plan(self, comparison: Comparison, metrics: ClusterMetrics, named: dict[str, Candidate], left: float) -> float:
        """Sets ``cost`` and ``pause``, and returns for how many steps the comparison may go on."""
        rival = named[comparison.rival]
        regret = comparison.regret(rival.speed.mean - named[comparison.arm].speed.mean)
        self.cost = regret * comparison.seconds
        seconds = (left - self.cost) / max(1e-6, regret - self._budget.share)
        steps = min(seconds / _step_seconds(rival, metrics), comparison.last_step - metrics.step)
        self.pause = min(steps, comparison.least_steps) * _step_seconds(rival, metrics)
        return steps

    def state(self) -> Any:
        return msgspec.to_builtins([self._baseline, self.running])

    def load(self, state: Any) -> None:
        baseline, running = state
        self._baseline = Baseline(**_with_trends(baseline))
        self.running = running and Comparison(**_with_trends(running))


def _with_trends(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: LossTrend(**x) if isinstance(x, dict) else x for name, x in fields.items()}


def _step_seconds(candidate: Candidate, metrics: ClusterMetrics) -> float:
    return metrics.samples_per_step * math.exp(-candidate.speed.mean)
