"""``stretto train`` ends with what its strategy has saved and cost."""

from __future__ import annotations

from typing import Any

import pytest
from support.jobs import job, outcome
from torch import nn

from stretto.cli._strategy_costs import describe_policy_training, describe_training
from stretto.core.registry import names
from stretto.workloads.allreduce_traffic import AllReduceTraffic
from stretto.workloads.policy_job import PolicyResult
from stretto.workloads.result import combine


def described(strategy: str, agents: int = 2, servers: int = 0, **changes: Any) -> str:
    values = {"last_strategy": strategy, "sent_training": 25_000_000, "sent_by_allreduce": 100_000_000} | changes
    result = combine(job(strategy=strategy), [outcome(rank, **values) for rank in range(agents)])
    return describe_training(result, servers)


def test_a_codec_shows_the_bytes_that_it_saves_and_the_time_that_it_takes() -> None:
    text = described("allreduce(codec=int8)", codec_seconds=0.4)
    assert "each agent sent 25.0 MB, 4.0 times less than uncompressed all-reduce (100.0 MB)" in text
    assert "at 100 Mbit/s, sending that would take 2.00 s, and all-reduce 8.00 s" in text
    assert "25.0 % of 2.0 s" in text and "0.40 s of CPU time" in text and "compressed with int8" in text


def test_the_traffic_of_the_start_does_not_stand_beside_a_saving() -> None:
    outcomes = [outcome(rank, sent_training=63_000, wire_sent=4_900_000) for rank in range(2)]
    assert "4.9 MB" not in describe_training(combine(job(link="tcp"), outcomes))


def test_more_bytes_than_those_of_all_reduce_are_not_called_a_saving() -> None:
    assert "1.5 times as much as uncompressed all-reduce" in described("gossip_sgd", sent_training=150_000_000)


def test_staleness_is_shown_only_where_there_is_any() -> None:
    assert "1.5 pushes of all other agents on average, and at most 2" in described("ssp", staleness={0: 1, 2: 3})
    assert "each exchange is applied 1 step late" in described("delayed")
    assert "stale" not in described("bsp", staleness={0: 4}) + described("gossip_sgd") + described("local_sgd")


def test_the_steps_and_the_bound_of_asynchronous_agents_have_units() -> None:
    text = described("ssp", allreduce_steps=240)
    assert "each push of one agent counts as a step; all-reduce makes 240" in text and "4 of its own pushes" in text
    assert "counts as a step" not in described("bsp")


def test_experience_is_compared_with_an_all_reduce_of_gradients() -> None:
    steps = {"episodes": 1, "environment_steps": 1, "resumed_steps": 0, "mean_return": 0.0, "digests": ["d", "d"]}
    costs = {"seconds": 1.0, "waiting": 0.5, "sent": 1000, "sent_by_allreduce": 4000}
    result = PolicyResult(last_strategy="allreduce", exchanges_experience=True, **steps, **costs)
    assert "4.0 times less than an all-reduce of their gradients" in describe_policy_training(result, "allreduce")


def test_every_strategy_names_its_gain_and_its_cost() -> None:
    for name in names("strategy"):
        assert "  gain: " in (text := described(name)) and "  cost: " in text


@pytest.mark.parametrize(
    ("strategy", "true", "false"),
    [
        ("bsp(pull=int8)", "pulls weights, compressed with int8", "equals that of one process"),
        ("bsp(codec=int8)", "compressed with int8, and pulls weights", "weights, compressed"),
        ("hierarchical_local_sgd", "every 4 steps, and all agents every 64 steps", "a few peers"),
        ("decoupled_diloco", "a center that all agents share", "a few peers"),
        ("gossip_sgd", "until they are averaged at the end", "equals that of one process"),
        ("async_easgd", "applied 10 steps late", "only some of the others"),
    ],
)
def test_a_strategy_is_described_by_what_it_does(strategy: str, true: str, false: str) -> None:
    assert true in (text := described(strategy)) and false not in text


def test_auto_names_the_strategy_that_it_ended_with() -> None:
    text = described("auto(bandit)", last_strategy="local_sgd(8)")
    assert "ended with local_sgd(8)" in text and "every 8 steps" in text


def test_no_saving_is_claimed_for_one_agent_or_beside_dedicated_servers() -> None:
    assert "one agent exchanges nothing" in described("allreduce", agents=1)
    assert "not counted: what dedicated servers sent" in (text := described("asp", servers=1)) and "less" not in text


@pytest.mark.parametrize("batches", [[(0, 200)], [(0, 0), (0, 37), (37, 150), (150, 200)]], ids=["at once", "in parts"])
def test_the_bytes_of_all_reduce_follow_from_the_samples_and_the_trained_weights(batches: Any) -> None:
    model = nn.Linear(10, 10)
    model.bias.requires_grad_(False)
    traffic = AllReduceTraffic(model, samples=100, batch_size=8)
    for progress in batches:
        traffic.count(progress, agents=4)
    assert (traffic.steps, traffic.sent) == (8, 8 * 600)


def test_the_bytes_of_all_reduce_cover_this_session_and_its_members() -> None:
    traffic = AllReduceTraffic(nn.Linear(10, 10, bias=False), samples=100, batch_size=25)
    traffic.count((500, 600), agents=4)
    traffic.count((600, 700), agents=2)
    assert traffic.sent == 600 + 2 * 400
