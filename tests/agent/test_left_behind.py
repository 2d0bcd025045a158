"""An agent that has returned, when the others have ended their loops or left."""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from support.dying_agents import BATCH, KILLED, data, model, wait_for_members
from support.processes import identity, running
from support.trainings import FEATURES, sgd
from torch import nn
from torch.nn import functional

from stretto.agent import join as joining
from stretto.agent.agent import Agent
from stretto.core.strategy import steps_between
from stretto.errors import TurnedAway, UsageError
from stretto.membership.join import RunIsOver

LIMIT = 5


def count_steps(agent: Agent, life: int, joined: str, returning: int, end: str, strategy: str) -> dict[str, Any]:
    """End the loop by a counter, which is behind in agents that have returned. It counts from when all have joined.

    Args:
        joined: a folder with a file for each agent that has returned.
        returning: how many do.
        end: ``"leave"``: the others call ``agent.leave()`` after their loop. ``"mean"``: all call ``agent.mean()``, and
            train a second loop.
    """
    net = nn.Sequential(nn.BatchNorm1d(FEATURES, dtype=torch.float64), *model())
    optimizer = sgd(net)
    net, optimizer = agent.prepare(net, optimizer, strategy=strategy)
    loader = agent.shard(data(), BATCH, epochs=100_000, seed=3)
    counting, means, period = False, [], steps_between(agent.strategy.schedule)
    for epoch in range(2 if end == "mean" else 1):
        counter = 0
        for x, y, _ in loader:
            functional.cross_entropy(net(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            agent.event_log.event("stepped", step=agent.steps)
            if life:
                Path(joined, str(agent.label)).touch()
            counting |= agent.mean(float(len(os.listdir(joined)) == returning)) > 0
            counter += counting
            if counter >= (LIMIT if life == 0 or epoch else 3 * LIMIT) and loader.batches_drawn % period == 0:
                break
            time.sleep(0.02)
        if end == "mean":
            means.append(agent.mean(float(agent.steps)))
    if end == "leave" and life == 0:
        agent.leave()
    momentum = [x.sum().item() for state in optimizer.state.values() for x in state.values()]
    return {
        "steps": agent.steps,
        "digest": agent.digest(),
        "momentum": momentum,
        "ledger": loader.proof(),
        "means": means,
    }


def run_with_return(
    folder: Path, link: str, end: str = "", strategy: str = "allreduce", returning: int = 1
) -> list[Any]:
    """Kill agents from 1 on, start them again, and return how all end. Agent 0 and the last one stay."""
    joined, labels = folder / "joined", range(1, returning + 1)
    joined.mkdir()
    args = str(joined), returning, end, strategy
    with running(2 + returning, count_steps, *args, folder=folder, link=link) as run:
        run.processes[1].wait("stepped")
        for label in labels:
            run.processes[label].signal(signal.SIGKILL)
        wait_for_members(run, 0, returning + 1)
        for label in labels:
            run.start(label)
        ends = run.results()
    assert [ends.pop(1) for _ in labels] == [KILLED] * returning
    return ends


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize(("link", "returning"), [("tcp", 2), ("shm", 1)])
def test_agents_that_count_their_own_steps_end_with_the_others_after_their_return(
    link: str, returning: int, tmp_path: Path
) -> None:
    first, *others = run_with_return(tmp_path, link, returning=returning)
    assert others == [first] * (1 + returning)


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize(("link", "returning"), [("tcp", 2), ("shm", 1)])
def test_the_loop_of_an_agent_that_has_returned_ends_when_the_others_call_mean_after_theirs(
    link: str, returning: int, tmp_path: Path
) -> None:
    first, *others = run_with_return(tmp_path, link, "mean", returning=returning)
    assert others == [first] * (1 + returning)
    assert first["means"][1] == first["means"][0] + LIMIT == first["steps"]


@pytest.mark.network
def test_local_steps_that_a_returned_agent_makes_after_the_others_have_finished_are_undone(tmp_path: Path) -> None:
    first, second, returned = run_with_return(tmp_path, "tcp", strategy="local_sgd(4)")
    for end in (first, second, returned):
        del end["momentum"]  # (each agent has its own)
    assert first == second == returned


@pytest.mark.parametrize("end", ["break", "exit"])
def test_an_agent_has_finished_if_its_script_goes_on_after_its_loop(end: str) -> None:
    def train(agent: Agent) -> None:
        for x in agent.shard(torch.zeros(8, 1), 2):
            if end == "exit":
                sys.exit()
            if x.sum() == 0:
                break

    with Agent() as agent:
        agent._position._last_join_step = 0
        with suppress(SystemExit):
            train(agent)
        assert agent._step.end_of_run.has_finished == (end == "break")


def test_a_step_with_several_backward_passes_is_undone_as_a_whole() -> None:
    """A GAN has made the step of its first network when the exchange for the second one ends in the same way."""
    with Agent() as agent:
        net = nn.Linear(1, 1)
        net, optimizer = agent.prepare(net, sgd(net))
        before = agent.digest()
        for x in agent.shard(torch.ones(8, 1), 2):
            for _ in range(2):
                net(x).sum().backward()
                agent._step.end_of_run.on_loop_ended()
                optimizer.step()
        assert agent.digest() == before


@pytest.mark.proof
@pytest.mark.network
def test_an_agent_that_has_returned_trains_on_if_the_others_call_leave(tmp_path: Path) -> None:
    first, second, returned = run_with_return(tmp_path, "tcp", "leave")
    assert first["steps"] == second["steps"]
    assert returned["steps"] == first["steps"] + 2 * LIMIT


def test_a_script_whose_agent_comes_when_the_run_is_over_ends_with_one_line(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    monkeypatch.setattr(joining, "connect", Mock(side_effect=RunIsOver("rejected")))
    with pytest.raises(TurnedAway, match="agent 1 ends") as raised:
        joining.join(environ=identity("127.0.0.1:1", 1, 2))
    with pytest.raises(SystemExit, match=str(TurnedAway.exit_code)):
        sys.excepthook(TurnedAway, raised.value, None)
    assert capfd.readouterr().err == f"stretto: {raised.value}\n"


def test_when_the_others_have_finished_a_script_that_never_ends_gets_an_error() -> None:
    data, batches = torch.zeros(8, 1), 0
    with Agent() as agent:
        agent._step.end_of_run.on_others_finished()
        with pytest.raises(UsageError, match="count with agent"):
            while True:
                batches += len(list(agent.shard(data, 2))) + len(list(agent.shard(data, 2, seed=1)))
    assert batches == 0


def draw_by_next(agent: Agent, life: int, joined: str) -> int:
    """Train by an iterator that is never at its end; agent 1 returns, and counts from when it has joined."""
    net = model()
    net, optimizer = agent.prepare(net, sgd(net))
    batches, counter = iter(agent.shard(data(), BATCH, epochs=100_000, seed=3)), 0
    while counter < (3 * LIMIT if life else LIMIT):
        x, y, _ = next(batches)
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped", step=agent.steps)
        if life:
            Path(joined).touch()
        counter += agent.mean(float(Path(joined).exists())) == 1
        time.sleep(0.02)
    return agent.steps


@pytest.mark.proof
@pytest.mark.network
def test_an_agent_that_has_returned_and_draws_by_next_ends_with_a_hint(tmp_path: Path) -> None:
    with running(3, draw_by_next, str(tmp_path / "joined"), folder=tmp_path) as run:
        run.processes[1].wait("stepped")
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1)
        first, killed, second, returned = run.results()
    assert (killed, first) == (KILLED, second)
    assert isinstance(returned, TurnedAway) and f"after step {first:,}. " in str(returned)
    assert "use `for batch in loader`" in str(returned)
