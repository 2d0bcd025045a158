"""A script may draw batches from several loaders for one step, as in semi-supervised training."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from pytest import approx
from support.processes import agents
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = pytest.mark.network

STEPS, BATCH, EPOCHS = 5, 8, 2


def train(agent: Agent, strategy: str, bad: bool) -> dict[str, Any]:
    """Train with labelled and fewer unlabelled data, which begin again at their end.

    With ``bad`` the agent that gets one certain sample skips its batch.
    """
    torch.manual_seed(1)
    x, y, unlabelled = (torch.randn(n * BATCH, width) for n, width in ((STEPS, 6), (STEPS, 1), (STEPS - 2, 6)))
    if bad:
        x[3] = torch.nan
    net = nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 1))
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    loaders = [agent.shard(data, BATCH // agent.size) for data in ((x, y), unlabelled)]
    others = itertools.chain.from_iterable(itertools.repeat(loaders[1]))
    for _ in range(EPOCHS):
        for a, b in loaders[0]:
            u = next(others)
            loss = functional.mse_loss(net(a), b) + consistency(net, u)
            if loss.isfinite():
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
    return {
        "weights": torch.cat([p.detach().flatten() for p in net.parameters()]).tolist(),
        "steps": agent.steps,
        "proofs": [loader.proof() for loader in loaders],
    }


def consistency(net: nn.Module, u: Tensor) -> Tensor:
    return functional.mse_loss(net(u + 0.1), net(u).detach())


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(1)"])
def test_batches_of_two_loaders_are_trained_in_one_step(strategy: str) -> None:
    (alone,) = agents(1, train, strategy, False)
    lives = agents(2, train, strategy, False)
    assert lives[0] == lives[1]
    assert lives[0]["weights"] == approx(alone["weights"], abs=1e-6)
    assert [life["steps"] for life in (alone, *lives)] == [STEPS * EPOCHS] * 3
    assert not any("left out" in proof for life in (alone, *lives) for proof in life["proofs"])


def test_an_agent_that_skips_such_a_step_stays_equal() -> None:
    lives = agents(2, train, "allreduce", True)
    assert lives[0] == lives[1]
    assert f"{EPOCHS * BATCH // 2} of these were left out" in lives[0]["proofs"][0]


def test_parameter_servers_take_one_loader_at_a_time() -> None:
    with pytest.raises(UsageError, match=r"one agent\.shard\(\) at a time"):
        agents(2, train, "bsp", False)


def train_pairs(agent: Agent, folder: str, ends: int) -> list[Any]:
    """Return the samples of each step until the step ``ends``, and then what the agent ends with."""
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
    samples = torch.arange(48.0)[:, None]
    loaders = [agent.shard(part, 8 // agent.size) for part in samples.split(24)]
    agent.checkpoint(folder, every=0.0)
    found: list[Any] = []
    for _ in range(3):
        for a, b in zip(*loaders, strict=True):
            optimizer.zero_grad()
            net(torch.cat([a, b])).square().mean().backward()
            optimizer.step()
            found.append([sorted(x.flatten().tolist()) for x in (a, b)])
            if agent.steps == ends:
                return found
    return [*found, agent.digest(), *(loader.proof() for loader in loaders)]


@pytest.mark.parametrize("ends", [1, 3])
def test_a_resumed_run_continues_with_the_same_pairs_of_batches(ends: int, tmp_path: Path) -> None:
    runs = []
    for folder, last in (("whole", 0), ("cut", ends), ("cut", 0)):
        torch.manual_seed(0)
        with Agent() as agent:
            runs.append(train_pairs(agent, str(tmp_path / folder), last))
    whole, first, rest = runs
    assert first + rest == whole
