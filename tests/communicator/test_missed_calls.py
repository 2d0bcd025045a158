"""A call that only one agent makes raises an error on all agents, also with strategies that have no common rounds."""

from __future__ import annotations

import pytest
import torch
from support.processes import agents
from torch import nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.errors import Disagreement, UsageError

pytestmark = pytest.mark.network


def one_calls_mean(agent: Agent, strategy: str) -> None:
    torch.manual_seed(0)
    net = nn.Linear(8, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    for step, (x, y) in enumerate(agent.shard((torch.randn(64, 8), torch.randn(64, 1)), batch_size=4, epochs=8)):
        functional.mse_loss(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if agent.rank == 0 and step == 2:
            agent.mean(0.9)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("strategy", "link"),
    [
        ("gossip_sgd", "tcp"),
        ("gossip_sgd", "shm"),
        ("push_sum", "tcp"),
        ("noloco", "tcp"),
        ("async_gossip", "tcp"),
        ("async_easgd", "tcp"),
        ("decoupled_diloco(4)", "tcp"),
        ("bsp", "tcp"),
        ("bsp", "shm"),
    ],
)
def test_a_mean_that_only_one_agent_calls_raises_on_all_agents(strategy: str, link: str) -> None:
    ends = agents(2, one_calls_mean, strategy, link=link, keep_errors=True, deadline=60)
    assert [type(end) for end in ends] == [Disagreement] * 2, ends
    assert "after step 3 agent 0 is in agent.mean(), and agent 1 " in str(ends[0])
    assert str(ends[0]) == str(ends[1])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["ssp(2)", "asp", "delayed_nesterov(4)"])
def test_with_asynchronous_strategies_a_mean_raises_on_all_agents(strategy: str) -> None:
    error, heard = agents(2, one_calls_mean, strategy, keep_errors=True, deadline=60)
    assert type(error) is UsageError
    assert type(heard) is Disagreement
    assert "after step 3 agent 0 has called agent.mean(): all agents must call it at the same step" in str(heard)
