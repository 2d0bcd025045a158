"""Evolution strategies: any number of agents learns what one process does, and agents may come and go."""

from __future__ import annotations

import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from support.processes import agents, running
from torch import Tensor, nn

import stretto
from stretto.agent.agent import Agent
from stretto.errors import Diverged, UsageError
from stretto.rl.evolution import EvolutionStrategy, centered_ranks

GOAL = torch.tensor([[1.0, -2.0, 0.5]])


def search_in(agent: Agent, steps: int) -> tuple[EvolutionStrategy, nn.Module]:
    torch.manual_seed(agent.label)  # (all begin with the weights of the first agent)
    model = nn.Linear(3, 1, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    return EvolutionStrategy(agent, model, optimizer, trials=20, noise=0.1), model


def closeness(weight: Tensor) -> float:
    """Return a number without a useful gradient, which grows towards the goal."""
    return -float(((weight - GOAL) * 20).round().abs().sum())


def learn(agent: Agent, steps: int) -> dict[str, Any]:
    search, model = search_in(agent, steps)
    sent = agent.report().bytes_sent
    while search.steps < steps:
        mean = search.step(lambda: closeness(model.weight))
    sent = agent.report().bytes_sent - sent
    return {"weight": model.weight.flatten().tolist(), "mean": mean, "sent": sent / steps}


@pytest.mark.network
def test_three_agents_learn_what_one_process_does() -> None:
    alone = learn(stretto.join(environ={}), 40)
    assert alone["weight"] == pytest.approx(GOAL.flatten().tolist(), abs=0.25)
    for end in agents(3, learn, 40):
        assert (end["weight"], end["mean"]) == (alone["weight"], alone["mean"])
        assert 0 < end["sent"] < 2500


def learn_until_back(agent: Agent, life: int) -> dict[str, Any]:
    """Learn until an agent has died and joined again, and five steps more."""
    search, model = search_in(agent, 0)
    joined_at = None
    while joined_at is None or search.steps < joined_at + 5:
        search.step(lambda: closeness(model.weight))
        agent.event_log.event("stepped", step=search.steps)
        if joined_at is None and (life or agent.event_log.enabled) and agent._components.position.last_join_step >= 0:
            joined_at = search.steps
        time.sleep(0.02)
    return {"weight": model.weight.flatten().tolist(), "steps": search.steps}


@pytest.mark.proof
@pytest.mark.network
def test_an_agent_that_returns_learns_on_with_the_others(tmp_path: Path) -> None:
    with running(3, learn_until_back, folder=tmp_path) as run:
        run.processes[2].wait("stepped", step=4)
        run.processes[2].signal(signal.SIGKILL)
        run.start(2)
        first, second, _, returned = run.results()
    assert first == second == returned


def test_equal_returns_teach_nothing() -> None:
    assert centered_ranks(torch.full((4, 2), 3.0)).eq(0).all()
    assert centered_ranks(torch.tensor([[2.0, 9.0], [-1.0, 4.0]])).flatten().tolist() == pytest.approx(
        [-1 / 6, 0.5, -0.5, 1 / 6]
    )


def test_trials_that_cannot_be_compared_are_refused() -> None:
    alone = stretto.join(environ={})
    model = nn.Linear(1, 1)
    with pytest.raises(UsageError, match="give an even number"):
        EvolutionStrategy(alone, model, torch.optim.SGD(model.parameters()), trials=3)
    search = EvolutionStrategy(alone, model, torch.optim.SGD(model.parameters()), trials=4)
    with pytest.raises(Diverged, match="step 0: trial 0 returned"):
        search.step(lambda: float("nan"))
