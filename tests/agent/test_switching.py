"""Changing the strategy during the training: what is kept, and what happens with deaths and checkpoints."""

from __future__ import annotations

import itertools
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import (
    BATCH,
    KILLED,
    check_equal_ends,
    data,
    every_link,
    kill_this_agent,
    model,
    nearly_equal,
    wait_for_batches,
    wait_for_members,
)
from support.processes import agents, running
from support.strategy_changes import check_all_changes, train_with_each
from support.trainings import weights
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.core.registry import parse
from stretto.simulation import SimulatedCluster, SimulationOptions, draw_run

pytestmark = pytest.mark.network


def train(
    agent: Agent, strategies: dict[int, str], momentum: float = 0.0, place: str | None = None, steps: int = 1000
) -> Any:
    """Train two epochs, or ``steps`` steps. After the steps in ``strategies`` one agent asks for another strategy."""
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=momentum)
    net, optimizer = agent.prepare(net, optimizer, strategy=strategies[0])
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    resumed = agent.checkpoint(place, every=1000.0) if place else False
    had = []
    for x, y, _ in itertools.islice(shard, steps):
        had.append(str(agent.strategy))
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if agent.label == shard.batches_drawn % agent.size and shard.batches_drawn in strategies:
            agent.switch(strategies[shard.batches_drawn])
    return {
        "resumed": resumed,
        "digest": agent.digest(),
        "weights": weights(net),
        "proof": shard.proof(),
        "had": had,
    }


@pytest.mark.proof
@every_link
@pytest.mark.parametrize("between", ["local_sgd(1)", "bsp"])
def test_switching_between_equivalent_strategies_changes_nothing(between: str, link: str) -> None:
    """With momentum too: the mean of the agents' momenta is the momentum of the mean gradients. Servers receive it."""
    changing = agents(3, train, {0: "allreduce", 3: between, 7: "allreduce"}, 0.9, link=link)
    steady = agents(3, train, {0: "allreduce"}, 0.9, link=link)
    assert len({life["digest"] for life in changing}) == 1
    assert set(changing[0]["had"]) == {"allreduce", between}
    assert nearly_equal(changing[0]["weights"], steady[0]["weights"])
    assert changing[0]["proof"] == steady[0]["proof"]


def test_switching_keeps_the_outer_momentum() -> None:
    """It is scaled to the number of steps between two exchanges."""
    changing, steady = (
        agents(2, train, s) for s in ({0: "diloco(3)", 3: "diloco(3, topology=ring)"}, {0: "diloco(3)"})
    )
    assert set(changing[0]["had"]) == {"diloco(3)", "diloco(3, topology=ring)"}
    assert nearly_equal(changing[0]["weights"], steady[0]["weights"])


def train_with_constant_gradients(agent: Agent, before: str, after: str) -> Any:
    """The gradients do not depend on the weights, so the final weights show whether every gradient was applied."""
    net = torch.nn.Linear(4, 3, dtype=torch.float64)
    torch.nn.init.zeros_(net.weight)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.25), strategy=before)
    directions = torch.arange(12.0, dtype=torch.float64).view(3, 4).roll(agent.rank)
    for step in range(8):
        (net.weight * directions).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 4 and agent.rank == 1:
            agent.switch(after)
    agent.synchronize()
    return weights(net)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("allreduce(codec=feedback(topk(0.25)))", "local_sgd(1)"),
        ("allreduce(codec=feedback(topk(0.25)))", "allreduce"),
        ("local_sgd(1, codec=feedback(topk(0.25)))", "allreduce"),
        ("local_sgd(1, codec=feedback(topk(0.25)))", "local_sgd(2)"),
    ],
)
def test_switching_keeps_compression_residuals(before: str, after: str) -> None:
    lives = agents(2, train_with_constant_gradients, before, after)
    whole = agents(2, train_with_constant_gradients, "allreduce", "allreduce")
    assert lives[0] == lives[1]
    assert nearly_equal(lives[0], whole[0], within=1e-6)


def test_an_agent_alone_can_switch_strategies() -> None:
    with join(environ={}) as alone:
        changing = train(alone, {0: "allreduce", 3: "diloco(4)", 12: "gossip_sgd", 20: "allreduce"}, 0.9)
    assert len(set(changing["had"])) == 4 - 1
    assert "exactly once in each of 2 epochs" in changing["proof"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("link", "kinds"),
    [
        ("tcp", "allreduce; delayed; diloco(2); streaming_diloco(4, 2, 2); easgd(2); gossip_sgd(settle=3); asp"),
        ("shm", "allreduce; delayed; diloco(2); asp"),
    ],
    ids=["tcp", "shm"],
)
def test_after_any_switch_agents_are_equal_and_samples_are_trained_once(link: str, kinds: str) -> None:
    """``tests/proofs/test_tour.py`` does this with every strategy."""
    check_all_changes(kinds.split("; "), link)


def test_an_agent_that_got_no_batch_from_servers_has_skipped_none() -> None:
    """The next switch is requested at once, so usually only one agent trains with asp."""
    first, *others = agents(3, train_with_each, ["allreduce", "asp", "allreduce", "delayed"])
    assert others == [first, first] and "left out" not in first["proof"]


SEEDS = 12


@pytest.mark.proof
@pytest.mark.parametrize("first", ["allreduce", "local_sgd(3)", "async_gossip(settle=3)"])
def test_if_an_agent_fails_during_a_switch_all_others_change_or_none(first: str) -> None:
    """In simulated runs whose agents ask for another strategy all the time. A failure names its seed."""
    changes = [parse(text, "strategy") for text in (first, "delayed", "diloco(2)", "gossip_sgd(settle=3)", "easgd(2)")]
    ended = 0
    for seed in range(SEEDS):
        size, faults = draw_run(seed, SimulationOptions("storm"))
        world = SimulatedCluster(seed, changes[0], size, faults, changes=changes)
        try:
            world.run()
        except Exception as e:
            e.add_note(f"seed {seed}, {size} agents\n" + "\n".join(map(str, faults)))
            raise
        ended += world.outcome == "ended"
    assert ended > SEEDS * 3 // 4, "in most storms somebody lives who has the model"


