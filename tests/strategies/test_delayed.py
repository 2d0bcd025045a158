"""The strategy ``delayed``: gradients of the previous step, joining agents, and checkpoints."""

from __future__ import annotations

import itertools
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import (
    BATCH,
    KILLED,
    check_equal_ends,
    data,
    every_link,
    model,
    nearly_equal,
    train_until_stopped,
    wait_for_batches,
    wait_for_members,
)
from support.processes import agents, running
from support.trainings import weights
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.errors import UsageError
from stretto.strategies import delayed

pytestmark = pytest.mark.network


def train(
    agent: Agent, strategy: str, place: str | None = None, steps: int | None = None, momentum: float = 0.9
) -> dict[str, Any]:
    net = model()
    net, optimizer = agent.prepare(
        net, torch.optim.SGD(net.parameters(), lr=0.05, momentum=momentum), strategy=strategy
    )
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    resumed = agent.checkpoint(place, every=1000.0) if place else False
    for x, y, _ in itertools.islice(shard, steps):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"weights": weights(net), "proof": shard.proof(), "steps": agent.steps, "resumed": resumed}


def reference(agent: Agent) -> list[float]:
    """Train with one process on the whole batches, each step with the previous gradient; the last applies the rest."""
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9)
    shard = agent.shard(data(), 3 * BATCH, epochs=2, seed=3)
    before = [torch.zeros_like(p) for p in net.parameters()]
    for x, y, _ in shard:
        now = torch.autograd.grad(functional.cross_entropy(net(x), y), list(net.parameters()))
        for p, g, later in zip(net.parameters(), before, now, strict=True):
            p.grad = g + later if shard.is_last_batch else g
        before = list(now)
        optimizer.step()
    return weights(net)


@pytest.mark.sampled(1)
@every_link
def test_delayed_uses_the_mean_gradient_of_the_previous_step(link: str) -> None:
    lives = agents(3, train, "delayed", link=link)
    assert nearly_equal(lives[0]["weights"], agents(1, reference)[0])
    assert all(life == lives[0] for life in lives)
    assert "exactly once in each of 2 epochs" in lives[0]["proof"]


def test_delayed_works_with_a_single_agent() -> None:
    alone, three = agents(1, train, "delayed"), agents(3, train, "delayed")
    assert alone[0]["steps"] > three[0]["steps"]
    assert "exactly once" in alone[0]["proof"]


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["delayed(allreduce(topology=star, codec=int8))", "delayed(demo)"])
def test_delayed_works_with_every_gradient_strategy(strategy: str) -> None:
    lives = agents(3, train, strategy)
    assert all(life == lives[0] for life in lives)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [3, 1])
def test_checkpoints_contain_the_pending_gradient(size: int, tmp_path: Path) -> None:
    place, strategy = str(tmp_path / "saved"), "delayed(allreduce(topology=ring))"
    agents(size, train, strategy, place, 5)
    lives, whole = agents(size, train, strategy, place), agents(size, train, strategy)
    assert all(life.pop("resumed") for life in lives) and not any(life.pop("resumed") for life in whole)
    assert lives == whole


def stay_late(agent: Agent, life: int, stop: str) -> dict[str, Any]:
    return train_until_stopped(agent, life, stop, strategy="delayed")


@pytest.mark.proof
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_a_returning_agent_joins_when_no_exchange_is_pending(how: signal.Signals, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, stay_late, str(stop), folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(how)
        wait_for_members(run, 0, 2)
        if how == signal.SIGSTOP:
            run.processes[1].signal(signal.SIGCONT)
        back = run.processes[1] if how == signal.SIGSTOP else run.start(1)
        back.wait("healed")
        wait_for_batches(run, 1 if how == signal.SIGSTOP else 3, 7)
        stop.touch()
        ends = run.results()
    if how == signal.SIGKILL:
        assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])


@pytest.mark.parametrize(
    ("strategy", "steps", "says"),
    [("diloco", 1, "streaming_diloco"), ("allreduce", 2, "steps=1"), ("delayed", 1, "steps=1")],
)
def test_delayed_with_unsupported_strategies_raises_a_usage_error(strategy: str, steps: int, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        delayed(strategy, steps)
