"""``strategy="auto"`` with real agents: all make the same decisions, also after deaths, and a run can be replayed."""

from __future__ import annotations

import signal
import time
from contextlib import nullcontext
from itertools import groupby
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from support.dying_agents import BATCH, KILLED, check_equal_ends, data, model, wait_for_batches, wait_for_members
from support.processes import agents, running
from support.trainings import write_decisions
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.autotune import forecast_reviews, ladder, ladder_reviews, pace, tuner
from stretto.autotune.ladder import RUNGS
from stretto.core.event_log import read_events
from stretto.errors import Disagreement

pytestmark = pytest.mark.network

DECISIONS = {
    0: "allreduce(topology=ring)",
    3: "local_sgd(4, topology=ring)",
    9: "diloco(3, topology=ring)",
    20: "allreduce(topology=ring)",
}
STRATEGIES = "allreduce; local_sgd(2); diloco(4, topology=ring)"


def train(agent: Agent, strategy: str, steps: int = 60, place: str = "", hasty: bool = False) -> dict[str, Any]:
    """Trains and reports the losses. ``hasty``: reviews come after a few steps, not after seconds."""
    if hasty:
        tuner._MIN_PAUSE = tuner._MAX_PAUSE = 0.01  # type: ignore[misc]
        forecast_reviews.MIN_SECONDS_PER_REVIEW_SECOND = 0  # type: ignore[misc]
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=strategy)
    if hasty:
        assert agent._state.switch_request.chooser is not None
        agent._state.switch_request.chooser.reviews._review_after = 0.01
    shard = agent.shard(data(), BATCH, epochs=1000, seed=3)
    if place:
        agent.checkpoint(place, every=1000.0)
    used = []
    for x, y, _ in shard:
        used.append(str(agent.strategy))
        loss = functional.cross_entropy(net(x), y)
        loss.backward()
        agent.observe(loss.detach())
        optimizer.step()
        optimizer.zero_grad()
        if shard.batches_drawn >= steps:
            break
    agent.synchronize()
    return {"digest": agent.digest(), "used": list(dict.fromkeys(used)), "proof": shard.proof()}


def test_all_agents_change_the_strategy_at_the_same_steps(tmp_path: Path) -> None:
    replay = write_decisions(tmp_path / "trace", DECISIONS)
    lives, again = (agents(3, train, replay, 30, link=link) for link in ("tcp", "shm"))
    assert lives[0]["used"] == list(DECISIONS.values())[:3]
    assert lives == [lives[0]] * 3 == again


@pytest.mark.proof
def test_a_replayed_run_is_equal_bit_for_bit(tmp_path: Path) -> None:
    trace = tmp_path / "trace"
    policy = f"auto(bandit(curiosity=5.0), among='{STRATEGIES}', share=0.9, grace=100.0)"
    with running(3, lambda agent, life: train(agent, policy, 80, hasty=True), folder=tmp_path) as run:
        first = run.results()
        events = [e for life in run.processes for e in life.events("decide")]
    with trace.open("wb") as file:
        file.writelines(msgspec.json.encode(event) + b"\n" for event in events)
    assert len({e["review"] for e in read_events(trace)}) > 2, "there were several reviews"
    replayed = agents(3, train, f"auto(replay='{trace}')", 80)
    assert replayed == first


