"""``optimizer.step(closure)`` gives all agents the same result, that of one process."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import wait_for_members
from support.processes import agents, running
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import LBFGS, SGD, Adam

import stretto
from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = pytest.mark.network


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)).double()


def data() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(5)
    x, y = (torch.randn(48, width, generator=generator, dtype=torch.float64) for width in (8, 1))
    return x, y


OPTIMIZERS: dict[str, Any] = {
    "line search": lambda ps: LBFGS(ps, lr=0.5, max_iter=10, line_search_fn="strong_wolfe"),
    "lbfgs": lambda ps: LBFGS(ps, lr=0.5, max_iter=10),
    "momentum": lambda ps: SGD(ps, lr=0.1, momentum=0.9),
    "adam": lambda ps: Adam(ps, lr=0.01),
}


def train(net: nn.Module, optimizer: Any, batches: Any) -> list[float]:
    """Return the losses that ``step()`` returned."""
    losses = []
    for x, y in batches:

        def closure(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            loss = functional.mse_loss(net(x), y)
            loss.backward()  # type: ignore[no-untyped-call]
            return loss

        losses.append(optimizer.step(closure).item())
    return losses


def train_with_agents(agent: Agent, kind: str, strategy: str) -> tuple[list[float], list[float], int, str]:
    net = model()
    net, optimizer = agent.prepare(net, OPTIMIZERS[kind](net.parameters()), strategy=strategy)
    shard = agent.shard(data(), 24 // agent.size, epochs=2, shuffle=False)
    losses = train(net, optimizer, shard)
    return [x for p in net.parameters() for x in p.flatten().tolist()], losses, agent.steps, shard.proof()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "strategy", "link"),
    [
        ("line search", "allreduce", "tcp"),
        ("line search", "allreduce", "shm"),
        ("adam", "allreduce", "tcp"),
        ("momentum", "bsp", "shm"),
    ],
)
def test_a_closure_returns_the_mean_loss_over_agents(kind: str, strategy: str, link: str) -> None:
    net = model()
    losses = train(
        net,
        OPTIMIZERS[kind](net.parameters()),
        [x for _ in range(2) for x in zip(*(x.split(24) for x in data()), strict=True)],
    )
    alone = torch.cat([p.detach().flatten() for p in net.parameters()])
    for weights, told, steps, proof in agents(2, train_with_agents, kind, strategy, link=link):
        torch.testing.assert_close(torch.tensor(weights, dtype=torch.float64), alone, rtol=0, atol=1e-9)
        torch.testing.assert_close(torch.tensor(told), torch.tensor(losses), rtol=0, atol=1e-6)
        assert steps == 4 and "48 samples, each exactly once in each of 2" in proof


def train_until_stopped(agent: Agent, life: int, stop: str) -> tuple[str, int]:
    net = model()
    optimizer = LBFGS(net.parameters(), lr=0.5, max_iter=3, line_search_fn="strong_wolfe")
    net, optimizer = agent.prepare(net, optimizer)
    for batch in agent.shard(data(), 4, epochs=1000):
        train(net, optimizer, [batch])
        agent.event_log.event("stepped", step=agent.steps)
        if agent.mean(float(Path(stop).exists())) > 0:
            break
    return agent.digest(), agent.steps


@pytest.mark.proof
def test_an_agent_that_rejoins_takes_the_same_lbfgs_steps(tmp_path: Path) -> None:
    """It joins during its first backward pass, and its optimizer must continue from the others' state."""
    with running(3, train_until_stopped, str(tmp_path / "stop"), folder=tmp_path) as run:
        run.processes[2].wait("stepped")
        run.processes[2].signal(signal.SIGKILL)
        wait_for_members(run, 0, 1)
        run.start(2).wait("stepped")
        (tmp_path / "stop").touch()
        one, other, _, back = run.results()
    assert one == other == back


def train_with_local_steps(agent: Agent) -> tuple[str, int]:
    net = model()
    net, optimizer = agent.prepare(net, OPTIMIZERS["line search"](net.parameters()), strategy="local_sgd(2)")
    train(net, optimizer, agent.shard(data(), 12, epochs=2))
    return agent.digest(), agent.steps


def test_with_local_steps_each_agent_has_its_own_closure_loss() -> None:
    one, other = agents(2, train_with_local_steps)
    assert one == other and one[1] == 4


@pytest.mark.parametrize(
    ("strategy", "why"),
    [
        ("delayed", "LBFGS cannot be used, because gradients are applied one step late"),
        ("bsp", "a parameter server cannot use .*LBFGS"),
    ],
)
def test_lbfgs_is_an_error_with_delayed_gradients_and_servers(strategy: str, why: str) -> None:
    with stretto.join(environ={}) as agent:
        net = model()
        agent.prepare(net, OPTIMIZERS["line search"](net.parameters()))
        agent.shard(data(), 12)
        with pytest.raises(UsageError, match=why):
            agent.switch(strategy)
