"""The bandit: what it begins with, how it draws, and what it learns from."""

from __future__ import annotations

import json
import math
import random
from itertools import pairwise
from statistics import pstdev

import pytest

from benchmarks.auto.virtual_time import PHASE, Clock, Learner, Meter
from stretto.autotune import Auto, Decision
from stretto.autotune.policies import ARMS, FIRST_ARM
from stretto.autotune.progress_model import Gaussian, GaussianEstimate
from stretto.autotune.recovery import Recovery
from stretto.autotune.step_times import Slowdown
from stretto.autotune.strategy_forecasts import StrategyForecasts
from stretto.autotune.tuner import Tuner
from stretto.core import Network, ParameterInfo
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics, LinkMetrics, LossTrend
from stretto.transport.report import Report
from stretto.transport.tcp_info import PeerStats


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


def train(worth: float, *, slower: float = 1.0, resumes: bool = False, policy: str = "bandit") -> list[Decision]:
    """The loss follows a power law. With local steps, a step takes a second and has this ``worth``."""

    def speed(strategy: str) -> float:
        return 1.0 if strategy == FIRST_ARM else 1 / slower

    auto, noise = Auto(policy, among=f"allreduce; {FIRST_ARM}"), random.Random(0)
    tuner, strategy, step, steps, progress, decisions = Tuner(auto), FIRST_ARM, 0, 8, 0.0, []
    while step < 3000:
        loss = LossTrend()
        for _ in range(steps):
            step, progress = step + 1, progress + (worth if strategy == FIRST_ARM else 1)
            loss = loss.add_point(step / 1000, noise.gauss(-0.3 * math.log(progress), 0.01))
        row = AgentMetrics(steps=steps, samples=steps, seconds=steps / speed(strategy), loss=loss)
        speeds = {one: speed(one) for one in auto.strategies}
        decisions.append(decision := tuner.decide(ClusterMetrics(step, step, strategy, (row,)), speeds.get))
        strategy, steps = decision.strategy, max(8, round(decision.pause / decision.step_seconds))
        if resumes:
            state, tuner = json.dumps(tuner.state()), Tuner(auto)
            tuner.load(json.loads(state))
    return decisions


def comparisons(decisions: list[Decision]) -> list[int]:
    return [one.step for one in decisions if "to compare" in one.why]


def test_it_learns_that_its_first_arm_is_the_wrong_one() -> None:
    decisions = train(0.5, slower=1.2)
    assert {one.strategy for one in decisions if one.step > 600} == {"allreduce"}
    assert sum("learned that" in one.why for one in decisions) == 1


def test_comparisons_with_a_worse_arm_become_rarer_and_keep_the_budget() -> None:
    decisions = train(2.0)
    first, second, *_ = comparisons(decisions)
    exact = sum(after.step - one.step for one, after in pairwise(decisions) if one.strategy == "allreduce")
    assert second >= 2 * first and exact / 2 < 0.05 * 3000


def test_a_far_slower_arm_is_not_compared_and_other_policies_compare_nothing() -> None:
    assert not comparisons(train(0.5, slower=4) + train(0.5, policy="greedy"))


def test_a_comparison_goes_on_after_a_resume() -> None:
    assert train(0.5, slower=1.2, resumes=True) == train(0.5, slower=1.2)


@pytest.mark.parametrize(("rates", "is_seen"), [((1e7, 1e7), True), ((1e7, 2e5), False), ((), False)])
def test_a_review_is_due_when_the_slowest_link_has_recovered(rates: tuple[float, ...], is_seen: bool) -> None:
    report = Report(peers=tuple(PeerStats(uid, 0.01, rate, True, 0, 0) for uid, rate in enumerate(rates)))
    assert Recovery([LinkMetrics(), LinkMetrics(0.01, 1e5)]).is_seen(3.0, lambda: report) == is_seen