# Checkpoints


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [3, 1])
@pytest.mark.parametrize("steps", [4, 7])
@pytest.mark.parametrize(
    "after",
    [
        "local_sgd(4, topology=ring)",
        "streaming_diloco(4, 2, 2, topology=ring)",
        "allreduce(codec=topk(0.1), topology=ring)",
    ],
)
def test_a_checkpoint_after_a_switch_resumes_exactly(after: str, steps: int, size: int, tmp_path: Path) -> None:
    """The resumed run uses the strategy of the checkpoint, whatever the script says."""
    before = "allreduce(codec=feedback(topk(0.1)), topology=ring)"
    place = str(tmp_path / "saved")
    agents(size, train, {0: before, 3: after}, 0.9, place, steps)
    lives = agents(size, train, {0: before}, 0.9, place)
    whole = agents(size, train, {0: before, 3: after}, 0.9)
    assert all(life.pop("resumed") for life in lives) and not any(life.pop("resumed") for life in whole)
    for life, other in zip(lives, whole, strict=True):
        had, all_of_it = life.pop("had"), other.pop("had")
        assert had == all_of_it[-len(had) :]
    assert lives == whole


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("before", "after"), [("bsp", "allreduce"), ("allreduce", "bsp"), ("local_sgd(1)", "bsp")])
@pytest.mark.parametrize(("size", "then"), [(3, 3), (3, 1), (1, 3)])
def test_resuming_with_another_strategy_keeps_the_optimizer_state(
    before: str, after: str, size: int, then: int, tmp_path: Path
) -> None:
    """All these strategies equal allreduce, provided that the momentum is not lost."""
    place = str(tmp_path / "saved")
    agents(size, train, {0: before}, 0.9, place, 4)
    lives = agents(then, train, {0: after}, 0.9, place)
    assert all(life["resumed"] and life["had"][-1] == after for life in lives)
    if size == then:
        assert nearly_equal(lives[0]["weights"], agents(size, train, {0: "allreduce"}, 0.9)[0]["weights"])


# Deaths and newcomers


def stay(agent: Agent, life: int, stop: str, before: str, after: str, dies: str = "") -> Any:
    """Train until the file ``stop`` exists. Ask for the strategy ``after`` when the file beside it exists.

    Agent 1 dies, in its first life, in the call ``dies`` during its switch.
    """
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=before)
    shard = agent.shard(data(), BATCH, epochs=100_000, seed=3)
    if dies and (agent.label, life) == (1, 0):
        setattr(agent._components.peers, dies, lambda *_, **__: kill_this_agent())
    for x, y, _ in shard:
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped", drawn=shard.batches_drawn, strategy=str(agent.strategy))
        if agent.label == 0 and Path(f"{stop}.switch").exists():
            agent.switch(after)
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)
    agent.synchronize()
    return {
        "digest": agent.digest(),
        "ledger": shard.proof(),
        "labels": list(agent.members.labels),
        "strategy": str(agent.strategy),
    }


PAIRS = [
    ("allreduce", "local_sgd(5)"),
    ("diloco(5)", "allreduce"),
    ("allreduce", "gossip_sgd(settle=5)"),
    ("async_gossip(settle=5)", "streaming_diloco(6, 3, 2)"),
    ("delayed", "bsp"),
    ("bsp", "diloco(5)"),
]


@pytest.mark.proof
@pytest.mark.parametrize(("before", "after"), PAIRS)
def test_an_agent_that_joins_after_a_switch_uses_the_new_strategy(before: str, after: str, tmp_path: Path) -> None:
    """Its script names the first strategy."""
    stop = tmp_path / "stop"
    with running(3, stay, str(stop), before, after, folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        Path(f"{stop}.switch").touch()
        run.processes[2].wait("stepped", strategy=after)
        run.start(1).wait("stepped", strategy=after)
        wait_for_batches(run, 3, 7)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])
    assert ends[0]["strategy"] == after


@pytest.mark.proof
def test_an_agent_that_was_suspended_during_a_switch_uses_the_new_strategy(tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, stay, str(stop), "allreduce", "diloco(5)", folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGSTOP)
        wait_for_members(run, 0, 2)
        Path(f"{stop}.switch").touch()
        run.processes[2].wait("stepped", strategy="diloco(5)")
        run.processes[1].signal(signal.SIGCONT)
        run.processes[1].wait("stepped", strategy="diloco(5)")
        wait_for_batches(run, 1, 7)
        stop.touch()
        check_equal_ends(run.results(), [0, 1, 2])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("before", "after", "dies"),
    [
        *((*pair, "choose_text") for pair in PAIRS),
        ("diloco(5)", "allreduce", "broadcast_tensors"),
        ("diloco(5)", "bsp", "set_strategy"),
    ],
)
def test_a_death_during_a_switch_does_not_prevent_it(before: str, after: str, dies: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    Path(f"{stop}.switch").touch()
    with running(3, stay, str(stop), before, after, dies, folder=tmp_path) as run:
        run.processes[0].wait("stepped", strategy=after)
        wait_for_batches(run, 0, 7)
        stop.touch()
        ends = run.results()
    check_equal_ends([end for end in ends if end != KILLED], [0, 2] if KILLED in ends else [0, 1, 2])
