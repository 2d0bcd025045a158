"""The history of simulated servers: violations are detected, and the guarantees hold in every run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import torch

from stretto.core import Strategy
from stretto.core.registry import parse
from stretto.core.world import FIRST_SERVER
from stretto.errors import RunLost
from stretto.parameter_server.client import Client
from stretto.parameter_server.consistency import PartitionStore
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.session.server_traffic import ServerTraffic
from stretto.simulation import InvariantError, SimulatedCluster, run_one
from stretto.simulation.faults import Fault
from stretto.simulation.server_history import History, State
from stretto.strategies.server_options import ServerOptions

pytestmark = pytest.mark.slow

BSP: Strategy = parse("bsp(slot=16)", "strategy")
SSP: Strategy = parse("ssp(1, slot=16)", "strategy")
ASP: Strategy = parse("asp(slot=16)", "strategy")
DEATH = [Fault(1.0, "kill", (1,))]


def trained(strategy: Strategy, seed: int = 3, agents: int = 3, faults: list[Fault] | None = None) -> SimulatedCluster:
    return run_one(seed, strategy, agents, faults or [])


class Told:
    """A history of one partition with two elements, written by hand. Agents 1 and 2 have read its first state."""

    def __init__(self, staleness: int | None) -> None:
        self.history = History(ServerOptions(staleness))
        self.at = self.history.record_initial(0, 0, torch.zeros(2))
        for uid in (1, 2):
            self.read(uid, self.at)

    def read(self, uid: int, state: State) -> None:
        self.history.record_read(uid, 0, state.version, state.values)

    def push(self, uid: int, clock: int, samples: tuple[int, int] = (0, 0)) -> State:
        """Apply a push, which leads to new values."""
        self.history.leases[uid, clock] = (Lease(clock, 0, (samples,), 1.0),)
        self.history.record_push(uid, clock, clock, {0: 1.0})
        self.at = self.history.record_step(self.at, ((uid, clock),), 2, 0, self.at.values + uid)
        return self.at

    def check(self, samples: int = 0) -> None:
        for uid in (1, 2):
            self.read(uid, self.at)
        self.history.check(self.history.final_states((1, 2)), samples, 1)


def test_a_lost_acknowledged_push_is_detected() -> None:
    told = Told(None)
    told.push(1, 1)
    told.history.record_push(2, 1, 1, {0: 1.0})
    told.read(2, told.at)
    told.history.record_answer(told.at, (2, 1), {})
    told.history.record_continue(2, (2, 1))
    with pytest.raises(InvariantError, match=r"pushes \[\(2, 1\)\] were acknowledged"):
        told.check()


def test_a_push_applied_twice_is_detected() -> None:
    told = Told(None)
    for _ in range(2):
        told.push(1, 1)
    with pytest.raises(InvariantError, match="more than once"):
        told.check()


def test_a_read_of_a_lost_state_is_detected() -> None:
    told = Told(None)
    told.read(1, told.push(1, 1))
    assert told.at.previous is not None
    told.at = told.at.previous
    told.push(2, 1)
    with pytest.raises(InvariantError, match="after version 1"):
        told.check()


def test_a_read_of_an_older_version_is_detected() -> None:
    told = Told(None)
    beginning = told.at
    told.read(1, told.push(1, 1))
    with pytest.raises(InvariantError, match="reads version 0 of partition 0 after version 1"):
        told.read(1, beginning)


def test_only_incompletely_read_steps_with_staleness_0_may_be_undone() -> None:
    told = Told(0)
    beginning = told.at
    told.read(1, told.push(1, 1))
    told.read(1, beginning)
    told.read(1, told.at)
    told.history.record_answer(told.at, (1, 1), {})
    told.history.record_continue(1, (1, 1))
    with pytest.raises(InvariantError, match="after version 1"):
        told.read(1, beginning)


def test_values_that_no_replica_had_are_detected() -> None:
    with pytest.raises(InvariantError, match="that no replica had"):
        Told(None).history.record_read(1, 0, 0, torch.ones(2))


def test_different_values_after_the_same_pushes_are_detected() -> None:
    told = Told(None)
    told.push(1, 1)
    assert told.at.previous is not None
    with pytest.raises(InvariantError, match="different values"):
        told.history.record_step(told.at.previous, ((1, 1),), 2, 0, torch.ones(2) / 3)


def test_an_answer_beyond_the_staleness_limit_is_detected() -> None:
    told = Told(2)
    told.history.record_answer(told.push(1, 3), (1, 3), {1: 3, 2: 1})
    assert told.history.max_lead == 2
    with pytest.raises(InvariantError, match="more than 2 behind"):
        told.history.record_answer(told.push(1, 4), (1, 4), {1: 4, 2: 1})


def test_an_answer_without_a_required_push_is_detected() -> None:
    told = Told(1)
    told.history.record_answer(told.push(1, 2), (1, 2), {1: 2, 2: 1})
    told.push(2, 1)
    with pytest.raises(InvariantError, match=r"answered \(1, 2\) before it had applied \[\(2, 1\)\]"):
        told.check()


def test_an_agent_that_continues_without_an_answer_is_detected() -> None:
    told = Told(None)
    answered = told.push(1, 1)
    with pytest.raises(
        InvariantError, match="continues from clock 1 with version 0 of partition 0, which does not answer"
    ):
        told.history.record_continue(1, (1, 1))
    told.history.record_answer(answered, (1, 1), {})
    with pytest.raises(InvariantError, match="which does not answer"):
        told.history.record_continue(1, (1, 1))
    told.read(1, answered)
    told.history.record_continue(1, (1, 1))


def test_a_sample_that_was_never_pushed_is_detected() -> None:
    told = Told(None)
    told.push(1, 1, (0, 2))
    told.check(samples=2)
    with pytest.raises(InvariantError, match="sample 2 was pushed 0 times"):
        told.check(samples=3)


# Whole runs


@pytest.mark.sampled(2)
@pytest.mark.parametrize("agents", [1, 2, 3])
@pytest.mark.parametrize("seed", range(3))
def test_simulated_bsp_equals_allreduce(seed: int, agents: int) -> None:
    ends = [
        world.record.weights(next(trainer.state_id for trainer in world.trainers.values() if trainer.finished))
        for world in (trained(BSP, seed, agents), trained(parse("allreduce(topology=star)", "strategy"), seed, agents))
    ]
    assert torch.equal(*ends)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("strategy", "bound"), [(SSP, 1), (parse("ssp(3, slot=16)", "strategy"), 3)])
def test_the_staleness_limit_is_reached_and_never_exceeded(strategy: Strategy, bound: int) -> None:
    leads = {
        history.max_lead for history in (trained(strategy, seed).history for seed in range(4)) if history is not None
    }
    assert max(leads) == bound


def test_without_a_limit_no_agent_waits() -> None:
    history = trained(ASP).history
    assert history is not None and len(history.acknowledged) == len(history.pushed)


def broken_by(patch: pytest.MonkeyPatch, owner: type, name: str, other: Callable[..., Any], strategy: Strategy) -> str:
    """Return the message of the first violation in some runs; empty if there is none."""
    patch.setattr(owner, name, other)
    for seed in range(12):
        try:
            trained(strategy, seed, 4, DEATH)
        except InvariantError as e:
            return str(e)
    return ""


def test_a_server_that_ignores_the_limit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "more than 1 behind" in broken_by(monkeypatch, PartitionStore, "may_continue", lambda *_: True, SSP)


def test_a_server_that_applies_repeated_pushes_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    real = PartitionStore.push

    def push(self: PartitionStore, push: Any, update: Any) -> bool:
        self.clocks[push.uid] = min(self.clocks.get(push.uid, 0), push.clock - 1)
        return real(self, push, update)

    assert "applied more than once" in broken_by(monkeypatch, PartitionStore, "push", push, ASP)


@pytest.mark.proof
def test_repeating_an_answered_push_is_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Client.enter_world

    def enter(self: Client, *arguments: Any) -> None:
        due = self._values_order
        if due is not None:
            due.unanswered |= set(due.requests)
        real(self, *arguments)

    assert not broken_by(monkeypatch, Client, "enter_world", enter, ASP)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", [BSP, SSP, ASP])
@pytest.mark.parametrize(
    ("leavers", "servers"), [((1, 2, 3), 0), ((FIRST_SERVER, 0), 1), ((FIRST_SERVER, FIRST_SERVER + 1), 2)]
)
def test_leaving_agents_hand_over_partitions_that_only_they_hold(
    strategy: Strategy, leavers: tuple[int, ...], servers: int
) -> None:
    struck = [Fault(1.0, "leave", (label,)) for label in leavers]
    assert {run_one(seed, strategy, 4, struck, servers=servers).outcome for seed in range(3)} == {"ended"}


@pytest.mark.proof
@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", [BSP, SSP, ASP])
def test_partitions_without_replicas_continue_from_values_of_agents(strategy: Strategy) -> None:
    struck = [Fault(1.0, "kill", (label,)) for label in (0, 1, 2)]
    said: list[str] = []
    assert {run_one(seed, strategy, 7, struck, said.append).outcome for seed in range(4)} == {"ended"}
    assert any("were lost with agents 0, 1, 2: training continues" in line for line in said)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", [BSP, SSP, ASP])
def test_agents_have_all_pushes_of_their_only_server(strategy: Strategy) -> None:
    alone = parse(str(strategy).replace("slot", "replicas=1, slot"), "strategy")
    said: list[str] = []
    lost = [Fault(1.0, "kill", (FIRST_SERVER,))]
    assert {run_one(seed, alone, 3, lost, said.append, servers=1).outcome for seed in range(3)} == {"ended"}
    (one, *_) = [line for line in said if "were lost with server 0" in line]
    assert "no step is missing" in one or "no push is missing" in one


def test_a_false_report_of_lost_partitions_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    real, asked = ServerTraffic._send_request, Counter[int]()

    def ask(self: ServerTraffic, *arguments: Any) -> None:
        asked[id(self)] += 1
        if asked[id(self)] > 20:
            raise RunLost("slot 0 is gone")
        real(self, *arguments)

    assert "another agent has its values" in broken_by(monkeypatch, ServerTraffic, "_send_request", ask, ASP)


def test_an_agent_with_all_values_ends_though_the_others_left_with_their_partitions() -> None:
    assert run_one(17, SSP, 3, ()).outcome == "ended"
