"""The tuner: equal decisions on all agents, a bounded cost of trials, and correct estimates; in simulated trainings."""

from __future__ import annotations

import math
import random
import re
from dataclasses import dataclass, replace
from itertools import islice, pairwise
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import ClassVar

import msgspec
import pytest
from simulated_trainings import Training, random_trainings, simulate

from stretto.agent.metrics import StepMeter
from stretto.autotune import Auto, Decision
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.autotune.auto_strategy import AutoStrategy
from stretto.autotune.budget import TrialBudget, regret
from stretto.autotune.candidates import Candidate, TrainingPhase
from stretto.autotune.progress_model import Gaussian, GaussianEstimate, extra_samples, extra_samples_of_interval
from stretto.autotune.step_times import StepTimes
from stretto.autotune.strategy_forecasts import StrategyForecasts
from stretto.autotune.tuner import Tuner
from stretto.core import Network, ParameterInfo
from stretto.core.registry import register
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics, LinkMetrics, LossTrend, numbers_per_agent
from stretto.transport.report import Report

STRATEGIES = "allreduce; local_sgd(8); diloco(32, codec=int4)"
POLICIES = ("bandit", "fixed", "greedy")


def trainings(count: int, seed: int = 1) -> list[Training]:
    return list(islice(random_trainings(seed), count))


@register("adversary", kind="policy")
@dataclass(frozen=True)
class Adversary:
    """Chooses the worst candidate if the seed is odd, and a random one otherwise."""

    seed: int = 0
    kind: ClassVar[str] = "policy"

    def choose(self, phase: TrainingPhase) -> int:
        candidates = phase.candidates
        if self.seed % 2:
            return min(range(len(candidates)), key=lambda i: candidates[i].progress.mean)
        return random.Random(f"{self.seed} {phase.random}").randrange(len(candidates))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("policy", POLICIES)
def test_equal_tuners_with_equal_metrics_decide_the_same(policy: str) -> None:
    auto = Auto(policy, among=STRATEGIES, seed=3)
    for training in trainings(3):
        runs: list[list[Decision]] = [[], []]
        ends = [simulate(training, auto, lambda one, seconds, run=run: run.append(one)) for run in runs]  # type: ignore[misc]
        assert ends[0] == ends[1] and runs[0] == runs[1]


@pytest.mark.parametrize("policy", POLICIES)
def test_a_tuner_with_the_loaded_state_of_another_decides_the_same(policy: str) -> None:
    """Agents that join, and runs that resume, depend on this."""
    tuner, metrics = Tuner(Auto(policy, among=STRATEGIES)), measured()
    for _ in range(3):
        tuner.decide(metrics, SPEEDS.get)
    other = Tuner(Auto(policy, among=STRATEGIES))
    other.load(msgspec.msgpack.decode(msgspec.msgpack.encode(tuner.state())))
    assert other.decide(metrics, SPEEDS.get) == tuner.decide(metrics, SPEEDS.get)
    assert other.state() == tuner.state()


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("number", range(20))
def test_trials_never_exceed_the_budget(number: int) -> None:
    """20 trainings with adversarial policies. A trial may end late by the steps in progress."""
    rng, training = random.Random(number), trainings(number + 1)[-1]
    for seed in range(20):
        auto = Auto(
            Adversary(seed), among=STRATEGIES, share=rng.choice((0.0, 0.05, 0.2)), grace=rng.choice((0.0, 2.0, 10.0))
        )
        made: list[tuple[Decision, float]] = []
        simulate(training, auto, lambda decision, seconds, made=made: made.append((decision, seconds)))  # type: ignore[misc]
        longest = max((after - before for (_, before), (_, after) in pairwise(made)), default=0.0)
        for decision, _ in made:
            assert decision.spent <= auto.grace + auto.share * decision.elapsed + longest + 1e-6


def test_the_budget_grows_with_time() -> None:
    budget = TrialBudget(share=0.1, grace=1.0)
    assert budget.remaining(spent=0, elapsed=0) == pytest.approx(1 / 0.9)
    assert budget.remaining(spent=2, elapsed=10) == 0
    seconds = budget.remaining(spent=1, elapsed=20)
    assert 1 + seconds == pytest.approx(1 + 0.1 * (20 + seconds))


def test_the_best_candidate_has_no_regret() -> None:
    candidates = tuple(
        Candidate(strategy=str(i), speed=Gaussian(speed, 0), extra_samples=Gaussian(0, 0))
        for i, speed in enumerate((0.0, math.log(4)))
    )
    assert regret(candidates, 1) == 0 and regret(candidates, 0) == pytest.approx(0.75)


