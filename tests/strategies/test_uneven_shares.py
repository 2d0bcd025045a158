"""Local training with two agents of which one has fifteen times as many samples as the other."""

from __future__ import annotations

import pytest
import torch
from support.processes import agents
from torch import nn

from stretto.agent.agent import Agent

pytestmark = pytest.mark.network
STEPS, RATE = 16, 0.01


def train(agent: Agent, strategy: str, kind: str) -> float:
    """Of 32 samples, 30 increase the weight and 2 decrease it."""
    share, way = [(30 / 16, -1.0), (2 / 16, 1.0)][agent.rank]
    net = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(net.weight)
    net, optimizer = agent.prepare(net, getattr(torch.optim, kind)(net.parameters(), lr=RATE), strategy=strategy)
    for _ in range(STEPS):
        agent.weigh(share)
        optimizer.zero_grad()
        (net.weight * way).sum().backward()
        optimizer.step()
    agent.synchronize()
    return float(net.weight.detach())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["SGD", "Adam"])
@pytest.mark.parametrize("strategy", ["local_sgd(4)", "diloco(4, 1.0, 0.0)", "gossip_sgd(settle=4)"])
def test_each_agent_moves_the_mean_in_proportion_to_its_samples(strategy: str, kind: str) -> None:
    assert agents(2, train, strategy, kind) == pytest.approx([STEPS * RATE * (30 - 2) / 32] * 2, rel=1e-4)
