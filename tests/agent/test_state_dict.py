"""With ``agent.state_dict()`` a script that saves its own checkpoints continues where the run was."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import nn

from stretto.agent.agent import Agent

pytestmark = pytest.mark.network
DATA = torch.randn(60, 3, generator=torch.Generator().manual_seed(0)), torch.arange(60)
STRATEGIES = ("allreduce", "diloco(every=4)")


def train(agent: Agent, strategy: str, file: Path, *, resume: bool, stop: int = 0) -> list[Any]:
    """Train two epochs, and save after ``stop`` steps. Returns the weights and the samples of this agent."""
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    if resume:
        saved = torch.load(file)
        model.load_state_dict(saved["model"])
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy=strategy)
    loader, seen = agent.shard(DATA, batch_size=10 // agent.size, epochs=2), []
    if resume:
        agent.load_state_dict(saved["agent"])
    for x, number in loader:
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        seen += number.tolist()
        if agent.steps == stop:
            agent.synchronize()
            if agent.rank == 0:
                torch.save({"model": model.state_dict(), "agent": agent.state_dict()}, file)
            agent.mean(0.0)
            return [[], seen]
    return [[p.flatten().tolist() for p in model.parameters()], seen]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_run_that_saves_its_own_files_continues_with_the_samples_that_are_left(strategy: str, tmp_path: Path) -> None:
    """Also with another number of agents."""
    file = tmp_path / "saved.pt"
    first = agents(2, lambda agent: train(agent, strategy, file, resume=False, stop=8))
    for size in 1, 2:
        second = agents(size, lambda agent: train(agent, strategy, file, resume=True))
        seen = sorted(number for _, numbers in first + second for number in numbers)
        assert seen == sorted(2 * list(range(60)))
    if strategy == "allreduce":
        whole = agents(2, lambda agent: train(agent, strategy, file, resume=False))
        assert whole[0][0] == second[0][0]


def leave_during_an_exchange(agent: Agent) -> int:
    model = nn.Linear(3, 1)
    _, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy="delayed")
    model(DATA[0]).sum().backward()
    optimizer.step()
    agent.leave()
    agent.synchronize()
    agent.load_state_dict(agent.state_dict())
    return agent.steps


def test_an_agent_that_has_left_does_not_wait_for_delayed_gradients() -> None:
    assert agents(2, leave_during_an_exchange) == [1, 1]
