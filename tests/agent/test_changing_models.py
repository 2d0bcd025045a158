"""Scripts unfreeze, add or replace layers after ``prepare()``, on all agents or by mistake on one."""

from __future__ import annotations

import itertools
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from support.changing_models import (
    CHANGE_STEP,
    CHANGES,
    SAMPLES,
    data,
    flat_weights,
    layer,
    make_sgd,
    model,
    steps,
    train_alone,
)
from support.dying_agents import KILLED, check_equal_ends, every_link, nearly_equal, wait_for_batches, wait_for_members
from support.processes import agents, running
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import Disagreement, UsageError

pytestmark = pytest.mark.network
COUNT = 12


def train_each(agent: Agent) -> Any:
    """Train several models, one after the other, each with another kind of change. Each agent has its part of the
    samples.
    """
    x, y = (whole[agent.rank :: agent.size] for whole in data())
    ends = {}
    for change, (frozen, _) in CHANGES.items():
        net = model(*frozen)
        net, optimizer = agent.prepare(net, make_sgd(net, change))
        for _ in steps(change, net, optimizer, [(x, y)] * COUNT):
            pass
        ends[change] = flat_weights(net)
    return agent.digest(), ends


@pytest.mark.sampled(1)
@every_link
def test_unfrozen_layers_are_exchanged_from_the_same_step_on(link: str) -> None:
    (digest, ends), *others = agents(2, train_each, link=link)
    assert [other[0] for other in others] == [digest]
    for change in CHANGES:
        assert nearly_equal(ends[change], train_alone(change, COUNT)), change


def train(
    agent: Agent, strategy: str, change: str, by: int | None = None, place: str | None = None, most: int = 1000
) -> Any:
    """Train with agent.shard(). All agents change the layers, or only the agent ``by``."""
    net = model(*CHANGES[change][0])
    optimizer = make_sgd(net, change)
    agent.prepare(net, optimizer, strategy=strategy, grow=lambda: CHANGES[change][1](net, optimizer))
    batches = agent.shard(data(), SAMPLES // agent.size, epochs=COUNT, seed=3)
    if place is not None:
        agent.checkpoint(place, every=1000.0)
    change = change if by in (None, agent.rank) else "nothing"
    for _ in itertools.islice(steps(change, net, optimizer, batches, first=agent.steps), most):
        pass
    return agent.digest(), flat_weights(net), batches.proof()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("strategy", "change", "link", "late"),
    [
        ("local_sgd(1)", "adapt", "tcp", 0),
        ("bsp", "add", "tcp", 1),
        ("bsp", "replace", "shm", 1),
    ],
)
def test_strategies_equal_to_allreduce_stay_equal_when_layers_are_unfrozen(
    strategy: str, change: str, link: str, late: int
) -> None:
    """With parameter servers the new layers begin one step later."""
    lives = agents(2, train, strategy, change, link=link)
    assert lives[0] == lives[1]
    assert nearly_equal(lives[0][1], train_alone(change, COUNT, late=late))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("strategy", "change", "link"),
    [
        ("allreduce(codec=feedback(topk(0.3)))", "replace", "shm"),
        ("delayed", "add", "tcp"),
        ("streaming_diloco(4, 2, 2)", "unfreeze", "shm"),
        ("gossip_sgd(settle=3)", "adapt", "tcp"),
        ("asp", "unfreeze", "shm"),
    ],
)
def test_agents_end_with_equal_weights_when_layers_change_with_any_strategy(
    strategy: str, change: str, link: str
) -> None:
    lives = agents(2, train, strategy, change, link=link)
    assert lives[0] == lives[1]
    assert f"exactly once in each of {COUNT} epochs" in lives[0][2]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("strategy", "link"), [("allreduce", "shm"), ("allreduce", "tcp"), ("local_sgd(2)", "shm"), ("bsp", "tcp")]
)
def test_a_layer_added_by_one_agent_only_is_an_error_that_names_it(strategy: str, link: str) -> None:
    lives = agents(2, train, strategy, "add", 1, link=link, keep_errors=True)
    for error in lives:
        assert isinstance(error, Disagreement)
        assert "agent 1 differs" in str(error) and "5.weight [1, 1] trains" in str(error)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("strategy", "change", "link"),
    [
        ("allreduce(codec=feedback(topk(0.3)))", "unfreeze", "tcp"),
        ("allreduce", "adapt", "tcp"),
        ("diloco(3)", "thaw", "shm"),
        ("bsp", "unfreeze", "tcp"),
    ],
)
def test_a_resumed_run_trains_the_same_layers(strategy: str, change: str, link: str, tmp_path: Path) -> None:
    """The resumed script starts as the first one did, and does not repeat the change."""
    agents(2, train, strategy, change, None, str(tmp_path), 8, link=link)
    lives = agents(2, train, strategy, change, None, str(tmp_path), link=link)
    assert [life[:2] for life in lives] == [life[:2] for life in agents(2, train, strategy, change, link=link)]


