"""Error feedback mixes the gradients of optimizers that take turns. Agents warn of that, and the advice helps."""

from __future__ import annotations

import pytest
import torch
from support.processes import agents
from torch import nn

from stretto.agent.agent import Agent

pytestmark = pytest.mark.network
FEEDBACK = "allreduce(codec=feedback(topk(0.25)))"
WARNING = "optimizers take turns"


def train_in_turns(agent: Agent, strategy: str, how: str) -> float:
    """Return where the weights of the critic end. Its own loss leads to 1; that of the actor pulls it higher."""
    critic, actor = networks = [nn.ParameterList([torch.zeros(8)]) for _ in range(2)]
    optimizers = [torch.optim.SGD(network.parameters(), lr=0.05) for network in networks]
    if how == "together":
        agent.prepare(*networks, *optimizers, strategy=strategy)
    else:
        for network, optimizer in zip(networks, optimizers, strict=True):
            agent.prepare(network, optimizer, strategy=strategy)
    losses = [lambda: (critic[0] - 1).square().sum(), lambda: (actor[0] - 2).square().sum() - 4 * critic[0].sum()]
    for _ in range(50):
        for loss, optimizer in zip(losses, optimizers, strict=True):
            critic.requires_grad_(how != "frozen" or optimizer is optimizers[0])
            optimizer.zero_grad()
            loss().backward()
            optimizer.step()
    return critic[0].mean().item()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["together", "apart"])
def test_the_first_agent_warns_once_of_optimizers_that_take_turns(how: str, capfd: pytest.CaptureFixture[str]) -> None:
    ended, _ = agents(2, train_in_turns, FEEDBACK, how)
    assert ended != pytest.approx(1, abs=0.2)
    assert capfd.readouterr().err.count(WARNING) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("strategy", "how"), [(FEEDBACK, "frozen"), ("allreduce(codec=int8)", "together")])
def test_the_advice_of_the_warning_helps(strategy: str, how: str, capfd: pytest.CaptureFixture[str]) -> None:
    ended, _ = agents(2, train_in_turns, strategy, how)
    assert ended == pytest.approx(1, abs=0.02)
    assert WARNING not in capfd.readouterr().err


def train_on_one_loss(agent: Agent) -> None:
    model = nn.Linear(4, 4)
    optimizers = [torch.optim.SGD([p], lr=0.1) for p in model.parameters()]
    agent.prepare(model, *optimizers, strategy=FEEDBACK)
    for _ in range(3):
        model.zero_grad()
        for _ in range(2):
            model(torch.ones(4)).sum().backward()
        for optimizer in optimizers:
            optimizer.step()


def test_optimizers_that_step_with_the_same_gradients_get_no_warning(capfd: pytest.CaptureFixture[str]) -> None:
    agents(2, train_on_one_loss)
    assert WARNING not in capfd.readouterr().err
