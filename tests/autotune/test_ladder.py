"""The ladder: which rung it takes for measured seconds, bytes and memory."""

from __future__ import annotations

import math
from pathlib import Path

import msgspec
import pytest

from benchmarks.auto.ladder import simulate
from stretto.agent.agent import Agent
from stretto.autotune import Auto, Decision, Ladder
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.autotune.ladder import LOCAL_RUNGS, RUNGS, LadderTuner, Rung, interval_for
from stretto.autotune.pace import Pace, PaceMeter
from stretto.autotune.tuner import Tuner
from stretto.core import Network, ParameterInfo
from stretto.core.linux import free_memory
from stretto.errors import UsageError
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics, LinkMetrics

MB = 1e6
EXACT = Rung("allreduce", 0, 40 * MB, 40 * MB, compresses=False, is_synchronous=True)
INT8 = Rung("allreduce(codec=int8)", 0, 10 * MB, 50 * MB, compresses=True, is_synchronous=True)
SHORT, LONG = (Rung(f"diloco({n})", n, 5 * MB, 100 * MB, compresses=True, is_synchronous=False) for n in (16, 32))


def decide(
    current: Rung,
    *waits: tuple[float, ...],
    tuner: LadderTuner | None = None,
    free: float = math.inf,
    batches: float = 1.0,
    passes: float = 1.0,
    coding: float = 0.0,
    outer: float = 0.0,
    displaced: float = 0.0,
    link: LinkMetrics = LinkMetrics(),  # noqa: B008
    rungs: tuple[Rung, ...] = (LONG, EXACT, SHORT, INT8),
) -> Decision:
    """Decides after 32 steps of one second. Each agent has its latest ``waits``; only the last has little memory."""
    paces = [Pace(1.0, batches, math.inf, own, passes, displaced=displaced) for own in waits[:-1]]
    paces.append(Pace(1.0, batches, free, waits[-1], passes, outer, displaced))
    row = AgentMetrics(steps=32, seconds=32.0, computing=32.0, coding=coding, links=(link,) * len(waits))
    metrics = ClusterMetrics(32, 32, current.strategy, (row,) * len(waits))
    return (tuner or LadderTuner(Ladder())).decide(metrics, paces, rungs, current)


@pytest.mark.parametrize(("wait", "rung"), [(0.1, EXACT), (0.4, INT8), (10.0, SHORT), (80.0, LONG), (1000.0, LONG)])
def test_agents_take_the_most_exact_rung_at_which_they_wait_little(wait: float, rung: Rung) -> None:
    assert decide(EXACT, (wait,), (wait,)).strategy == rung.strategy


def test_agents_rather_wait_a_quarter_of_the_time_than_take_a_longer_interval() -> None:
    assert [decide(SHORT, (wait,), (wait,)).strategy for wait in (5.3, 9.0)] == [SHORT.strategy, LONG.strategy]
    assert decide(LONG, (4.0,), (4.0,)).strategy == SHORT.strategy


def test_waiting_for_a_slow_agent_or_one_slow_exchange_changes_nothing() -> None:
    assert decide(EXACT, (5.0, 0.01, 5.0), (0.01, 5.0, 0.01)).strategy == "allreduce"
    assert decide(EXACT, (9.0, 0.01, 0.01), (9.0, 0.01, 0.01)).strategy == "allreduce"


def test_time_in_which_exchanges_have_the_core_of_the_training_counts_as_waiting() -> None:
    cheap, costly = (decide(INT8, (0.05,), (0.05,), displaced=seconds) for seconds in (0.0, 0.25))
    assert (cheap.strategy, costly.strategy) == (INT8.strategy, SHORT.strategy)
    assert "exchanges took 29% of the time" in costly.why  # (0.3 of 1.05 s)
    assert "took 52%" in decide(INT8, (0.05,), (0.05,), displaced=9.0).why, "the training keeps half of its core"


def test_agents_climb_only_with_a_margin() -> None:
    assert [decide(INT8, (wait,), (wait,)).strategy for wait in (0.025, 0.015)] == [INT8.strategy, "allreduce"]


def test_compression_is_not_taken_against_latency() -> None:
    assert decide(EXACT, (0.2,), (0.2,), link=LinkMetrics(delay=0.09)).strategy == SHORT.strategy


