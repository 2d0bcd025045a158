"""``agent.gather()`` gives all agents the values of each, also while agents die."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from support.dying_agents import kill_this_agent
from support.processes import Died, agents

from stretto.agent.agent import Agent

pytestmark = pytest.mark.network


def exchange_values(agent: Agent) -> Any:
    long = torch.full((3 << 20,), agent.rank, dtype=torch.int16)  # (more than is exchanged at once)
    short = agent.gather({"name": f"agent {agent.rank}", "rows": torch.arange(agent.rank)})
    return [
        [one["name"] for one in short],
        [one["rows"].tolist() for one in short],
        [[int(x.min()), int(x.max()), len(x)] for x in agent.gather(long[: len(long) - agent.rank])],
    ]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("link", ["tcp", "shm"])
def test_all_agents_get_the_value_of_each_whatever_its_length(link: str) -> None:
    names = ["agent 0", "agent 1", "agent 2"]
    lengths = [[rank, rank, (3 << 20) - rank] for rank in range(3)]
    assert agents(3, exchange_values, link=link) == [[names, [[], [0], [0, 1]], lengths]] * 3


def exchange_while_one_dies(agent: Agent) -> Any:
    agent.gather(0)
    if agent.rank == 1:
        kill_this_agent()
    return agent.gather([agent.label] * 2000), agent.size


def test_if_an_agent_dies_the_others_get_the_values_of_those_who_live() -> None:
    first, died, last = agents(3, exchange_while_one_dies, keep_errors=True)
    assert isinstance(died, Died)
    assert first == last == [[[0] * 2000, [2] * 2000], 2]


def load_and_broadcast(agent: Agent) -> Any:
    model = agent.prepare(torch.nn.Linear(2, 1))
    with torch.no_grad():
        model.weight.fill_(agent.rank + 1)
    agent.broadcast()
    return model.weight.tolist()


def test_broadcast_gives_all_agents_the_weights_of_the_first() -> None:
    assert agents(2, load_and_broadcast) == [[[1.0, 1.0]]] * 2


def test_an_agent_alone_gets_its_own_value() -> None:
    with Agent() as agent:
        assert agent.gather("x") == ["x"]
