"""Agents train windows locally and push pseudo-gradients: every sample counts once, and all end with equal weights."""

from __future__ import annotations

import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from pushers import OPTIMIZERS, train
from slots import drawn
from support.dying_agents import BATCH, KILLED, SAMPLES, data, every_link, kill_this_agent, model
from support.processes import agents, running
from support.trainings import weights
from test_server_deaths import stay
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.checkpoint.packing import pack_new, unpack
from stretto.codecs import Identity
from stretto.core import TensorInfo
from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.parameter_server import OptimizerSpec, Partition, PartitionEntry, PartitionStore, Push, ServerOptions
from stretto.parameter_server.client import Client
from stretto.parameter_server.messages import BARRIER, GRANTED, PAUSE, PUSH, encode_numbers
from stretto.parameter_server.push_codec import PushCodec
from stretto.strategies.outer_optimizers import DelayedNesterov, Mean, Nesterov

network = pytest.mark.network
ALL_ONCE = Counter(list(range(SAMPLES)) * 2)


def trained(lives: list[dict[str, Any]]) -> Counter[int]:
    return Counter(sample for life in lives for batch in life["drawn"] for sample in batch)


# One slot


def shard(outer: Any, agents: int, staleness: int | None = None) -> PartitionStore:
    slot = Partition(0, 0, 0, 20, "float32", (PartitionEntry(0, 0, 20),))
    found = PartitionStore(slot, ServerOptions(staleness), OptimizerSpec.from_outer_optimizer(outer), torch.zeros(20))
    found.set_members(tuple(range(agents)))
    return found


def windows(number: float) -> torch.Tensor:
    return torch.tensor([number], dtype=torch.float64)


@pytest.mark.parametrize("agents", [1, 2, 3])
def test_pseudo_gradients_of_all_agents_equal_one_outer_step(agents: int) -> None:
    held, outer, at, remembered = shard(DelayedNesterov(), agents), Nesterov(), torch.zeros(20), None
    for clock in range(1, 5):
        drifts = [drawn(10 * clock + uid, 20) for uid in range(agents)]
        for uid, drift in enumerate(drifts):
            held.push(Push(uid, clock, held.version, 1.0, windows(1)), drift)
        step, remembered = outer.update(torch.stack(drifts).mean(0), remembered)
        at = at - step
        torch.testing.assert_close(held.values, at)


def test_a_partial_window_counts_as_a_part_of_an_outer_step() -> None:
    """Two halves of a window equal a whole one, if no other push comes between them."""
    halves, whole = shard(DelayedNesterov(), 2), shard(DelayedNesterov(), 2)
    for clock in range(1, 4):
        first, second, other = (drawn(10 * clock + i, 20) for i in range(3))
        halves.push(Push(0, 2 * clock - 1, halves.version, 1.0, windows(0.5)), first)
        halves.push(Push(0, 2 * clock, halves.version, 1.0, windows(0.5)), second)
        whole.push(Push(0, clock, whole.version, 1.0, windows(1)), first + second)
        for held in (halves, whole):
            held.push(Push(1, clock, held.version, 1.0, windows(1)), other)
        torch.testing.assert_close(halves.values, whole.values)


@pytest.mark.parametrize("outer", [Mean(), Nesterov(), DelayedNesterov()], ids=str)
def test_a_new_replica_continues_exactly_with_an_outer_optimizer(outer: Any) -> None:
    held = shard(outer, 3)
    for clock in range(1, 3):
        for uid in range(3 if clock == 1 else 1):
            held.push(Push(uid, clock, held.version, 1.0, windows(1)), drawn(clock * 10 + uid, 20))
    other = shard(outer, 3)
    other.load(unpack(pack_new(held.state())))
    held.move_values()
    for one in (held, other):
        for uid in (1, 2):
            one.push(Push(uid, 2, one.version, 1.0, windows(0.3)), drawn(uid, 20))
    assert torch.equal(held.values, other.values)


