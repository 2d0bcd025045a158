"""``auto`` leaves ``allreduce`` right after one very slow exchange."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import (
    BATCH,
    KILLED,
    data,
    kill_this_agent,
    model,
    wait_for_batches,
    wait_for_joining_agent,
    wait_for_members,
)
from support.processes import agents, running
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.autotune import pace
from stretto.autotune.long_waits import LongWaits

pytestmark = pytest.mark.network
SLOW_STEP = 6


def prepared(agent: Agent) -> Any:
    """Steps seem to take 100 s, with little waiting. Only the first review is a regular one."""
    measure = pace.PaceMeter.pace
    pace.PaceMeter.pace = lambda *args: measure(*args)._replace(work=100.0, waits=(0.01,))
    pace.PaceMeter.is_review_due = property(
        lambda meter: meter._steps > 0 and agent._components.position.committed_steps < 3
    )
    net = model()
    return agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="auto")


def train(agent: Agent, waits: list[float], has_loader: bool = True) -> list[str]:
    """Each agent seems to wait for its ``waits`` in one step. Returns the strategy of each step."""
    (net, optimizer), used = prepared(agent), []
    for x, y, _ in agent.shard(data(), BATCH, epochs=9) if has_loader else [data()] * 9:
        used.append(str(agent.strategy))
        if len(used) == SLOW_STEP:
            agent._components.communicator.waiting_seconds += waits[agent.rank]
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if len(used) > SLOW_STEP:
            break
    agent.synchronize()
    return used


@pytest.mark.parametrize(("has_loader", "link"), [(True, "tcp"), pytest.param(False, "shm", marks=pytest.mark.proof)])
def test_the_step_after_a_very_slow_exchange_has_another_strategy(has_loader: bool, link: str) -> None:
    first, second = agents(2, train, [900.0, 900.0], has_loader, link=link)
    assert first == second and first[:-1] == ["allreduce"] * SLOW_STEP and first[-1].startswith("diloco")


@pytest.mark.proof
@pytest.mark.parametrize("waits", [[900.0, 0.0], [50.0, 50.0]])
def test_waiting_for_a_straggler_or_for_less_than_a_step_changes_nothing(waits: list[float]) -> None:
    assert agents(2, train, waits) == [["allreduce"] * (SLOW_STEP + 1)] * 2


def train_and_die(agent: Agent, life: int, stop: str) -> tuple[str, str, bool]:
    """Trains until the file ``stop`` exists. Agent 1 dies once. Each change of the members seems to take long."""
    sizes, check = [agent.size], LongWaits.check

    def wait_and_check(waits: LongWaits, work: float) -> bool:
        agent._components.communicator.waiting_seconds += 900.0 * (agent.size != sizes[-1])
        sizes.append(agent.size)
        return check(waits, work)

    LongWaits.check = wait_and_check
    net, optimizer = prepared(agent)
    shard = agent.shard(data(), BATCH, epochs=100_000)
    for x, y, _ in shard:
        if (agent.label, life, shard.batches_drawn) == (1, 0, 11):
            kill_this_agent()
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped")
        if agent.mean(float(Path(stop).exists())) > 0:
            break
    return agent.digest(), str(agent.strategy), len(sizes) > 5


@pytest.mark.proof
def test_an_agent_that_fails_and_returns_is_no_slow_network_and_takes_part_in_the_checks(tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_and_die, str(stop), folder=tmp_path) as run:
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 3, 12)
        stop.touch()
        stayed, killed, other, returned = run.results()
    assert killed == KILLED and returned == stayed == other and stayed[1:] == ["allreduce", True]


def train_counted_steps(agent: Agent, life: int, takes_mean: bool) -> str:
    """The script counts 20 steps, from 0 again after a restart. Agent 1 dies once."""
    net, optimizer = prepared(agent)
    for step, (x, y, _) in enumerate(agent.shard(data(), BATCH, epochs=100_000), 1):
        if (agent.label, life, step) == (1, 0, 8):
            kill_this_agent()
        if agent.label == 0 and step == 12:
            wait_for_joining_agent(agent)
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 20:
            break
    if takes_mean:
        agent.mean(1.0)
    return agent.digest()


@pytest.mark.proof
@pytest.mark.parametrize("takes_mean", [False, True])
def test_an_agent_that_returns_with_its_own_counter_ends_with_the_others(takes_mean: bool, tmp_path: Path) -> None:
    with running(3, train_counted_steps, takes_mean, folder=tmp_path) as run:
        run.processes[0].wait("waits")
        run.start(1)
        stayed, killed, other, returned = run.results()
    assert killed == KILLED and returned == stayed == other
