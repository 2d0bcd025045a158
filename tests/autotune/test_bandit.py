"""The bandit: what it begins with, how it draws, and what it learns from."""

from __future__ import annotations

import random
from statistics import pstdev

import pytest

from benchmarks.auto.virtual_time import PHASE, Clock, Learner, Meter
from stretto.autotune import Auto, StrategyForecasts, Tuner
from stretto.autotune.policies import ARMS, FIRST_ARM
from stretto.autotune.progress_model import Gaussian, GaussianEstimate
from stretto.autotune.step_times import Slowdown
from stretto.core import Network, ParameterInfo
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics, LossTrend


def measured(strategy: str, speed: float = 100.0, level: float = 0.0) -> ClusterMetrics:
    trend = sum((LossTrend().add_point(i / 1000, level + 0.1 * (-1) ** i) for i in range(50)), LossTrend())
    row = AgentMetrics(steps=50, samples=50, seconds=100 / speed, computing=100 / speed, loss=trend)
    return ClusterMetrics(50, 100, strategy, (row, row))


def test_it_begins_with_a_short_interval_only_if_it_may() -> None:
    assert Auto("bandit").strategies == ARMS
    assert Tuner(Auto("bandit")).choose_first(lambda _: 1.0) == FIRST_ARM
    assert Tuner(Auto("bandit")).choose_first({"allreduce": 1.0}.get) == "allreduce"
    assert Tuner(Auto("bandit", among="local_sgd(4)")).choose_first(lambda _: 1.0) == "local_sgd(4)"


def test_draws_have_the_covariance_of_the_estimate() -> None:
    estimate = GaussianEstimate(lambda _: Gaussian(3.0, 1.0))
    sums = [{"a": 1.0, "b": 1.0}, {"a": 1.0}, {"b": 1.0, "c": -2.0}]
    estimate.update(sums[0], 1.0, deviation=0.1)
    draws = zip(*(estimate.draw(sums, random.Random(seed)) for seed in range(500)), strict=True)
    assert list(map(pstdev, draws)) == pytest.approx([estimate.predict(one).deviation for one in sums], rel=0.1)


def test_it_seldom_switches_among_equally_fast_strategies() -> None:
    tuners = (Tuner(Auto("bandit", seed=seed)) for seed in range(20))
    assert sum(tuner.decide(measured(FIRST_ARM), lambda _: 100.0).strategy != FIRST_ARM for tuner in tuners) <= 2


def test_a_change_of_the_network_is_no_error_of_the_forecast() -> None:
    tuner = Tuner(Auto("bandit", among="allreduce"))
    tuner.decide(measured("allreduce"), lambda _: 100.0)
    assert tuner.decide(measured("allreduce", speed=80.0), lambda _: 10.0).step_seconds == pytest.approx(0.2)


def test_it_leaves_a_strategy_that_is_slower_than_its_forecast() -> None:
    tuner = Tuner(Auto("bandit"))
    assert tuner.decide(measured(FIRST_ARM, speed=50.0), lambda _: 100.0).strategy != FIRST_ARM


def test_a_loss_that_rises_with_a_short_interval_leads_to_allreduce() -> None:
    tuner = Tuner(Auto("bandit"))
    tuner.decide(measured(FIRST_ARM), lambda _: 100.0)
    assert tuner.decide(measured(FIRST_ARM, level=1.0), lambda _: 100.0).strategy == "allreduce"


def test_it_continues_from_an_older_checkpoint_whose_strategy_is_no_arm() -> None:
    old = Tuner(Auto("greedy"))
    old.decide(measured("asp"), lambda _: 100.0)
    tuner = Tuner(Auto("bandit"))
    tuner.load(old.state()[:5])
    assert tuner.decide(measured("asp"), lambda _: 100.0).review == 2


def test_forecasts_use_the_computing_time_as_it_was_measured() -> None:
    forecasts = StrategyForecasts(parameters=(ParameterInfo("w", (8,)),), buffers=0, native=False, possible=bool)
    speeds = forecasts.past_speeds((0, 1), Network(1e-4, 1e8), measured("allreduce", speed=1.7))
    assert speeds("allreduce") == pytest.approx(1.7, rel=0.01)


def test_the_expected_wait_at_an_exchange_is_no_slowdown() -> None:
    slowdown = Slowdown(1.1, interval=8, review_seconds=0.0)
    assert not any(slowdown.is_seen(step, 0.1 * step + 8 * (step // 8)) for step in range(100))


@pytest.mark.proof
def test_it_switches_within_two_exchanges_of_a_slowdown() -> None:
    clock = Clock(("10 Gbit/s", "1 Mbit/s"), seed=0)
    meter = Meter(clock)
    learner = Learner(Auto("bandit"), clock, meter)
    slow = 0
    while learner.strategy == FIRST_ARM and clock.now < 2 * PHASE:
        clock.compute()
        if clock.exchanges(FIRST_ARM):
            is_due = learner.is_due()
            slow += clock.exchange(FIRST_ARM) > 1
            if is_due:
                learner.decide(meter.report(FIRST_ARM), clock.review(FIRST_ARM))
                meter.restart()
    assert learner.strategy.startswith("streaming") and slow in (1, 2)
