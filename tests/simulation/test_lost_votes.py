"""The simulator detects votes of leavers that the protocol drops or makes up. It excuses those lost to a fault."""

from __future__ import annotations

from typing import Any

import pytest

import stretto.strategies  # noqa: F401  registers their names
from stretto.core.registry import parse
from stretto.membership import MembershipStateMachine
from stretto.membership.messages import COORDINATOR_LABEL, Leave
from stretto.membership.paxos import empty_vote
from stretto.simulation import InvariantError, run_one
from stretto.simulation.checks import Handovers
from stretto.simulation.faults import Fault
from stretto.simulation.network import Connection

ONE_LEAVES = [Fault(1.0, "leave", (2,))]
TWO_LEAVE = [Fault(1.0, "leave", (1,)), *ONE_LEAVES]
LEADER_LEAVES = [Fault(0.3, "kill", (COORDINATOR_LABEL,)), Fault(1.0, "leave", (0,)), *ONE_LEAVES]


def outcome(faults: list[Fault]) -> str:
    """Run three agents. If two of them leave, the third one needs their votes."""
    return run_one(0, parse("allreduce(topology=ring)", "strategy"), 3, faults).outcome


@pytest.fixture
def _connections_break_at_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    send = Connection.send

    def send_or_break(connection: Connection, uid: int, item: Any, nbytes: int = 0) -> None:
        if isinstance(item, Leave):
            connection.fail()
        send(connection, uid, item, nbytes)

    monkeypatch.setattr(Connection, "send", send_or_break)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "omitted"),
    [
        (TWO_LEAVE, "_take_vote"),
        (LEADER_LEAVES, "_send_leave"),
        (LEADER_LEAVES, "_step_down"),
        (ONE_LEAVES, "_propose"),
    ],
)
def test_a_hang_is_detected_although_voters_have_left(
    faults: list[Fault], omitted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert outcome(faults) == "ended"
    monkeypatch.setattr(MembershipStateMachine, omitted, lambda *_: None)
    with pytest.raises(InvariantError, match="did not end"):
        outcome(faults)


@pytest.mark.slow
@pytest.mark.usefixtures("_connections_break_at_leave")
def test_leavers_whose_votes_are_lost_in_transit_count_as_failed() -> None:
    assert (outcome(ONE_LEAVES), outcome(TWO_LEAVE)) == ("ended", "votes lost")


@pytest.mark.slow
@pytest.mark.usefixtures("_connections_break_at_leave")
def test_a_leader_that_casts_votes_that_never_arrived_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    suspect = MembershipStateMachine._suspect

    def make_up_vote(leader: MembershipStateMachine, uid: int, *arguments: str) -> None:
        suspect(leader, uid, *arguments)
        if leader.uid == leader.view.leader:
            leader._take_vote(empty_vote(uid, leader.view.number + 1))

    monkeypatch.setattr(MembershipStateMachine, "_suspect", make_up_vote)
    with pytest.raises(InvariantError, match="view 2 was accepted by"):
        outcome(TWO_LEAVE)


def test_a_leader_passes_on_the_votes_that_arrived_before_it_left() -> None:
    handovers, early, late, of_leader = Handovers(), Leave(), Leave(), Leave()
    handovers.record_sent(1, early)
    handovers.record_sent(2, late)
    handovers.record_arrival(1, 3, early)
    handovers.record_sent(3, of_leader)
    handovers.record_arrival(2, 3, late)
    handovers.record_arrival(3, 4, of_leader)
    assert [handovers.held_by(uid) for uid in (1, 2, 3, 4)] == [set(), set(), {2}, {1, 3, 4}]
