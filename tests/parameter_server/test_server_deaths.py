"""Every agent holds a part of the model, and any of them may die: the others have copies and continue."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from pushers import OPTIMIZERS
from support.dying_agents import (
    BATCH,
    KILLED,
    SAMPLES,
    data,
    every_link,
    kill_this_agent,
    model,
    wait_for_joining_agent,
)
from support.processes import DEADLINE, Run, running
from support.trainings import FEATURES
from torch import nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.data import ShardedLoader

pytestmark = pytest.mark.network
STRATEGIES = ["asp(slot=1024)", "ssp(2, slot=1024)", "bsp(slot=1024)", "delayed_nesterov(1, slot=1024)"]


def finish(agent: Agent, life: int, strategy: str, dies: dict[str, str], epochs: int) -> dict[str, Any]:
    """Train ``epochs`` epochs. ``dies``: by label ``"STEP MOMENT"``, in the agent's first life: after it drew a batch,
    or pushed.
    """
    net = model()
    net, optimizer = agent.prepare(net, OPTIMIZERS["momentum"](net.parameters()), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=epochs, seed=3)
    for x, y, numbers in shard:
        agent.event_log.event("drawn", step=shard.batches_drawn, samples=numbers.tolist())
        functional.cross_entropy(net(x), y).backward()
        for moment in ("drawn", "pushed"):
            if moment == "pushed":
                optimizer.step()
                agent.event_log.event("pushed", step=shard.batches_drawn)
            if life == 0 and dies.get(str(agent.label)) == f"{shard.batches_drawn} {moment}":
                kill_this_agent()
        if life == 0 and dies.get(str(agent.label)) == f"{shard.batches_drawn} leaves":
            agent.leave()
            return {}
        optimizer.zero_grad()
        time.sleep(0.001)
    return {
        "digest": agent.digest(),
        "proof": shard.proof(),
        "steps": agent.steps,
        "labels": sorted(agent.members.labels),
    }


def until(true: Callable[[], bool]) -> None:
    """Wait until the file exists."""
    ends = time.monotonic() + DEADLINE
    while not true():
        assert time.monotonic() < ends, "it did not come about"
        time.sleep(0.01)


def drawn(run: Run) -> Counter[int]:
    """How often every sample was drawn, in all lives."""
    events = [event for life in run.processes for event in life.events("drawn")]
    return Counter(sample for event in events for sample in event["samples"])


def last(run: Run, number: int) -> Counter[int]:
    """The samples of the last batch of a life."""
    return Counter(run.processes[number].events("drawn")[-1]["samples"])


def once_an_epoch(end: dict[str, Any], epochs: int) -> None:
    assert f"{SAMPLES} samples, each exactly once" in end["proof"]
    assert epochs == 1 or f"in each of {epochs} epochs" in end["proof"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("label", [0, 1, 2])
@pytest.mark.parametrize("moment", ["drawn", "pushed"])
def test_samples_that_a_dead_agent_did_not_push_are_trained_by_others(
    strategy: str, label: int, moment: str, tmp_path: Path
) -> None:
    """Samples that it pushed are not trained again, also if it was the first or last replica of a partition."""
    with running(3, finish, strategy, {str(label): f"3 {moment}"}, 2, folder=tmp_path) as run:
        ends = run.results()
        twice = drawn(run) - Counter(list(range(SAMPLES)) * 2)
        assert twice == (last(run, label) if moment == "drawn" else Counter())
    assert ends.pop(label) == KILLED and ends[0] == ends[1]
    once_an_epoch(ends[0], 2)
    assert ends[0]["labels"] == sorted({0, 1, 2} - {label})


def stay(agent: Agent, life: int, strategy: str, stop: str) -> dict[str, Any]:
    """Train passes of two epochs until the file ``stop`` exists."""
    net = nn.Sequential(nn.BatchNorm1d(FEATURES, dtype=torch.float64), *model())
    net, optimizer = agent.prepare(net, OPTIMIZERS["momentum"](net.parameters()), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    proofs = []
    while not proofs or agent.mean(float(Path(stop).exists())) == 0:
        for x, y, _ in shard:
            functional.cross_entropy(net(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            agent.event_log.event("stepped", drawn=len(proofs))
            time.sleep(0.03)
        proofs.append(shard.proof())
    once = f"{SAMPLES} samples, each exactly once in each of "
    return {
        "digest": agent.digest(),
        "once": all(once in proof for proof in proofs),
        "proof": proofs[-1],
        "passes": len(proofs),
        "labels": sorted(agent.members.labels),
    }


@pytest.mark.sampled(1)
@every_link
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_agents_that_die_and_restart_in_turn_continue_to_train(strategy: str, link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(4, stay, strategy, str(stop), folder=tmp_path, link=link) as run:
        for number, label in enumerate((0, 2, 1)):
            run.processes[label].wait("stepped")
            run.processes[label].signal(signal.SIGKILL)
            run.processes[3].wait("view", number=2 + 2 * number)
            run.start(label).wait("healed")
            run.processes[-1].wait("stepped")
        stop.touch()
        ends = run.results()
    assert ends[:3] == [KILLED] * 3
    assert all(isinstance(end, dict) and end["once"] for end in ends[3:]), ends
    assert all(end == ends[3] for end in ends[3:]), ends
    assert ends[3]["labels"] == [0, 1, 2, 3]


@pytest.mark.proof
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_a_restarted_agent_joins_the_pass_that_the_others_are_in(
    how: signal.Signals, seed: int, strategy: str, tmp_path: Path
) -> None:
    """Four times, within a pass or between two."""
    stop, random = tmp_path / "stop", Random(seed)
    with running(4, stay, strategy, str(stop), folder=tmp_path) as run:
        lives = dict(enumerate(run.processes))
        for number in range(2, 10, 2):
            label = random.randrange(4)
            lives[label].wait("stepped")
            time.sleep(0.15 * random.random())
            healed = 0 if how == signal.SIGKILL else len(lives[label].events("healed"))
            lives[label].signal(how)
            lives[(label + 1) % 4].wait("view", number=number)
            if how == signal.SIGKILL:
                lives[label] = run.start(label)
            else:
                lives[label].signal(signal.SIGCONT)
            until(lambda: len(lives[label].events("healed")) > healed)  # noqa: B023
            steps = len(lives[label].events("stepped"))
            until(lambda: len(lives[label].events("stepped")) > steps)  # noqa: B023
        stop.touch()
        ends = [end for end in run.results() if end != KILLED]
    assert len(ends) == 4 and all(isinstance(end, dict) and end["once"] for end in ends), ends
    assert all(end == ends[0] for end in ends), ends


def take_turns(agent: Agent, life: int, strategy: str, stop: str) -> dict[str, Any]:
    """Train an epoch of one dataset, then epochs of another one and of the first in turn, until the file ``stop``
    exists.
    """
    net = model()
    net, optimizer = agent.prepare(net, OPTIMIZERS["momentum"](net.parameters()), strategy=strategy)

    def train(shard: ShardedLoader) -> None:
        for x, y, _ in shard:
            functional.cross_entropy(net(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            agent.event_log.event("stepped", samples=shard.ledger.samples)
            time.sleep(0.03)

    first = agent.shard(data(), BATCH, seed=3)
    train(first)
    second = agent.shard(tuple(x[:40] for x in data()), BATCH, seed=4)
    while agent.mean(float(Path(stop).exists())) == 0:
        train(second)
        train(first)
    return {"digest": agent.digest(), "proofs": [first.proof(), second.proof()]}


@pytest.mark.proof
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_an_agent_that_returns_while_others_train_another_dataset_trains_it_too(strategy: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, take_turns, strategy, str(stop), folder=tmp_path) as run:
        run.processes[1].wait("stepped", samples=40)
        run.processes[1].signal(signal.SIGKILL)
        run.processes[2].wait("view", number=2)
        run.start(1).wait("stepped", samples=40)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED and all(end == ends[0] for end in ends), ends
    assert isinstance(ends[0], dict), ends
    for samples, proof in zip((SAMPLES, 40), ends[0]["proofs"], strict=True):
        assert f"{samples} samples, each exactly once" in proof and "left out" not in proof


@pytest.mark.proof
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_two_agents_may_die_at_once_if_a_third_has_copies(strategy: str, tmp_path: Path) -> None:
    many = strategy.replace("slot", "replicas=3, slot")
    with running(
        4, finish, many, {"0": "3 drawn", "2": "3 drawn"}, 2, folder=tmp_path, environ={"STRETTO_MIN_AGENTS": "1"}
    ) as run:
        ends = run.results()
        assert drawn(run) - Counter(list(range(SAMPLES)) * 2) == last(run, 0) + last(run, 2)
    assert [ends[0], ends[2]] == [KILLED] * 2 and ends[1] == ends[3]
    once_an_epoch(ends[1], 2)


@pytest.mark.sampled(1)
@every_link
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_if_all_replicas_of_a_partition_die_agents_continue_from_values_they_received(
    strategy: str, link: str, tmp_path: Path
) -> None:
    few = strategy.replace("slot", "replicas=1, slot")
    with running(
        4,
        finish,
        few,
        {"0": "3 drawn", "2": "3 drawn"},
        2,
        folder=tmp_path,
        link=link,
        environ={"STRETTO_MIN_AGENTS": "1"},
    ) as run:
        ends = run.results()
        lost = {event["lost"] for life in run.processes for event in life.events("recovered")}
    assert [ends[0], ends[2]] == [KILLED] * 2 and ends[1] == ends[3]
    assert lost and lost <= {"agent 0", "agent 2", "agents 0, 2"}
    once_an_epoch(ends[1], 2)


@pytest.mark.proof
@every_link
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_agents_that_leave_together_hand_over_their_partitions(strategy: str, link: str, tmp_path: Path) -> None:
    with running(4, finish, strategy, {"0": "3 leaves", "2": "3 leaves"}, 2, folder=tmp_path, link=link) as run:
        ends = run.results()
        assert drawn(run) == Counter(list(range(SAMPLES)) * 2)
    assert ends[0] == ends[2] == {} and ends[1] == ends[3]
    once_an_epoch(ends[1], 2)
    assert ends[1]["labels"] == [1, 3]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_paused_agent_returns_with_the_shared_weights(strategy: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, stay, strategy, str(stop), folder=tmp_path) as run:
        for label in (1, 0):
            run.processes[label].wait("stepped")
            run.processes[label].signal(signal.SIGSTOP)
            run.processes[2].wait("view", number=2 if label else 4)
            run.processes[label].signal(signal.SIGCONT)
            run.processes[label].wait("healed")
            steps = len(run.processes[label].events("stepped"))
            until(lambda: len(run.processes[label].events("stepped")) > steps)  # noqa: B023  it is in the others' pass again
        stop.touch()
        ends = run.results()
    assert all(isinstance(end, dict) and end["once"] for end in ends), ends
    assert all(end == ends[0] for end in ends) and ends[0]["labels"] == [0, 1, 2], ends


def stand_at_the_end(agent: Agent, life: int) -> dict[str, Any]:
    """Train one epoch. Agent 0 keeps its last batch until an agent asks to join; then all agents compare a value."""
    net = model()
    net, optimizer = agent.prepare(net, OPTIMIZERS["momentum"](net.parameters()), strategy="asp")
    shard = agent.shard(data(), BATCH, seed=3)
    for x, y, numbers in shard:
        agent.event_log.event("drawn", step=shard.batches_drawn, samples=numbers.tolist())
        if agent.label == 1:
            kill_this_agent()
        if (agent.label, shard.batches_drawn) == (0, 2):
            wait_for_joining_agent(agent)
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"digest": agent.digest(), "proof": shard.proof(), "mean": agent.mean(float(agent.rank))}


@pytest.mark.proof
@every_link
def test_an_agent_that_joins_after_training_ends_with_the_others(link: str, tmp_path: Path) -> None:
    """It takes part in whatever the others do next."""
    with running(3, stand_at_the_end, folder=tmp_path, link=link) as run:
        until(lambda: len(drawn(run)) == SAMPLES)
        run.start(1)
        ends = run.results()
    assert ends.pop(1) == KILLED
    assert all(end == ends[0] for end in ends) and ends[0]["mean"] == 1.0, ends
    once_an_epoch(ends[0], 1)