def test_the_estimate_is_a_linear_regression() -> None:
    draw, estimate = random.Random(0), GaussianEstimate(lambda name: Gaussian(0.0, 10.0))
    for _ in range(2000):
        a, b = draw.random(), draw.random()
        estimate.update({"a": a, "b": b}, 3 * a - 2 * b + draw.gauss(0, 0.1), deviation=0.1)
    for name, truth in (("a", 3.0), ("b", -2.0)):
        found = estimate.predict({name: 1.0})
        assert found.mean == pytest.approx(truth, abs=4 * found.deviation) and found.deviation < 0.02


def test_metrics_are_the_same_after_conversion_to_numbers() -> None:
    row = AgentMetrics(
        steps=3,
        samples=12,
        seconds=1.5,
        waiting=0.5,
        loss=LossTrend().add_point(1, 2),
        links=(LinkMetrics(), LinkMetrics(0.01, 1e6)),
    )
    numbers = row.to_numbers()
    assert len(numbers) == numbers_per_agent(2) and AgentMetrics.from_numbers(numbers) == row


def test_the_agent_that_slows_down_the_others_is_named() -> None:
    rows = [AgentMetrics(steps=10, seconds=2, computing=1) for _ in range(3)]
    slow = AgentMetrics(steps=10, seconds=5, computing=1, data=4)
    assert ClusterMetrics(10, 10, "allreduce", tuple(rows)).describe_bottleneck() == ""
    assert ClusterMetrics(10, 10, "allreduce", (*rows, slow)).describe_bottleneck() == (
        "agent 3 reads its data 5.0 times as long as the others"
    )


def test_a_rising_loss_ends_a_trial() -> None:
    """Whatever the speeds are, the agents return to the strategy that makes the most progress with a sample."""
    tuner = Tuner(Auto("fixed", among=STRATEGIES))
    tuner.decide(measured("local_sgd(8)", level=0.0), SPEEDS.get)
    decision = tuner.decide(measured("local_sgd(8)", level=1.0), SPEEDS.get)
    assert decision.strategy == "allreduce" and "the loss has risen" in decision.why


@pytest.mark.parametrize(("step", "chosen"), [(140, "diloco(48)"), (20_000, "diloco(96)")])
def test_only_a_long_training_repays_a_longer_exchange_interval(step: int, chosen: str) -> None:
    tuner, metrics = Tuner(Auto("greedy", among="diloco(48)")), replace(measured("diloco(48)"), step=step)
    speeds = {"diloco(24)": 80.0, "diloco(48)": 100.0, "diloco(96)": 113.0}
    assert tuner.decide(metrics, speeds.get).strategy == chosen


def test_waiting_for_the_synchronization_of_a_review_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("stretto.agent.metrics.time", clock)
    meter = StepMeter()
    meter.on_step(0.0)
    clock.monotonic = lambda: 10.0
    row = meter.report(Report(), 5.0, 0, (), with_links=False, excluded=4.0)
    assert (row.seconds, row.waiting, row.computing) == (6.0, 1.0, 5.0)


def test_auto_is_parsed_like_a_strategy() -> None:
    assert str(parse_strategy_or_auto("auto")) == "auto" and str(parse_strategy_or_auto("allreduce")) == "allreduce"
    auto = parse_strategy_or_auto("auto(ladder, among='allreduce; local_sgd(4)')")
    assert isinstance(auto, Auto) and auto.strategies == ("allreduce", "local_sgd(4)")
    assert parse_strategy_or_auto(str(auto)) == auto


SPEEDS = {"allreduce": 100.0, "local_sgd(8)": 400.0, "diloco(32, codec=int4)": 500.0}


def measured(strategy: str = "allreduce", level: float = 0.0) -> ClusterMetrics:
    """Returns the metrics of two agents over one second, with 50 steps of one sample each."""
    trend = LossTrend()
    for i in range(50):
        trend = trend.add_point(i / 1000, level + 0.1 * (-1) ** i)
    row = AgentMetrics(steps=50, samples=50, seconds=1, computing=0.5, waiting=0.5, loss=trend)
    return ClusterMetrics(50, 100, strategy, (row, row))


