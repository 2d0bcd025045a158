"""``diloco(outer=adaptive)``: when it adds momentum, and that all agents keep its state."""

from __future__ import annotations

from collections.abc import Iterable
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
    wait_for_members,
)
from support.processes import agents, running
from torch import Tensor
from torch.nn import functional

from stretto import diloco
from stretto.agent.agent import Agent
from stretto.errors import UsageError
from stretto.strategies.adaptive_outer import Adaptive

NOISE = torch.randn(40, 50_000, generator=torch.Generator().manual_seed(0))


def steps(means: Iterable[Tensor], agents: int = 2) -> Tensor:
    state, found = None, []
    for mean in means:
        step, state = Adaptive().update(mean, state, agents=agents)
        found.append(step)
    return torch.stack(found)


@pytest.mark.parametrize("sign", [1, -1], ids=["agree", "alternate"])
def test_pseudo_gradients_that_agree_or_alternate_are_applied_as_they_are(sign: int) -> None:
    means = torch.stack([sign**t * 3.0 + noise for t, noise in enumerate(NOISE[:8])])
    assert torch.equal(steps(means), means)


def test_a_weak_direction_under_noise_is_followed_faster() -> None:
    assert 2.5 < steps(0.1 + NOISE)[-10:].mean() / 0.1 < 4.5


def test_more_agents_add_more_momentum_up_to_twice_as_much() -> None:
    one, two, eight, many = (steps(NOISE[:6], agents) - NOISE[:6] for agents in (1, 2, 8, 100))
    assert two.any() and torch.equal(one, two) and torch.equal(eight, many)
    torch.testing.assert_close(eight, 2 * two)


def test_the_step_follows_a_falling_learning_rate_at_once() -> None:
    found = steps([*NOISE[:10], NOISE[10] / 100, 0 * NOISE[11]])
    assert found[-2].norm() < 2 * NOISE[10].norm() / 100 and not found[-1].any()


def test_rates_beside_an_outer_optimizer_are_refused() -> None:
    with pytest.raises(UsageError, match="does not use outer_lr"):
        diloco(outer_lr=1.0, outer="adaptive")


@pytest.mark.slow
def test_tensor_parallelism_knows_that_the_step_depends_on_the_whole_bucket() -> None:
    from stretto.parallel.copies import results_may_differ

    assert results_may_differ("diloco(outer=adaptive)") and not results_may_differ("diloco")


def train(agent: Agent, last: int, place: str = "", then: str = "") -> dict[str, Any]:
    """Changes to the strategy ``then`` after 8 batches."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.Adam(net.parameters(), 0.1), strategy="diloco(2, outer=adaptive)")
    shard = agent.shard(data(), BATCH, epochs=1000, seed=3)
    if place:
        agent.checkpoint(place, every=1000.0)
    for x, y, _ in shard:
        if then and shard.batches_drawn == 8:
            agent.switch(then)
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if shard.batches_drawn >= last:
            break
    state = agent.state_dict()["outers"][2]
    return {"digest": agent.digest(), **state, "velocity": state["velocity"].tolist()}


@pytest.mark.proof
@pytest.mark.network
def test_a_resumed_run_has_the_state_of_an_uninterrupted_one_on_all_agents(tmp_path: Path) -> None:
    agents(2, train, 10, str(tmp_path))
    resumed, whole = agents(2, train, 20, str(tmp_path)), agents(2, train, 20)
    assert resumed == whole == [whole[0]] * 2 and whole[0]["exchanges"] == 10


def move(agent: Agent) -> list[float]:
    """All agents have the same two pseudo-gradients, at a right angle. Returns the weights."""
    net = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 1.0), strategy="diloco(1, outer=adaptive)")
    for x in torch.eye(2):
        net(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return net.weight[0].tolist()


@pytest.mark.network
def test_the_outer_step_knows_the_number_of_agents() -> None:
    assert agents(3, move) == [pytest.approx((-steps(torch.eye(2), 3).sum(0)).tolist())] * 3


def train_and_die(agent: Agent, life: int, stop: str) -> dict[str, Any]:
    """Trains until the file ``stop`` exists. Agent 1 dies once, after five exchanges."""
    net = model()
    strategy = "diloco(2, outer=adaptive, codec=int4)"
    net, optimizer = agent.prepare(net, torch.optim.Adam(net.parameters(), 0.01), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=100_000, seed=3)
    for x, y, _ in shard:
        if (agent.label, life, shard.batches_drawn) == (1, 0, 11):
            kill_this_agent()
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped")
        if agent.mean(float(Path(stop).exists())) > 0:
            break
    agent.synchronize()
    state = agent.state_dict()["outers"][2]
    return {"digest": agent.digest(), **state, "velocity": state["velocity"].tolist()}


@pytest.mark.network
def test_an_agent_that_rejoins_gets_the_velocity_and_makes_the_same_outer_steps(tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_and_die, str(stop), folder=tmp_path) as run:  # (two agents add less momentum than three)
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 3, 8)
        stop.touch()
        stayed, killed, other, returned = run.results()
    assert killed == KILLED and returned == stayed == other and stayed["exchanges"] >= 9


@pytest.mark.network
@pytest.mark.proof
def test_the_velocity_survives_a_change_of_the_interval() -> None:
    before = agents(2, train, 8)[0]
    for after in agents(2, train, 9, "", "diloco(4, outer=adaptive)"):
        assert after["velocity"] == [2 * x for x in before["velocity"]]