@pytest.mark.parametrize("outer", [Mean(), Nesterov(), DelayedNesterov()], ids=str)
@pytest.mark.parametrize("before", [0, 1, 2])
def test_an_outer_step_is_undone_exactly(outer: Any, before: int) -> None:
    held, other = shard(outer, 2, 0), shard(outer, 2, 0)
    for clock in range(1, before + 2):
        for one in (held, other):
            for uid in range(2):
                one.push(Push(uid, clock, one.version, 1.0, windows(1)), drawn(clock * 10 + uid, 20))
            if clock == before + 1 and one is held:
                held.roll_back(before)
                for uid in range(2):
                    held.push(Push(uid, clock, held.version, 1.0, windows(1)), drawn(clock * 10 + uid, 20))
    assert torch.equal(held.values, other.values)


@pytest.mark.parametrize("number", [0.0, -1.0, float("nan"), float("inf")])
def test_a_pseudo_gradient_of_no_windows_is_rejected(number: float) -> None:
    with pytest.raises(UsageError, match="must be dense, and of a positive number"):
        shard(DelayedNesterov(), 1).push(Push(0, 1, 0, 1.0, windows(number)), torch.zeros(20))


def test_staleness_0_with_pseudo_gradients_equals_diloco() -> None:
    with pytest.raises(UsageError, match=r"use diloco\(8\), or staleness=4"):
        parse("delayed_nesterov(8, staleness=0)", "strategy")


def test_an_agent_that_pushes_its_last_window_is_not_waited_for() -> None:
    """The push would make it active, so it announces again that it is not."""
    slot = Partition(0, 0, 0, 20, "float32", (PartitionEntry(0, 0, 20),))
    asked: list[tuple[int, float]] = []
    client = Client(
        7, [slot], ServerOptions(1), PushCodec(Identity(), [TensorInfo((20,), torch.float32)]), Own(), ended, ended
    )
    client.enter_world(lambda number, request, body: asked.append((request.kind, request.weight)), (7,), None)
    for number, about in enumerate((GRANTED, BARRIER)):
        client.request_lease(number, [2.0, 0.0, 1.0], wants_barrier=False, barriers=0)
        client.handle_samples_answer((encode_numbers(about, 0), torch.zeros(0, dtype=torch.uint8)))
    client.push(2, [1.0], -1, windows(0.5))
    found = [(kind, weight) for kind, weight in asked if kind in (PUSH, PAUSE)]
    assert found[-3:] == [(PAUSE, 0.0), (PUSH, 1.0), (PAUSE, 0.0)]


class Own:
    """A :class:`stretto.parameter_server.received_values.BufferLookup`."""

    def gradient(self, slot: Partition) -> tuple[torch.Tensor, ...]:
        return (torch.zeros(20),)

    def values(self, slot: Partition) -> torch.Tensor:
        return torch.zeros(20)


def ended(*_: object) -> None: ...


# Real agents


@pytest.mark.sampled(1)
@network
@pytest.mark.parametrize(
    ("strategy", "size", "link", "kind"),
    [
        ("delayed_nesterov(1)", 2, "tcp", "sgd"),
        ("delayed_nesterov(3)", 1, "tcp", "adamw"),
        ("delayed_nesterov(3, slot=1024)", 4, "shm", "momentum"),
        ("delayed_nesterov(2, staleness=1)", 3, "tcp", "adam"),
        ("delayed_nesterov(2, codec=feedback(topk(0.2)+int8), pull=int8)", 3, "tcp", "adamw"),
        ("delayed_nesterov(100, replicas=1)", 3, "shm", "sgd"),
    ],
)
def test_every_sample_is_trained_once_and_all_agents_end_with_equal_weights(
    strategy: str, size: int, link: str, kind: str
) -> None:
    lives = agents(size, train, strategy, kind, link=link)
    assert trained(lives) == ALL_ONCE
    assert all(f"{SAMPLES} samples, each exactly once in each of 2 epochs" in life["proof"] for life in lives)
    assert len({life["digest"] for life in lives}) == 1


def alone(agent: Agent, every: int, kind: str) -> Any:
    """One agent whose windows are applied by a plain outer step with rate 1, which equals training without servers."""
    net = model()
    text = f"delayed_nesterov({every}, 1.0, 0.0)" if every else "allreduce"
    net, optimizer = agent.prepare(net, OPTIMIZERS[kind](net.parameters()), strategy=text)
    for x, y, _ in agent.shard(data(), BATCH, epochs=2, seed=3):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return weights(net)


