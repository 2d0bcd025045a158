"""Guarantees that must hold in every simulated run: for membership views, and for the steps that are applied."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

import msgspec

from stretto.membership.messages import Accepted, Ballot, Leave, Message, Participant, Propose, Report, View, Vote
from stretto.membership.paxos import majority


class CheckedProcess(Protocol):
    """What is checked of a simulated process; see :class:`stretto.simulation.process.SimulatedProcess`."""

    alive: bool
    number: int
    excluded: bool
    states: dict[int, str]


class InvariantError(AssertionError):
    """A guarantee was violated."""


class Handovers:
    """Follows the votes of processes that leave.

    It goes by which messages are sent and arrive, and ignores the votes in them. So it knows who must have a vote, even
    if the protocol drops it.
    """

    def __init__(self) -> None:
        self._heirs: defaultdict[int, set[int]] = defaultdict(set)
        self._held: dict[int, set[int]] = {}
        self._in_transit: list[tuple[Leave, set[int]]] = []
        self._supported: defaultdict[int, set[int]] = defaultdict(set)

    def held_by(self, uid: int) -> set[int]:
        """Return the voters whose votes a process has, and has not sent on."""
        return self._held.get(uid, {uid})

    def record_sent(self, sender: int, message: Message) -> None:
        match message:
            case Leave():
                self._in_transit.append((message, self.held_by(sender)))
                self._held[sender] = set()
            case Propose():
                self._supported[sender].add(message.view.number)
            case Accepted():
                self._supported[sender].add(message.number)

    def record_arrival(self, sender: int, receiver: int, message: Leave) -> None:
        voters = next((voters for sent, voters in self._in_transit if sent is message), set())
        self._in_transit = [entry for entry in self._in_transit if entry[0] is not message]
        self._held[receiver] = self.held_by(receiver) | voters
        self._heirs[sender].add(receiver)

    def record_missed(self, sender: int, receiver: int) -> None:
        """Record that a process has ended with votes that it could have sent. They count as the receiver's."""
        self._held[receiver] = self.held_by(receiver) | self.held_by(sender)

    def may_have_accepted(self, voter: int, view: View) -> bool:
        """Return whether a voter, or a process that its vote may have reached, has voted for the view's number."""
        reached = [voter]
        for uid in reached:
            reached += self._heirs[uid].difference(reached)
        return view.leader in reached or any(view.number in self._supported[uid] for uid in reached)


class Invariants:
    """Checks membership views against everything that was decided, reported and accepted in a run.

    Args:
        handovers: where the votes of leavers are. Without it, a leaver counts as having accepted every view.
        may_split: whether parts may go on without a majority, each with views of its own.

    Attributes:
        decided: views by number.
        leavers: uids of processes that left on purpose.
    """

    def __init__(self, handovers: Handovers | None = None, *, may_split: bool = False) -> None:
        self._handovers, self._may_split = handovers, may_split
        self.decided: dict[int, View] = {}
        self.leavers: set[int] = set()
        self._reports: defaultdict[tuple[int, int], set[tuple[object, ...]]] = defaultdict(set)
        self._accepted: dict[tuple[int, int], View] = {}

    def record_report(self, number: int, report: Report) -> None:
        """Record a report. A process that receives the model only then reports twice."""
        self._reports[number, report.uid].add(_report_content(report))

    def record_vote(self, vote: Vote | None) -> None:
        if vote is not None and vote.accepted is not None and vote.view is not None:
            self._accepted[vote.number, vote.uid] = vote.view

    def check_install(self, agent: CheckedProcess, view: View) -> None:
        """Check a view that a process installs.

        There is only one view of each number, its members are those that reported, and a majority accepted it.
        """
        if self.decided.setdefault(view.number, view) != view and not self._may_split:
            raise InvariantError(f"{agent} received another view {view.number} than others")
        if view.number <= agent.number:
            raise InvariantError(f"{agent} returns from view {agent.number} to view {view.number}")
        if view.number == 1:
            return
        for report in view.reports:
            if _report_content(report) not in self._reports[view.number - 1, report.uid]:
                raise InvariantError(f"view {view.number} contains a report that agent {report.uid} did not send")
        if view.number - 1 in self.decided and not self._may_split:
            self._check_successor(self.decided[view.number - 1], view)
        rounds = [report.round for report in view.agent_reports]
        if max(rounds) - min(rounds) > 1:
            raise InvariantError(f"view {view.number} has members in rounds {sorted(rounds)}, which are too far apart")

    def _check_successor(self, base: View, view: View) -> None:
        reported, old = {report.uid for report in view.reports}, {member.uid for member in base.members}
        if {member.uid for member in view.members} & old != reported:
            raise InvariantError(f"view {view.number} keeps other members than those that reported")
        agreed = [u for u in base.voters if self._has_accepted(u, view)]
        if len(agreed) < majority(base.voters):
            raise InvariantError(f"view {view.number} was accepted by {agreed} of {base.voters}")

    def _has_accepted(self, voter: int, view: View) -> bool:
        if self._accepted.get((view.number, voter)) == view:
            return True
        if voter not in self.leavers:
            return False
        # The vote of a leaver is not saved, so only messages tell who can have cast it.
        return self._handovers is None or self._handovers.may_have_accepted(voter, view)


def _report_content(report: Report) -> tuple[object, ...]:
    return report.round, report.round_started, report.finished_buckets, report.at_barrier, report.has_model


def check_step(agent: CheckedProcess, round: int, others: Sequence[CheckedProcess]) -> None:
    """Check that members of one view have applied the same step in the same round, bit for bit."""
    for other in others:
        same_view = other.alive and other.number == agent.number and not other.excluded
        if same_view and other.states.get(round, agent.states[round]) != agent.states[round]:
            raise InvariantError(
                f"{agent} and {other} are in view {agent.number} and applied different steps in round {round}"
            )


def short_text(value: object) -> str:
    """Return a short text for an event or effect of the membership.

    >>> short_text((Ballot(3, 7), 1.5))
    '3.7, 1.5'
    """
    match value:
        case View():
            return f"view {value.number} of {[member.uid for member in value.members]} led by {value.leader}"
        case Participant():
            return f"{value.uid}"
        case Ballot():
            return f"{value.turn}.{value.uid}"
        case tuple():
            return ", ".join(map(short_text, value))
        case msgspec.Struct():
            return (
                f"{type(value).__name__}({', '.join(short_text(getattr(value, f)) for f in value.__struct_fields__)})"
            )
        case _ if dataclasses.is_dataclass(value):
            return ", ".join(short_text(getattr(value, f.name)) for f in dataclasses.fields(value))
        case _:
            return str(value)
