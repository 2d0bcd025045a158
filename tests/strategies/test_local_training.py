"""Local training with real processes: equivalences, deaths, joining agents and checkpoints."""

from __future__ import annotations

import itertools
import signal
import time
from collections import Counter
from contextlib import redirect_stderr
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import (
    BATCH,
    KILLED,
    SAMPLES,
    check_equal_ends,
    data,
    every_link,
    kill_this_agent,
    model,
    nearly_equal,
    train_until_stopped,
    wait_for_batches,
    wait_for_members,
)
from support.processes import Run, agents, running
from support.trainings import weights
from torch import nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.core import Codec, CodecSlot, Link
from stretto.errors import DataError
from stretto.strategies.async_gossip import PairwiseAveraging

pytestmark = pytest.mark.network


def train(
    agent: Agent,
    strategy: str,
    momentum: float = 0.0,
    place: str | None = None,
) -> dict[str, Any]:
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=momentum)
    net, optimizer = agent.prepare(net, optimizer, strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    resumed = agent.checkpoint(place, every=0.0) if place else False
    for x, y, _ in shard:
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return {
        "digest": agent.digest(),
        "weights": weights(net),
        "proof": shard.proof(),
        "steps": agent.steps,
        "resumed": resumed,
    }


@pytest.mark.sampled(1)
@every_link
def test_local_sgd_after_every_batch_equals_all_reduce_with_plain_sgd(link: str) -> None:
    """Also if agents have batches of different sizes, as here."""
    local, reduced = (agents(3, train, s, link=link) for s in ("local_sgd(1)", "allreduce"))
    assert len({life["digest"] for life in local}) == 1
    assert nearly_equal(local[0]["weights"], reduced[0]["weights"])
    assert local[0]["proof"] == reduced[0]["proof"] and local[0]["steps"] == reduced[0]["steps"]


def test_diloco_without_outer_momentum_equals_local_sgd() -> None:
    diloco, local = (agents(3, train, s, 0.9) for s in ("diloco(4, 1.0, 0.0)", "local_sgd(4)"))
    assert nearly_equal(diloco[0]["weights"], local[0]["weights"])


def test_post_local_sgd_equals_all_reduce_before_its_start() -> None:
    post, reduced = (agents(2, train, s) for s in ("post_local_sgd(100, 4)", "allreduce"))
    assert nearly_equal(post[0]["weights"], reduced[0]["weights"])


@pytest.mark.sampled(3)
@every_link
@pytest.mark.parametrize(
    "strategy",
    [
        "local_sgd(4)",
        "diloco(5, codec=int4)",
        "post_local_sgd(3, 4)",
        "streaming_diloco(6, 3, 2, codec=int8)",
        "eager_diloco(3)",
        "hierarchical_local_sgd(1, 4)",
        "gossip_sgd(complete, settle=4)",
        "push_sum(random_push, settle=4)",
        "async_gossip(settle=4)",
        "easgd(3)",
        "async_easgd(2, settle=4)",
        "decoupled_diloco(2, settle=4)",
        "noloco(3, settle=4)",
    ],
)
def test_all_agents_end_with_equal_weights_and_train_every_sample_once(strategy: str, link: str) -> None:
    lives = agents(3, train, strategy, 0.9, link=link)
    assert len({life["digest"] for life in lives}) == 1
    assert all("exactly once" in life["proof"] for life in lives)


# Checkpoints


@pytest.mark.sampled(1, among="feedback.*-3$")  # (with outer momentum and residuals)
@pytest.mark.parametrize("size", [3, 1])
@pytest.mark.parametrize(
    ("strategy", "steps"),
    [
        ("local_sgd(4, topology=ring)", 8),
        ("local_sgd(4, topology=ring)", 7),
        ("local_sgd(1, topology=ring)", 3),
        ("diloco(3, topology=ring)", 7),
        ("diloco(3, topology=ring, codec=feedback(topk(0.1)))", 6),
        ("post_local_sgd(3, 4, topology=ring)", 7),
        ("streaming_diloco(4, 2, 2, topology=ring)", 7),
        ("streaming_diloco(6, 2, 0, topology=ring, codec=int8)", 4),
        ("eager_diloco(3, topology=ring)", 7),
        ("easgd(3, topology=ring)", 7),
        ("gossip_sgd(ring, settle=4)", 5),
        ("push_sum(random_push, settle=4)", 7),
        ("noloco(2, settle=4)", 5),
    ],
)
def test_resuming_from_a_checkpoint_gives_exactly_the_same_result(
    strategy: str, steps: int, size: int, tmp_path: Path
) -> None:
    """Also between two exchanges or during one, because the checkpoint has the state of each agent."""
    place = str(tmp_path / "saved")
    agents(size, partial(end_early, failed=False), strategy, place, 1000.0, steps)
    lives = agents(size, train, strategy, 0.9, place)
    whole = agents(size, train, strategy, 0.9)
    assert all(life.pop("resumed") for life in lives) and not any(life.pop("resumed") for life in whole)
    assert lives == whole


@pytest.mark.proof
@pytest.mark.parametrize(
    "strategy", ["async_gossip(settle=4)", "async_easgd(2, settle=4)", "decoupled_diloco(2, settle=4)"]
)
def test_asynchronous_strategies_synchronise_before_resuming_from_a_checkpoint(strategy: str, tmp_path: Path) -> None:
    """Their states refer to other agents, which may have been saved at different steps."""
    place = str(tmp_path / "saved")
    agents(3, partial(end_early, failed=False), strategy, place, 1000.0, 7)
    lives = agents(3, train, strategy, 0.9, place)
    assert all(life["resumed"] and "exactly once" in life["proof"] for life in lives)
    assert len({life["digest"] for life in lives}) == 1


def end_early(agent: Agent, strategy: str, place: str, every: float, steps: int, *, failed: bool) -> None:
    """Train ``steps`` batches. With ``failed``, raise an error instead of saving a final checkpoint."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    agent.checkpoint(place, every)
    for x, y, _ in itertools.islice(shard, steps):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    if failed:
        assert agent._components.checkpointer._saver is not None
        agent._components.checkpointer._saver.close()  # (finishes pending writes)
        raise RuntimeError("the run is over")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [3, 1])
@pytest.mark.parametrize("strategy", ["local_sgd(1, topology=ring)", "local_sgd(4, topology=ring)"])
def test_a_run_that_failed_between_exchanges_resumes_from_an_earlier_exchange(
    strategy: str, size: int, tmp_path: Path
) -> None:
    # (the topology is given, since auto depends on the measured network, and each one rounds in its own way)
    place = str(tmp_path / "saved")
    agents(size, partial(end_early, failed=True), strategy, place, 0.0, 7, keep_errors=True, min_agents=1)
    lives = agents(size, train, strategy, 0.9, place)
    whole = agents(size, train, strategy, 0.9)
    assert all(life.pop("resumed") for life in lives) and not any(life.pop("resumed") for life in whole)
    assert lives == whole


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("before", "after"), [(3, 2), (2, 3)])
@pytest.mark.parametrize("strategy", ["local_sgd(4)", "streaming_diloco(4, 2, 2)", "gossip_sgd(settle=4)"])
def test_another_number_of_agents_resumes_from_the_last_synchronised_weights(
    strategy: str, before: int, after: int, tmp_path: Path
) -> None:
    """Batches since then are trained again."""
    place = str(tmp_path / "saved")
    agents(before, partial(end_early, failed=False), strategy, place, 1000.0, 7)
    lives = agents(after, train, strategy, 0.9, place)
    assert all(life["resumed"] and "exactly once in each of 2 epochs" in life["proof"] for life in lives)
    assert len({life["digest"] for life in lives}) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["local_sgd(4)", "gossip_sgd(settle=4)", "delayed"])
def test_several_agents_can_resume_the_checkpoint_of_a_single_agent(strategy: str, tmp_path: Path) -> None:
    """It has no state of exchanges, because the single agent made none."""
    place = str(tmp_path / "saved")
    with join(environ={}) as alone:
        end_early(alone, strategy, place, 1000.0, 7, failed=False)
    lives = agents(3, train, strategy, 0.9, place)
    assert all(life["resumed"] and "exactly once in each of 2 epochs" in life["proof"] for life in lives)
    assert len({life["digest"] for life in lives}) == 1


# Deaths


def finish(agent: Agent, life: int, strategy: str, dies: int) -> dict[str, Any]:
    """Train two epochs. Agent 1 dies after batch ``dies``, but only in its first process."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    for x, y, numbers in shard:
        agent.event_log.event("drawn", at=shard.batches_drawn, samples=numbers.tolist())
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if (agent.label, life, shard.batches_drawn) == (1, 0, dies):
            kill_this_agent()
    return {"digest": agent.digest(), "proof": shard.proof(), "labels": list(agent.members.labels)}


def drawn(run: Run, *labels: int, since: int = 1) -> Counter[int]:
    """Count how often these agents trained each sample, from batch ``since`` on."""
    events = [event for label in labels for event in run.processes[label].events("drawn")]
    return Counter(sample for event in events if event["at"] >= since for sample in event["samples"])


@pytest.mark.sampled(1)
@every_link
@pytest.mark.parametrize("strategy", ["local_sgd(5)", "diloco(5)", "post_local_sgd(5, 5)"])
@pytest.mark.parametrize("dies", [7, 11])
def test_only_samples_of_a_dead_agent_since_the_last_exchange_are_trained_again(
    strategy: str, dies: int, link: str, tmp_path: Path
) -> None:
    """Also if it dies after the last full window, when no other samples are left."""
    with running(3, finish, strategy, dies, folder=tmp_path, link=link) as run:
        ends = run.results()
        lost = drawn(run, 1, since=dies - (dies - 1) % 5)
        assert lost and drawn(run, 0, 1, 2) == Counter(list(range(SAMPLES)) * 2) + lost
    assert ends.pop(1) == KILLED and ends[0] == ends[1]
    assert f"{SAMPLES} samples, each exactly once in each of 2 epochs" in ends[0]["proof"]
    assert ends[0]["labels"] == [0, 2]


# Returning agents


def stay_loose(agent: Agent, life: int, stop: str, strategy: str) -> dict[str, Any]:
    """Like :func:`train_until_stopped`, without momentum and loss scale, which differ between agents here."""
    end = train_until_stopped(agent, life, stop, strategy=strategy)
    del end["momentum"], end["scale"]
    return end


every_strategy = pytest.mark.parametrize(
    "strategy",
    [
        "local_sgd(5)",
        "diloco(5, codec=feedback(topk(0.1)))",
        "streaming_diloco(6, 3, 2)",
        "eager_diloco(5)",
        "easgd(5)",
        "gossip_sgd(settle=5)",
        "async_gossip(settle=5)",
    ],
)


@pytest.mark.sampled(1)
@every_strategy
def test_a_restarted_agent_gets_the_shared_weights_and_joins_at_an_exchange(strategy: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, stay_loose, str(stop), strategy, folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 3, 7)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])