def train_gan(agent: Agent) -> Any:
    """Two networks that are frozen in turn at every step, as in a GAN. The second one is frozen when they are
    prepared.
    """
    torch.manual_seed(2)
    one, other = layer(4, 4), layer(4, 1)
    other.requires_grad_(False)
    optimizers = [make_sgd(one), make_sgd(other)]
    agent.prepare(one, other, *optimizers)
    laid, lay, step = list[int](), agent._components.switcher.exchange_new_parameters, 0
    agent._components.switcher.exchange_new_parameters = lambda group: (laid.append(step), lay(group))[1]
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(12, 4, generator=generator, dtype=torch.float64)[agent.rank :: agent.size]
    for step in range(COUNT):  # noqa: B007
        for net, rival, optimizer, sign in ((other, one, optimizers[1], 1), (one, other, optimizers[0], -1)):
            net.requires_grad_(True)
            rival.requires_grad_(False)
            optimizer.zero_grad()
            (sign * functional.softplus(other(one(x)))).mean().backward()
            optimizer.step()
    return agent.digest(), flat_weights(one) + flat_weights(other), laid


def test_freezing_networks_in_turn_changes_the_bucket_layout_only_once() -> None:
    lives = agents(2, train_gan)
    assert lives[0] == lives[1]
    assert max(lives[0][2]) <= 1
    with join(environ={}) as one:
        assert nearly_equal(lives[0][1], train_gan(one)[1])


def stay(agent: Agent, life: int, stop: str, strategy: str, change: str) -> Any:
    """Train until the file ``stop`` exists. After some steps all agents change what trains."""
    net = model(*CHANGES[change][0])
    optimizer = make_sgd(net, change)
    agent.prepare(net, optimizer, strategy=strategy, grow=lambda: CHANGES[change][1](net, optimizer))
    batches = agent.shard(data(), 4, epochs=100_000, seed=3)
    for _ in steps(change, net, optimizer, batches, first=1000 * life):
        agent.event_log.event(
            "stepped", drawn=batches.batches_drawn, layers=len(net), trains=net[0].weight.requires_grad
        )
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)
    agent.synchronize()
    return {"digest": agent.digest(), "ledger": batches.proof(), "labels": list(agent.members.labels)}


@pytest.mark.proof
@pytest.mark.parametrize(
    ("strategy", "change", "link"),
    [("allreduce", "thaw", "tcp"), ("allreduce", "add", "shm"), ("diloco(3)", "unfreeze", "tcp")],
)
def test_an_agent_that_joins_later_trains_the_unfrozen_layers_too(
    strategy: str, change: str, link: str, tmp_path: Path
) -> None:
    """Its script does not pass the step at which the others made the change."""
    stop = tmp_path / "stop"
    with running(3, stay, str(stop), strategy, change, folder=tmp_path, link=link) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1).wait("stepped", trains=True, layers=run.processes[0].events("stepped")[-1]["layers"])
        wait_for_batches(run, 3, 7)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])


def replace_optimizer(agent: Agent, strategy: str) -> Any:
    """After some steps the script creates another optimizer, for all layers."""
    net = model(0)
    optimizer = make_sgd(net, "thaw")
    agent.prepare(net, optimizer, strategy=strategy)
    x, y = (whole[agent.rank :: agent.size] for whole in data())
    for step in range(COUNT):
        if step == CHANGE_STEP:
            net[0].requires_grad_(True)
            optimizer = make_sgd(net)
        functional.mse_loss(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    agent.synchronize()
    return agent.digest(), flat_weights(net), optimizer in agent._state.stateful


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(1)"])
def test_a_new_optimizer_replaces_the_prepared_one(strategy: str) -> None:
    lives = agents(2, replace_optimizer, strategy)
    assert lives[0] == lives[1] and lives[0][2]
    with join(environ={}) as one:
        assert nearly_equal(lives[0][1], replace_optimizer(one, "allreduce")[1])


def finish_unfrozen(agent: Agent) -> str:
    """The last exchange contains only the parameters that trained before."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 2))
    net[0].requires_grad_(False)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="local_sgd(every=4)")
    for step, x in enumerate(agent.shard(torch.randn(60, 4), 60 // 10 // agent.size)):
        net[0].requires_grad_(step >= 9)
        net(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return agent.digest()


def test_layers_unfrozen_in_the_last_steps_end_equal() -> None:
    first, second = agents(2, finish_unfrozen)
    assert first == second


def test_parameters_that_cannot_be_exchanged_are_an_error() -> None:
    """Parameter servers use the prepared optimizer only; and a layer must belong to a prepared model."""
    with pytest.raises(UsageError, match="is another one: change the param groups of the first one"):
        agents(2, replace_optimizer, "bsp")
    with join(environ={}) as one:
        net, head = model(), layer(1, 1)
        net, optimizer = one.prepare(net, make_sgd(net))
        optimizer.add_param_group({"params": head.parameters()})
        head(net(data()[0])).mean().backward()
        with pytest.raises(UsageError, match="in no prepared model"):
            optimizer.step()
