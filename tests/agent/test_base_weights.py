"""A frozen base model is sent and saved as seldom as possible. Here a small one counts as large."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent, wait_for_members
from support.processes import agents, running
from torch import nn

from stretto.agent.agent import Agent
from stretto.training import base_weights

pytestmark = pytest.mark.network
WIDTH = 128
BASE_BYTES = 4 * WIDTH * WIDTH


@pytest.fixture(autouse=True)
def small_base_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_weights, "MIN_BYTES", BASE_BYTES)


def proof(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.proof)


def prepare(agent: Agent, seed: int, strategy: str = "allreduce") -> tuple[nn.Sequential, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    base = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    torch.manual_seed(agent.label)
    net = nn.Sequential(base, nn.Linear(WIDTH, 1))
    optimizer = torch.optim.SGD(net[1].parameters(), lr=0.01)
    agent.prepare(net, optimizer, strategy=strategy)
    return net, optimizer


def step(net: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> None:
    net(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def train_until_stopped(agent: Agent, life: int, stop: str, case: str) -> str:
    net, optimizer = prepare(agent, {"random": agent.label + 10 * life, "another": life}.get(case, 0))
    for x in agent.shard(torch.eye(WIDTH), 2, epochs=100_000):
        if (agent.steps, agent.label, life) == (3, 1, 0):
            kill_this_agent()
        step(net, optimizer, x)
        if case == "edited" and agent.steps == 2:
            net[0].weight.data[5, 7] = 1.0
        agent.event_log.event("stepped")
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)  # (the others need the processor, too)
    return agent.digest()


@pytest.mark.parametrize("case", ["another", proof("same"), proof("edited"), proof("random")])
def test_a_joining_agent_gets_the_base_model_of_the_others(case: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(2, train_until_stopped, str(stop), case, folder=tmp_path) as run:
        wait_for_members(run, 0)
        again = run.start(1)
        again.wait("stepped")
        stop.touch()
        first, killed, returned = run.results()
    assert killed == KILLED and first == returned


def train(agent: Agent, strategy: str, place: str, seed: int, batches: int | None = None) -> str:
    net, optimizer = prepare(agent, seed, strategy)
    shard = agent.shard(torch.eye(WIDTH), 8)
    agent.checkpoint(place.format(agent.label), every=1000.0)
    for x in itertools.islice(shard, batches):
        step(net, optimizer, x)
        if shard.batches_drawn == 2:
            agent._components.checkpointer.save_now()
    return agent.digest() if batches is None else ""


@pytest.mark.parametrize(
    ("strategy", "folder"), [("diloco(3)", "one"), proof("allreduce", "one"), proof("allreduce", "{}")]
)
def test_checkpoints_share_the_base_model_and_resume_exactly(strategy: str, folder: str, tmp_path: Path) -> None:
    place = tmp_path / "stopped"
    agents(2, train, strategy, f"{place}/{folder}", 0, 4)
    largest = [path for path in (place / folder.format(0)).rglob("*.*") if path.stat().st_size > BASE_BYTES]
    assert len(largest) == 2 and largest[0].samefile(largest[1])
    if folder == "{}":
        (place / "1").rename(tmp_path / "lost")
    assert agents(2, train, strategy, f"{place}/{folder}", 1) == agents(2, train, strategy, str(tmp_path / "whole"), 0)


@pytest.mark.proof
def test_a_checkpoint_with_the_base_model_among_the_other_tensors_resumes_exactly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Earlier versions wrote these."""
    with monkeypatch.context() as earlier:
        earlier.setattr(base_weights, "MIN_BYTES", 1 << 60)
        expected = agents(2, train, "diloco(3)", str(tmp_path / "whole"), 0)
        agents(2, train, "diloco(3)", str(tmp_path / "stopped"), 0, 4)
    assert not any(tmp_path.rglob("*.frozen.*"))
    assert agents(2, train, "diloco(3)", str(tmp_path / "stopped"), 1) == expected
