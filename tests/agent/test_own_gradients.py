"""Gradients that a script computes without ``backward()`` are averaged before an optimizer uses them."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from pytest import approx
from support.processes import agents
from torch import Tensor, nn
from torch.func import functional_call, grad
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = pytest.mark.network

SAMPLES, BATCH = 40, 8


def data() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(5)
    x, y = (torch.randn(SAMPLES, width, generator=generator) for width in (6, 1))
    return x, y


def train(agent: Agent, strategy: str) -> dict[str, Any]:
    torch.manual_seed(1)
    net = nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 1))
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    loader = agent.shard(data(), BATCH // agent.size, epochs=2)

    def loss(parameters: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return functional.mse_loss(functional_call(net, parameters, (x,)), y)

    for x, y in loader:
        gradients = grad(loss)({name: p.detach() for name, p in net.named_parameters()}, x, y)
        for name, p in net.named_parameters():
            p.grad = gradients[name]
        optimizer.step()
    return {"weights": torch.cat([p.detach().flatten() for p in net.parameters()]).tolist(), "proof": loader.proof()}


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(1)"])
def test_gradients_of_torch_func_train_what_one_process_trains(strategy: str) -> None:
    (alone,) = agents(1, train, strategy)
    lives = agents(2, train, strategy)
    assert lives[0] == lives[1]
    assert lives[0]["weights"] == approx(alone["weights"], abs=1e-6)
    assert "left out" not in lives[0]["proof"]


def step_in_backward(agent: Agent) -> None:
    net = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for p in net.parameters():
        p.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    agent.prepare(net, optimizer)
    net(torch.ones(2, 4)).sum().backward()


def test_a_step_inside_of_backward_is_an_error() -> None:
    with pytest.raises(UsageError, match="after backward"):
        agents(2, step_in_backward)