def test_strong_compression_counts_as_less_exact_than_a_short_interval() -> None:
    sparse = INT8._replace(strategy="allreduce(codec=topk(0.001))", sent=0.06 * MB)
    tuner, slow = LadderTuner(Ladder()), Network(0.0, 1e6)
    assert tuner.choose_first([sparse, SHORT, EXACT], slow, lambda: math.inf, 0) == SHORT.strategy


def test_an_exchange_that_is_hidden_behind_the_steps_does_not_make_the_network_look_fast() -> None:
    streaming, slow = SHORT._replace(overlaps=True), LinkMetrics(0.0, 1e6)
    assert decide(streaming, (1e-4,), (1e-4,), link=slow).strategy not in (EXACT.strategy, INT8.strategy)


def test_the_time_of_a_codec_does_not_keep_agents_from_allreduce_unless_the_link_is_slow_too() -> None:
    chosen = [decide(SHORT, (0.2,), (0.2,), coding=0.4, link=LinkMetrics(0.0, rate)).strategy for rate in (1e9, 1e8)]
    assert chosen == ["allreduce", SHORT.strategy]


def test_with_accumulation_an_interval_has_fewer_steps() -> None:
    assert decide(EXACT, (24.0,), (24.0,), batches=4.0).strategy == LONG.strategy


def test_allreduce_exchanges_in_each_backward_pass_that_is_not_declared_as_accumulation() -> None:
    assert decide(EXACT, (24.0,), (24.0,), batches=4.0, passes=4.0).strategy == SHORT.strategy
    chosen = [decide(SHORT, (0.006,), (0.006,), batches=4.0, passes=passes).strategy for passes in (1.0, 8.0)]
    assert chosen == ["allreduce", SHORT.strategy]


def test_agents_know_when_only_memory_keeps_them_waiting() -> None:
    tuner = LadderTuner(Ladder())
    for wait, is_stuck in ((0.01, False), (10.0, True)):
        decide(EXACT, (wait,), (wait,), tuner=tuner, free=0.0)
        assert tuner.is_stuck == is_stuck


def test_a_rung_must_fit_into_the_memory_of_every_agent() -> None:
    decision = decide(EXACT, (10.0,), (10.0,), free=50 * MB)
    assert decision.strategy == INT8.strategy and "is free for diloco(16), which holds 100 MB" in decision.why
    assert decide(SHORT, (100.0,), (100.0,), free=-MB).strategy == SHORT.strategy, "a switch needs memory too"


@pytest.mark.parametrize(
    ("rate", "free", "rung"), [(0.0, 0.0, EXACT), (1e8, 0.0, EXACT), (2e6, math.inf, SHORT), (2e6, 200 * MB, INT8)]
)
def test_training_begins_with_allreduce_unless_one_step_would_wait_long(rate: float, free: float, rung: Rung) -> None:
    first = LadderTuner(Ladder()).choose_first([EXACT, INT8, SHORT], Network(0.0, rate), lambda: free, 40_000_000)
    assert first == rung.strategy


def test_a_climb_that_failed_is_not_repeated_soon_also_by_an_agent_that_joins() -> None:
    tuner, joined = LadderTuner(Ladder()), LadderTuner(Ladder())
    assert decide(INT8, (0.01,), (0.01,), tuner=tuner).strategy == "allreduce"
    assert decide(EXACT, (0.2,), (0.2,), tuner=tuner).strategy == INT8.strategy
    joined.load(msgspec.msgpack.decode(msgspec.msgpack.encode(tuner.state())))
    later = [decide(INT8, (0.01,), (0.01,), tuner=joined).strategy for _ in range(20)]
    assert later[:10] == [INT8.strategy] * 10 and later[-1] == "allreduce"


def test_after_a_long_wait_agents_stay_away_from_allreduce_but_shorten_the_interval() -> None:
    tuner = LadderTuner(Ladder())
    assert decide(EXACT, (80.0,), (80.0,), tuner=tuner).strategy == LONG.strategy
    assert decide(LONG, (0.002,), (0.002,), tuner=tuner).strategy == SHORT.strategy
    later = [decide(SHORT, (0.002,), (0.002,), tuner=tuner).strategy for _ in range(100)]
    assert later[:90] == [SHORT.strategy] * 90 and later[-1] == "allreduce"


LOCAL = tuple(SHORT._replace(strategy=text, interval=interval) for interval, text in LOCAL_RUNGS.items())