def _estimated_extra_samples(first: str, then: str, seed: int) -> float:
    """Returns the extra samples that a tuner estimates for local SGD, if a sample makes equal progress with both."""
    draw, tuner, samples = random.Random(seed), Tuner(Auto("fixed", among=f"{first}; {then}")), 0
    for strategy, spans in ((first, (100, 200, 400, 800)), (then, (100, 200, 400, 800, 1600, 3000))):
        for steps in spans:
            trend = LossTrend()
            for _ in range(steps):
                trend = trend.add_point(samples / 1000, -0.3 * math.log(samples + 128) + draw.gauss(0, 0.2))
                samples += 128
            row = AgentMetrics(
                steps=steps, shares=steps, samples=steps * 128, seconds=steps / 50, computing=1, loss=trend
            )
            tuner.decide(ClusterMetrics(samples // 128, samples, strategy, (row,)), lambda one: 6400.0)
        tuner._trend = LossTrend()
    return tuner._progress_terms.predict(extra_samples("local_sgd(48)")).mean


@pytest.mark.slow
def test_the_estimate_does_not_depend_on_which_strategy_was_tried_first() -> None:
    early, late = (
        [_estimated_extra_samples(*order, seed) for seed in range(8)]
        for order in (("local_sgd(48)", "allreduce"), ("allreduce", "local_sgd(48)"))
    )
    assert abs(median(early) - median(late)) < 0.1
    prior = Tuner(Auto())._progress_terms.predict(extra_samples("local_sgd(48)")).mean
    assert max(median(early), median(late)) < prior


def test_the_forecast_of_an_asynchronous_strategy_matches_the_measured_speed() -> None:
    compute, seconds, batch = (0.02, 0.02, 0.02, 0.2), 20.0, 32
    steps = [seconds / (one + 0.005) for one in compute]
    trained = batch * sum(steps)
    rows = tuple(
        AgentMetrics(
            steps=n, shares=n, samples=trained / 4, seconds=seconds, computing=n * one, waiting=seconds - n * one
        )
        for n, one in zip(steps, compute, strict=True)
    )
    metrics, hosts, network = ClusterMetrics(1000, int(trained), "asp", rows), (0, 1, 2, 3), Network(1e-4, 125e6)
    forecasts = StrategyForecasts(
        parameters=(ParameterInfo("w", (100, 100)),), buffers=0, native=False, possible=lambda strategy: True
    )
    for speed in (
        forecasts.past_speeds(hosts, network, metrics)("asp"),
        forecasts.future_speeds(hosts, network, metrics, balance=True)("asp"),
    ):
        assert speed == pytest.approx(trained / seconds, rel=0.1)


def test_the_loss_is_recorded_over_the_samples_trained_so_far() -> None:
    """Between two reviews the samples of the run are updated now and then, and those of an agent at each step."""
    run = SimpleNamespace(samples=0, committed_steps=0, batches_drawn=1)
    deciding = AutoStrategy.__new__(AutoStrategy)
    deciding._position, deciding.meter, deciding._samples_before = run, StepMeter(), 0
    deciding.meter.on_step(0.0)
    for step in range(64):
        deciding.observe_loss(math.exp(-16 * step / 1000))
        deciding.meter.on_step(0.0)
        if step % 16 == 15:
            run.samples, run.committed_steps = 16 * (step + 1), step + 1
    row = deciding.meter.report(Report(), 0.0, 512, (), with_links=False)
    assert row.loss.slope()[0] == pytest.approx(-1.0, rel=0.1)


def test_slower_steps_are_noticed_soon_even_after_a_long_quiet_time() -> None:
    """Steps take 20 ms for a minute, as expected, and then 40 ms. Their mean changes little at first."""
    times, steps, seconds = StepTimes(), 0, 0.0
    while seconds < 60:
        steps, seconds = steps + 1, seconds + 0.02
        assert not times.are_unexpected(steps, seconds, expected=0.02, least=4)
    for _ in range(80):  # the window in which it happens, and a whole one
        steps, seconds = steps + 1, seconds + 0.04
        if times.are_unexpected(steps, seconds, expected=0.02, least=4):
            break
    assert seconds < 63


def test_a_short_disturbance_is_no_change_of_the_conditions() -> None:
    times = StepTimes()
    assert not times.are_unexpected(5, 0.5, expected=0.02, least=4)  # five steps in half a second
    assert not times.are_unexpected(50, 1.4, expected=0.02, least=4)


def test_the_priors_agree_with_the_published_measurements() -> None:
    """The page has the number of samples that each strategy needs, relative to allreduce."""
    page = Path(__file__).parents[2] / "benchmarks" / "auto" / "results" / "sample-efficiency.md"
    measured = re.findall(r"^\| `(.+?)` \| ([\d.]+) \|", page.read_text(encoding="utf-8"), re.M)
    assert len(measured) >= 5
    for strategy, samples in measured:
        prior = Tuner(Auto())._progress_terms.predict(extra_samples(strategy)).mean
        prior += extra_samples_of_interval(strategy, steps=720)  # the middle of the second half
        assert prior == pytest.approx(math.log(float(samples)), abs=0.08), strategy