def add_up(agent: Agent, strategy: str) -> list[str]:
    """Trains with gradient accumulation over the two halves of each batch."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    shard, used = agent.shard(data(), BATCH, epochs=1000, seed=3), []
    for x, y, _ in shard:
        used.append(str(agent.strategy))
        with agent.accumulate():
            functional.cross_entropy(net(x[::2]), y[::2]).backward()
        functional.cross_entropy(net(x[1::2]), y[1::2]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if shard.batches_drawn >= 20:
            break
    return list(dict.fromkeys(used))


def test_auto_works_with_gradient_accumulation(tmp_path: Path) -> None:
    replay = write_decisions(tmp_path / "trace", {0: "allreduce", 3: "local_sgd(4)", 9: "allreduce"})
    assert agents(2, add_up, replay) == [["allreduce", "local_sgd(4)"]] * 2


def learn(agent: Agent, life: int, stop: str, strategy: str) -> dict[str, Any]:
    """Trains until the file ``stop`` exists."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=100_000, seed=3)
    for x, y, _ in shard:
        loss = functional.cross_entropy(net(x), y)
        loss.backward()
        agent.observe(loss.detach())
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped", drawn=shard.batches_drawn)
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)
    agent.synchronize()
    assert agent._state.switch_request.chooser is not None
    return {
        "digest": agent.digest(),
        "learned": agent._state.switch_request.chooser.state(),
        "strategy": str(agent.strategy),
        "ledger": shard.proof(),
        "labels": list(agent.members.labels),
    }


@pytest.mark.proof
def test_the_tuner_state_survives_a_death_and_reaches_joining_agents(tmp_path: Path) -> None:
    replay, stop = write_decisions(tmp_path / "decided", {0: "allreduce", 5: "local_sgd(4)"}), tmp_path / "stop"
    with running(3, learn, str(stop), replay, folder=tmp_path) as run:
        run.processes[1].wait("stepped", drawn=12)
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 0, 20)
        stop.touch()
        ends = run.results()
    assert ends.pop(1) == KILLED
    check_equal_ends(ends, [0, 1, 2])
    assert ends[0]["strategy"] == "local_sgd(4)" and ends[0]["learned"][0][0] == 1, "there was one review"


@pytest.mark.proof
def test_a_checkpoint_contains_the_tuner_state(tmp_path: Path) -> None:
    replay, place = write_decisions(tmp_path / "trace", DECISIONS), str(tmp_path / "saved")
    agents(3, train, replay, 12, place)
    lives = agents(3, train, replay, 60, place)
    assert lives[0]["used"] == list(DECISIONS.values())[2:]
    assert lives[0]["digest"] == agents(3, train, replay, 60)[0]["digest"]