@pytest.mark.proof
@every_strategy
def test_a_suspended_agent_returns_with_the_shared_weights(strategy: str, tmp_path: Path) -> None:
    """Others train the samples that it had trained since the last exchange."""
    stop = tmp_path / "stop"
    with running(3, stay_loose, str(stop), strategy, folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGSTOP)
        wait_for_members(run, 0, 2)
        run.processes[1].signal(signal.SIGCONT)
        run.processes[1].wait("healed")
        wait_for_batches(run, 1, 7)
        stop.touch()
        check_equal_ends(run.results(), [0, 1, 2])


@pytest.mark.proof
@every_link
def test_training_survives_the_death_of_the_coordinator_and_then_of_an_agent(link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(4, stay_loose, str(stop), "diloco(5)", folder=tmp_path, link=link) as run:
        run.processes[0].wait("stepped", drawn=7)
        run.kill_coordinator()
        run.processes[3].wait("view", number=2, labels=[0, 1, 2, 3])
        run.processes[0].signal(signal.SIGKILL)
        run.processes[3].wait("view", labels=[1, 2, 3])
        wait_for_batches(run, 3, 7)
        stop.touch()
        ends = run.results()
    assert ends[0] == KILLED
    check_equal_ends(ends[1:], [1, 2, 3])


# Without a shard


def stay_undealt(agent: Agent, life: int, stop: str, strategy: str) -> dict[str, Any]:
    """Train on samples that the script chooses, until the file ``stop`` exists."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    x, y, _ = data()
    for step in itertools.count(1):
        chosen = torch.randint(SAMPLES, (BATCH,))
        functional.cross_entropy(net(x[chosen]), y[chosen]).backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped", drawn=step)
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)
    agent.synchronize()
    return {"digest": agent.digest(), "steps": agent.steps, "labels": sorted(agent.members.labels)}


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["local_sgd(5)", "gossip_sgd(settle=5)"])
def test_an_agent_can_join_a_run_without_a_shard(strategy: str, tmp_path: Path) -> None:
    """It cannot count batches, so it takes over the step count of the others."""
    stop = tmp_path / "stop"
    with running(3, stay_undealt, str(stop), strategy, folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 3, 12)
        stop.touch()
        ends = run.results()
        together = [e for e in run.processes[3].events("commit") if sorted(e["contributors"]) == [0, 1, 2]]
    assert ends.pop(1) == KILLED
    assert all(end == ends[0] for end in ends) and ends[0]["labels"] == [0, 1, 2], ends
    assert len(together) > 1  # two windows, at least


# Unusual training loops


def play(agent: Agent, strategy: str) -> str:
    """Train a GAN whose generator output is used again after the critic's step; the critic's optimizer is prepared
    last.
    """
    made, judged = nn.Linear(2, 2), nn.Linear(2, 1)
    second, first = (torch.optim.SGD(net.parameters(), lr=0.1) for net in (made, judged))
    made, judged, second, first = agent.prepare(made, judged, second, first, strategy=strategy)
    for x in agent.shard(torch.randn(24, 2, generator=torch.Generator().manual_seed(1)), 4, seed=3):
        found = made(x)
        first.zero_grad()
        (judged(found.detach()) - judged(x)).mean().backward()
        first.step()
        second.zero_grad()
        judged(found).square().mean().backward()
        second.step()
    return agent.digest()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["local_sgd(1)", "eager_diloco(1)", "gossip_sgd(settle=1)"])
def test_weights_are_only_exchanged_after_the_last_of_several_optimizers_has_stepped(strategy: str) -> None:
    assert len(set(agents(2, play, strategy))) == 1


def train_each_batch_twice(agent: Agent, strategy: str) -> str:
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    for x, y, _ in agent.shard(data(), BATCH, seed=3):
        for _ in range(2):
            optimizer.zero_grad()
            functional.cross_entropy(net(x), y).backward()
            optimizer.step()
    return agent.digest()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["local_sgd(2)", "eager_diloco(2)", "gossip_sgd(settle=2)"])
def test_several_steps_with_the_last_batch_end_in_equal_weights(strategy: str) -> None:
    assert len(set(agents(2, train_each_batch_twice, strategy))) == 1


def stop_early(agent: Agent, strategy: str, synchronise: bool) -> str:
    """Return what the agent prints at exit."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    for step, (x, y, _) in enumerate(agent.shard(data(), BATCH, seed=3), 1):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        if step == 3:
            break
    if synchronise:
        agent.synchronize()
    with redirect_stderr(StringIO()) as printed:
        agent._departure.at_exit()
    return printed.getvalue()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("strategy", "says"), [("local_sgd(2)", True), ("asp", True), ("allreduce", False)])
def test_leaving_the_loop_early_with_unsynchronised_weights_prints_a_warning(strategy: str, says: bool) -> None:
    first, _ = agents(2, stop_early, strategy, False)
    assert ("agent.synchronize()" in first) == says
    assert agents(2, stop_early, strategy, True) == ["", ""]


# Errors while answering requests


@pytest.mark.sampled(1)
@every_link
def test_an_agent_that_fails_to_answer_raises_its_error_and_the_others_continue(
    link: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its communicator stays alive, and reports the error at the next command of the training process."""
    answer = PairwiseAveraging.serve

    async def serve(mixing: PairwiseAveraging, link: Link, codec: Codec, codec_slot: CodecSlot) -> None:
        if (link.rank, link.size) == (1, 3):
            raise DataError("agent 2 asked for what is not there")
        await answer(mixing, link, codec, codec_slot)

    monkeypatch.setattr(PairwiseAveraging, "serve", serve)
    first, failed, last = agents(3, train, "async_gossip(settle=4)", link=link, keep_errors=True)
    assert isinstance(failed, DataError) and str(failed) == "agent 2 asked for what is not there"
    assert first == last and "exactly once" in first["proof"]
