"""With ``weigh_tokens()`` a loss that is a mean over tokens trains as in one process, whatever the agents' numbers of
tokens.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent

LENGTHS = torch.arange(48) % 12
"""Some sentences are empty: of those no mean can be had."""
TOKENS = torch.randint(1, 20, (48, 12), generator=torch.Generator().manual_seed(1)) * (
    torch.arange(12) < LENGTHS[:, None]
)


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 20))


def loss_of(net: nn.Module, x: Tensor) -> Tensor:
    wanted = ((x * 7 + 3) % 20).where(x > 0, -100)
    return functional.cross_entropy(net(x).flatten(0, 1), wanted.flatten(), ignore_index=-100)


def train_in_one_process(sentences: Tensor, batch: int, every: int) -> nn.Module:
    """Train in one process, and accumulate gradients over ``every`` batches."""
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), 0.5)
    for number, x in enumerate(sentences.split(batch), 1):
        loss_of(net, x).backward()
        if number % every == 0:
            optimizer.step()
            optimizer.zero_grad()
    return net


def train(agent: Agent, strategy: str) -> Any:
    """Return how far the weights are from those of one process, without and with accumulation.

    The last time there are too few sentences for two agents, and one of them repeats some of the other's.
    """
    found = []
    for sentences, batch, every in ((TOKENS, 4, 1), (TOKENS, 4, 3), (TOKENS, 2, 1), (TOKENS[5:8], 4, 1)):
        net = model()
        net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.5), strategy=strategy)
        for number, x in enumerate(agent.shard(sentences, batch // agent.size, shuffle=False), 1):
            agent.weigh_tokens((x > 0).sum())
            with agent.accumulate() if number % every else nullcontext():
                loss_of(net, x).backward()
            if number % every == 0:
                optimizer.step()
                optimizer.zero_grad()
        pairs = zip(net.parameters(), train_in_one_process(sentences, batch, every).parameters(), strict=True)
        found += [max((p - q).abs().max().item() for p, q in pairs), abs(agent.weight - 1)]
    return found


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("link", ["tcp", "shm"])
def test_weigh_tokens_gives_the_gradient_of_one_process(link: str) -> None:
    for found in agents(2, train, "allreduce", link=link):
        assert max(found) < 1e-5, found


def test_weigh_tokens_has_no_effect_for_an_agent_alone() -> None:
    with Agent() as agent:
        assert max(train(agent, "allreduce")) == 0