def stray(agent: Agent, strategy: str) -> str:
    """Trains, with another tuner state on agent 1; returns the error that is raised."""
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    assert agent._state.switch_request.chooser is not None
    if agent.label == 1:
        agent._state.switch_request.chooser.reviews._tuner._spent = 1.0
    try:
        for x, y, _ in agent.shard(data(), BATCH, epochs=1000, seed=3):
            functional.cross_entropy(net(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            if agent.steps > 40:
                break
    except Disagreement as e:
        return str(e)
    return ""


def test_an_agent_with_another_decision_is_named(tmp_path: Path) -> None:
    said = agents(2, stray, write_decisions(tmp_path / "trace", {0: "allreduce", 3: "local_sgd(4)"}))
    assert said[1].startswith("agent 1 decided for local_sgd(4)") and "agent 0 for local_sgd(4)" in said[1]


def climb(agent: Agent, free: float, place: str = "", strategy: str = "auto", last: int = 90) -> dict[str, Any]:
    """Trains with reviews as often as possible. Exchanges seem to be slow from step 8 to step 39."""
    drawn, measure = [0], pace.PaceMeter.pace

    def pretend(meter: pace.PaceMeter, waited: float, free: float) -> pace.Pace:
        waits = tuple(1e3 if 8 <= drawn[0] < 40 else 1e-6 for _ in measure(meter, waited, free).waits)
        return pace.Pace(1e3, 1.0, free, waits)

    pace.PaceMeter.pace = pretend
    pace.PaceMeter.is_review_due = property(lambda meter: bool(meter._waits))
    ladder._CAUTION = 0.0
    ladder_reviews.free_memory = lambda: free if agent.label else 1e12
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=strategy)
    shard, used = agent.shard(data(), BATCH, epochs=1000, seed=3), []
    if place:
        agent.checkpoint(place, every=1000.0)
    for x, y, _ in shard:
        drawn[0] = shard.batches_drawn
        used.append(str(agent.strategy))
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if shard.batches_drawn >= last:
            break
    agent.synchronize()
    return {"digest": agent.digest(), "used": [text for text, _ in groupby(used)]}


def test_the_ladder_leaves_allreduce_while_exchanges_are_slow_if_all_agents_have_the_memory() -> None:
    first, second = agents(2, climb, 1e12, link="tcp")
    assert first == second and first["used"] == ["allreduce", RUNGS[2], RUNGS[4], "allreduce"]
    assert not any(text.startswith("diloco") for text in agents(2, climb, 0.0, link="tcp")[0]["used"])


@pytest.mark.proof
def test_a_resumed_run_leaves_the_rung_of_the_checkpoint_only_if_that_no_longer_fits(tmp_path: Path) -> None:
    used = []
    for free in (1e12, 0.0):
        place = str(tmp_path / str(free))
        agents(2, climb, 1e12, place, "auto", 20, link="tcp")
        first, second = agents(2, climb, free, place, "auto", 24, link="tcp")
        assert first == second
        used.append(first["used"][-1])
    assert used == [RUNGS[4], "allreduce"]


def accumulate(agent: Agent, declares: bool) -> list[list[float]]:
    """Makes a step of three batches. Returns the passes that reviews measured, and the batches that are committed."""
    passes, exchanged, measure = set(), [], pace.PaceMeter.pace

    def record(meter: pace.PaceMeter, waited: float, free: float) -> pace.Pace:
        found = measure(meter, waited, free)
        passes.add(found.passes)
        return found

    pace.PaceMeter.pace = record
    pace.PaceMeter.is_review_due = property(lambda meter: meter._steps > 0)
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="auto(among='diloco(10)')")
    shard = agent.shard(data(), BATCH, epochs=1000, seed=3)
    for x, y, _ in shard:
        exchanged.append(agent._components.position.committed_steps)
        ends_step = shard.batches_drawn % 3 == 0
        with agent.accumulate() if declares and not ends_step else nullcontext():
            functional.cross_entropy(net(x), y).backward()
        if ends_step:
            optimizer.step()
            optimizer.zero_grad()
        if shard.batches_drawn >= 15:
            break
    return [sorted(passes), sorted(set(exchanged) - {0})]


def test_a_review_waits_for_the_end_of_an_accumulated_step() -> None:
    """The exchange after batch 10 leaves that batch open. The review follows batch 12."""
    assert agents(2, accumulate, True) == [[[1.0], [9, 12]]] * 2


@pytest.mark.proof
def test_the_ladder_counts_backward_passes_outside_accumulate() -> None:
    for (passes,), _ in agents(2, accumulate, False):
        assert round(passes) in (3, 4), "the review comes after the first batch of a step"


@pytest.mark.proof
def test_the_ladder_resumes_a_run_of_another_policy_from_a_strategy_that_is_no_rung(tmp_path: Path) -> None:
    place = str(tmp_path / "saved")
    agents(2, train, "auto(fixed, among='streaming_diloco(4, 2)')", 44, place)
    first, second = agents(2, climb, 1e12, place)
    assert first == second and first["used"] == ["streaming_diloco(4, 2)", "allreduce"]


@pytest.mark.proof
def test_the_bandit_resumes_a_run_whose_strategy_is_no_arm(tmp_path: Path) -> None:
    place = str(tmp_path / "saved")
    agents(2, train, "auto(bandit, among='diloco(48, codec=int4)')", 20, place)
    first, second = agents(2, train, "auto(bandit)", 200, place, True, link="tcp")
    assert first == second and first["used"][0] == "diloco(48, codec=int4)"


@pytest.mark.proof
def test_the_bandit_works_with_gradient_accumulation_and_without_losses() -> None:
    first, second = agents(2, add_up, "auto(bandit)")
    assert first == second and first[0] == RUNGS[4]


def test_a_single_agent_uses_allreduce() -> None:
    with join(environ={}) as alone:
        assert train(alone, "auto")["used"] == ["allreduce"]