@pytest.mark.sampled(1)
@network
@pytest.mark.parametrize("kind", ["momentum", "adam"])
def test_an_agents_own_optimizer_continues_from_window_to_window(kind: str) -> None:
    (landed,), (plain,) = (agents(1, alone, every, kind) for every in (3, 0))
    for one, other in zip(landed, plain, strict=True):
        torch.testing.assert_close(torch.as_tensor(one), torch.as_tensor(other), rtol=1e-6, atol=1e-9)


def windowed(agent: Agent, life: int, dies: str) -> dict[str, Any]:
    """Train two epochs in windows of three batches. In its first life agent 0 dies at ``"STEP MOMENT"``, or leaves."""
    net = model()
    net, optimizer = agent.prepare(net, OPTIMIZERS["adam"](net.parameters()), strategy="delayed_nesterov(3, slot=1024)")
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    first = agent.label == 0 and life == 0
    for x, y, which in shard:
        agent.event_log.event("drawn", step=shard.batches_drawn, samples=which.tolist())
        functional.cross_entropy(net(x), y).backward()
        if first and dies == f"{shard.batches_drawn} drawn":
            kill_this_agent()
        optimizer.step()
        optimizer.zero_grad()
        if first and dies == f"{shard.batches_drawn} stepped":
            kill_this_agent()
        if first and dies == f"{shard.batches_drawn} leaves":
            agent.leave()
            return {}
    return {"digest": agent.digest(), "proof": shard.proof()}


@pytest.mark.sampled(1)
@network
@pytest.mark.parametrize(
    ("dies", "lost"),
    [("3 drawn", [1, 2, 3]), ("2 stepped", [1, 2]), ("3 stepped", []), ("4 stepped", [4]), ("4 leaves", [4])],
)
def test_only_unpushed_windows_of_a_lost_agent_are_trained_again(dies: str, lost: list[int], tmp_path: Path) -> None:
    with running(3, windowed, dies, folder=tmp_path) as run:
        ends = run.results()
        found = Counter(s for life in run.processes for event in life.events("drawn") for s in event["samples"])
        gone = [event["samples"] for event in run.processes[0].events("drawn") if event["step"] in lost]
    assert found - ALL_ONCE == Counter(s for batch in gone for s in batch)
    assert ends.pop(0) == ({} if "leaves" in dies else KILLED)
    assert ends[0] == ends[1] and f"{SAMPLES} samples, each exactly once in each of 2 epochs" in ends[0]["proof"]


@pytest.mark.sampled(1)
@network
@every_link
def test_agents_that_die_and_restart_in_turn_continue_to_train(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(4, stay, "delayed_nesterov(3, slot=1024)", str(stop), folder=tmp_path, link=link) as run:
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


# Checkpoints


@pytest.mark.proof
@network
@pytest.mark.parametrize(("before", "after"), [(3, 3), (3, 2), (1, 3)])
def test_a_run_resumes_where_all_agents_had_stopped(before: int, after: int, tmp_path: Path) -> None:
    place = str(tmp_path / "saved")
    first = agents(before, train, "delayed_nesterov(3, slot=1024)", "adam", 1, place)
    lives = agents(after, train, "delayed_nesterov(3, slot=1024)", "adam", 2, place)
    assert all(life["resumed"] for life in lives)
    assert {life["begun"]["digest"] for life in lives} == {life["digest"] for life in first}
    assert len({life["digest"] for life in lives}) == 1
    assert trained(first) == trained(lives) == Counter(range(SAMPLES))
    assert all(f"{SAMPLES} samples, each exactly once in each of 2 epochs" in life["proof"] for life in lives)


@pytest.mark.proof
@network
@pytest.mark.parametrize(("before", "after"), [(3, 3), (2, 3), (3, 1)])
def test_an_agent_that_stops_within_a_window_pushes_it(before: int, after: int, tmp_path: Path) -> None:
    """Each agent stops after the second of three batches."""
    place = str(tmp_path / "saved")
    first = agents(before, train, "delayed_nesterov(3, slot=1024)", "adam", 2, place, 2)
    lives = agents(after, train, "delayed_nesterov(3, slot=1024)", "adam", 2, place)
    assert all(life["resumed"] for life in lives)
    assert len({life["begun"]["digest"] for life in lives}) == len({life["digest"] for life in lives}) == 1
    assert trained(first) + trained(lives) == ALL_ONCE
    assert all(f"{SAMPLES} samples, each exactly once in each of 2 epochs" in life["proof"] for life in lives)