@pytest.mark.parametrize("seconds", [0.1, 0.25, 0.6, 2.0, 7.0, 50.0, 1e4])
def test_the_interval_follows_from_the_wait_and_the_time_of_the_outer_step(seconds: float) -> None:
    wait, expected = (seconds / 2,), LOCAL_RUNGS[interval_for(1.0, seconds, current=8)]
    assert decide(LOCAL[2], wait, wait, outer=seconds / 2, rungs=LOCAL).strategy == expected


def test_an_interval_has_at_least_two_optimizer_steps() -> None:
    assert decide(LOCAL[0], (0.001,), (0.001,), batches=4.0, rungs=LOCAL).strategy == LOCAL_RUNGS[8]
    assert decide(EXACT, (99.0,), (99.0,), batches=32.0, passes=32.0).strategy == LONG.strategy, "the longest stays"


@pytest.mark.parametrize("first", [0, 1])
def test_the_time_of_the_outer_step_is_measured_apart_from_that_of_a_step(first: int) -> None:
    meter = PaceMeter(0.1, pause=60.0, review_seconds=0.0)
    for step in range(first, 9):  # (steps of 1 s; every second one also waits 2 s, and computes for 4 s)
        meter.on_step(step + step // 2 * 6.0, step // 2 * 2.0, step)
    assert meter.pace(8.0, 0.0) == Pace(1.0, 1.0, 0.0, (2.0, 2.0, 2.0), outer=4.0)


def test_each_policy_ignores_what_the_other_has_saved() -> None:
    ladder, bandit = LadderTuner(Ladder()), Tuner(Auto("bandit"))
    states = ladder.state(), bandit.state()
    ladder.load(states[1])
    bandit.load(states[0])
    assert (ladder.state(), bandit.state()) == states


def test_long_waiting_brings_the_review_forward() -> None:
    due = []
    for wait in (0.01, 2.0):
        meter = PaceMeter(0.1, pause=60.0, review_seconds=0.01)
        for step in range(3):
            meter.on_step(step * (1 + wait), step * wait, step)
        due.append(meter.is_review_due)
    assert due == [False, True]


def test_the_ladder_is_the_default_and_other_policies_keep_their_strategies() -> None:
    assert Auto().strategies == RUNGS and str(Auto().without_servers()) == "auto"
    assert Auto("greedy").strategies[-1] == "asp" and "asp" not in Auto("greedy").without_servers().strategies
    with pytest.raises(UsageError, match="share of the time"):
        parse_strategy_or_auto("auto(ladder(10))")


def test_the_bytes_and_the_memory_of_a_rung_follow_from_the_model() -> None:
    exact, int8, local = (Rung.of(text, (ParameterInfo("w", (1000, 1000)),), 0, 4) for text in RUNGS[:3])
    assert [exact.sent, int8.sent, local.sent] == pytest.approx([6 * MB, 1.52 * MB, 0.8 * MB], rel=0.02)
    assert local.interval == 2 and local.memory >= 3 * 4 * MB  # (shared weights, momentum, bucket)


@pytest.mark.slow
def test_in_the_simulator_agents_follow_the_network_down_and_up() -> None:
    worth = dict.fromkeys(RUNGS[:7], 1.0)
    assert simulate(["10 Gbit/s"], worth).used == ("allreduce",)
    used = simulate(["10 Gbit/s", "20 Mbit/s"], worth).used
    assert used[0] == "allreduce" and used[1].startswith("diloco") and "allreduce" in used[2:]


@pytest.mark.parametrize(
    ("line", "folder", "files"),
    [
        ("0::/job/step", "job", {"memory.max": "900", "memory.current": "500"}),
        ("4:memory:/docker/a", "memory", {"memory.limit_in_bytes": "900", "memory.usage_in_bytes": "500"}),
    ],
)
def test_the_limit_of_a_job_or_container_counts(tmp_path: Path, line: str, folder: str, files: dict[str, str]) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(line)
    assert free_memory(tmp_path) > 10**6
    group = tmp_path / "sys/fs/cgroup" / folder
    group.mkdir(parents=True)
    stat = "active_file 20\ninactive_file 30\ntotal_active_file 20\ntotal_inactive_file 30\n"
    for name, text in (files | {"memory.stat": stat}).items():
        (group / name).write_text(text)
    assert free_memory(tmp_path) == 450


def test_a_switch_to_auto_is_refused_with_the_remedy() -> None:
    with (
        Agent() as agent,
        pytest.raises(UsageError, match=r"auto cannot begin during the training: give it to prepare"),
    ):
        agent.switch("auto")
