"""Agents are suspended, die and restart, as real processes, and receive the state of the others."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import (
    KILLED,
    check_equal_ends,
    every_link,
    model,
    train_until_stopped,
    wait_for_batches,
    wait_for_members,
)
from support.processes import running
from support.trainings import weights
from torch import nn

from stretto.agent.agent import Agent
from stretto.errors import Refused

pytestmark = pytest.mark.network


@pytest.mark.sampled(1)
@every_link
def test_a_restarted_agent_receives_the_state_and_continues(link: str, tmp_path: Path) -> None:
    """Weights, momentum, scheduler, scaler, running statistics and ledger are those of the others."""
    stop = tmp_path / "stop"
    with running(3, train_until_stopped, str(stop), "1 0 step", folder=tmp_path, link=link) as run:
        wait_for_members(run, 0, 2)
        again = run.start(1)
        healed = again.wait("healed")
        assert healed["nbytes"] > 8 * len(weights(model()))
        again.wait("stepped", step=run.processes[0].events("stepped")[-1]["step"] + 2)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])


def train_gan(agent: Agent, life: int, stop: str) -> dict[str, Any]:
    """The output of the generator is computed before the backward pass of the critic, during which an agent joins, and
    used after it.
    """
    torch.manual_seed(life + 10 * agent.label)
    made, judged = (nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, size)) for size in (2, 1))
    first, second = (torch.optim.SGD(net.parameters(), lr=0.01) for net in (judged, made))
    made, judged, first, second = agent.prepare(made, judged, first, second)
    shard = agent.shard(torch.randn(61, 2, generator=torch.Generator().manual_seed(1)), 4, epochs=100_000, seed=3)
    for x in shard:
        found = made(x)
        first.zero_grad()
        (judged(found.detach()).square() + (judged(x) - 1).square()).mean().backward()
        first.step()
        second.zero_grad()
        (judged(found) - 1).square().mean().backward()
        second.step()
        agent.event_log.event("stepped", step=agent.steps, drawn=shard.batches_drawn)
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)
    return {"digest": agent.digest(), "ledger": shard.proof(), "labels": list(agent.members.labels)}


@pytest.mark.proof
@every_link
def test_an_agent_may_join_between_the_two_losses_of_a_step(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_gan, str(stop), folder=tmp_path, link=link) as run:
        run.processes[1].wait("stepped", step=4)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 3, 3)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])


def train_with_codec(agent: Agent, life: int, stop: str, codec: str) -> dict[str, Any]:
    return train_until_stopped(agent, life, stop, strategy=f"allreduce(codec={codec})")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("codec", ["feedback(topk(0.1))", "feedback(lowrank(1))", "int8(stochastic=true)"])
@pytest.mark.parametrize("link", ["tcp", "shm"])
def test_with_a_codec_survivors_and_joining_agents_stay_equal(codec: str, link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_with_codec, str(stop), codec, folder=tmp_path, link=link) as run:
        run.processes[1].wait("stepped", step=4)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        again = run.start(1)
        again.wait("healed")
        again.wait("stepped", step=run.processes[0].events("stepped")[-1]["step"] + 3)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])


@pytest.mark.proof
@every_link
def test_two_agents_may_join_at_once(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(5, train_until_stopped, str(stop), folder=tmp_path, link=link) as run:
        for label in (3, 4):
            run.processes[label].wait("stepped")
            run.processes[label].signal(signal.SIGKILL)
        wait_for_members(run, 0, 1, 2)
        joinings = [run.start(label) for label in (3, 4)]
        for life in joinings:
            life.wait("healed")
        stop.touch()
        ends = run.results()
    assert ends[3:5] == [KILLED, KILLED]
    check_equal_ends(ends[:3] + ends[5:], [0, 1, 2, 3, 4])


@pytest.mark.proof
@every_link
def test_an_agent_that_dies_while_it_joins_costs_nothing(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_until_stopped, str(stop), "1 1 load_state", folder=tmp_path, link=link) as run:
        run.processes[1].wait("stepped")
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1)
        entered = run.processes[0].wait("view", labels=[0, 2, 1], number=3)
        run.processes[0].wait("view", labels=[0, 2], number=4)
        last = run.start(1)
        last.wait("healed")
        stop.touch()
        ends = run.results()
    assert entered["entry"] > 1
    assert [ends[1], ends[3]] == [KILLED, KILLED]
    check_equal_ends([ends[0], ends[2], ends[4]], [0, 1, 2])


@pytest.mark.sampled(1)
@every_link
def test_the_agent_that_sends_the_state_may_die(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(4, train_until_stopped, str(stop), "0 0 snapshot", folder=tmp_path, link=link) as run:
        run.processes[3].wait("stepped")
        run.processes[3].signal(signal.SIGKILL)
        run.processes[1].wait("view", labels=[0, 1, 2])
        joining = run.start(3)
        joining.wait("healed")
        run.processes[1].wait("view", labels=[1, 2, 3])
        stop.touch()
        ends = run.results()
    assert [ends[0], ends[3]] == [KILLED, KILLED]
    check_equal_ends([ends[1], ends[2], ends[4]], [1, 2, 3])


@pytest.mark.proof
@every_link
@pytest.mark.parametrize("rule", ["mean", "broadcast"])
def test_buffers_stay_equal_when_the_first_agent_dies(rule: str, link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_until_stopped, str(stop), "0 0 step", rule, folder=tmp_path, link=link) as run:
        run.processes[1].wait("view", labels=[1, 2])
        stop.touch()
        ends = run.results()
    assert ends[0] == KILLED
    check_equal_ends(ends[1:], [1, 2])


def leave_early(agent: Agent, life: int, stop: str) -> Any:
    """Agent 1 leaves, and its script continues, for example to save the model."""
    if agent.label != 1:
        return train_until_stopped(agent, life, stop)
    agent.leave()
    while not Path(stop).exists():
        time.sleep(0.01)
    return "went on"


@pytest.mark.proof
@every_link
def test_a_script_may_continue_after_its_agent_has_left(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, leave_early, str(stop), folder=tmp_path, link=link) as run:
        wait_for_members(run, 0, 2)
        run.processes[2].wait("stepped", step=3)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == "went on"
    check_equal_ends(ends, [0, 2])


# Stopped, and gone on


@pytest.mark.sampled(1)
@pytest.mark.parametrize("who", ["both", "trainer"])
def test_a_suspended_agent_is_excluded_and_rejoins_with_the_others_state(who: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_until_stopped, str(stop), folder=tmp_path) as run:
        life = run.processes[1]
        life.wait("stepped", step=3)
        life.signal(signal.SIGSTOP) if who == "both" else os.kill(life.child.pid, signal.SIGSTOP)
        wait_for_members(run, 0, 2)
        life.signal(signal.SIGCONT)
        life.wait("healed")
        stop.touch()
        check_equal_ends(run.results(), [0, 1, 2])


def test_with_shared_memory_a_suspended_agent_is_killed(tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_until_stopped, str(stop), folder=tmp_path, link="shm") as run:
        life = run.processes[1]
        life.wait("stepped", step=3)
        life.signal(signal.SIGSTOP)
        wait_for_members(run, 0, 2)
        life.signal(signal.SIGCONT)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 2])


# The coordinator


@pytest.mark.sampled(1)
@every_link
def test_the_coordinator_may_be_killed_and_then_an_agent(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(4, train_until_stopped, str(stop), folder=tmp_path, link=link) as run:
        run.processes[0].wait("stepped", step=3)
        run.kill_coordinator()
        run.processes[3].wait("view", number=2, labels=[0, 1, 2, 3])
        run.processes[0].signal(signal.SIGKILL)
        run.processes[3].wait("view", labels=[1, 2, 3])
        stop.touch()
        ends = run.results()
    assert ends[0] == KILLED
    check_equal_ends(ends[1:], [1, 2, 3])


# In words


def another_model(agent: Agent, life: int, stop: str) -> dict[str, Any]:
    return train_until_stopped(agent, life, stop, width=17 if life else 16)


@pytest.mark.sampled(1)
@every_link
def test_a_joining_agent_with_another_model_gets_an_error_and_the_others_continue(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, another_model, str(stop), folder=tmp_path, link=link) as run:
        run.processes[2].wait("stepped")
        run.processes[2].signal(signal.SIGKILL)
        wait_for_members(run, 0, 1)
        stranger = run.start(2)
        stranger.wait("leave")
        stop.touch()
        ends = run.results()
    assert isinstance(ends[3], Refused) and "agent 2 cannot join the run" in str(ends[3])
    check_equal_ends(ends[:2], [0, 1])


def test_if_a_majority_dies_the_others_wait_for_it_by_name(tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    environ = {"STRETTO_STATE": str(tmp_path)}
    with running(4, train_until_stopped, str(stop), folder=tmp_path, environ=environ) as run:
        run.processes[3].wait("stepped", step=3)
        for label in (0, 1, 2):
            run.processes[label].signal(signal.SIGKILL)
        assert "agents 0, 1, 2" in run.wait_for_coordinator_message("training waits for")
        again = [run.start(label) for label in (0, 1, 2)]
        for life in again:
            life.wait("healed")
        stop.touch()
        ends = run.results()
    assert ends[:3] == [KILLED] * 3
    check_equal_ends(ends[3:], [0, 1, 2, 3])


def test_with_min_agents_a_minority_continues(tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    environ = {"STRETTO_MIN_AGENTS": "1"}
    with running(4, train_until_stopped, str(stop), folder=tmp_path, environ=environ) as run:
        run.processes[3].wait("stepped", step=3)
        for label in (0, 1, 2):
            run.processes[label].signal(signal.SIGKILL)
        run.processes[3].wait("view", labels=[3])
        stop.touch()
        ends = run.results()
    assert ends[:3] == [KILLED] * 3
    check_equal_ends(ends[3:], [3])
