"""Computes the next membership view from the last one and the reports of its members. Pure functions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from stretto.core import Network
from stretto.core.words import Words
from stretto.core.world import FIRST_SERVER
from stretto.membership.interrupted_round import can_join, compatible_reports, join_round
from stretto.membership.messages import STORE_UID, Participant, Report, View


def initial_view(coordinator: Participant, network: Network, *, store: bool = False) -> View:
    """Returns view 0. It has no members, and the coordinator is the only voter, or the store if there is one."""
    voters = (STORE_UID if store else coordinator.uid,)
    return View(0, (), voters, coordinator.uid, (), 0, "", network.delay, network.rate, coordinator)


def first_view(base: View, participants: Sequence[Participant]) -> View:
    """Returns view 1, with all processes that the coordinator waited for, sorted by label."""
    with_model = [replace(participant, has_model=True) for participant in participants]
    members = _agents_first(sorted(with_model, key=lambda participant: participant.label))
    agents = sum(not member.is_server for member in members)
    servers = f", and {_count(len(members) - agents, 'server')}" if agents < len(members) else ""
    return replace(
        base,
        number=1,
        members=members,
        voters=_voters(base, members, base.coordinator),
        reason=(f"all {agents} agents have joined" if agents > 1 else "the agent has joined") + servers,
    )


def next_view(
    base: View,
    reports: Mapping[int, Report],
    joining: Sequence[Participant],
    *,
    proposer: int,
    keep_coordinator: bool,
    reason: str,
    left: Collection[int] = (),
) -> View | None:
    """Returns the view after ``base``, or None if no remaining agent has the model, so that training cannot continue.

    Its members are those of ``base`` that have reported and can continue together, then the joining processes. Servers
    can join at any time, agents only where the reports permit it.

    Args:
        base: The previous view.
        reports: The reports of members that are not suspected to have failed, by uid.
        joining: Processes that want to join.
        proposer: The uid of the process that proposes the view.
        keep_coordinator: Whether the coordinator still takes part.
        reason: Why the view changes.
        left: Members that have finished. They may be gone before this view reaches them, so they have no vote on the
            next one.
    """
    agent_reports = [reports[member.uid] for member in base.members if member.uid in reports and not member.is_server]
    compatible = tuple(compatible_reports(agent_reports))
    excluded = {report.uid for report in agent_reports} - {report.uid for report in compatible}
    remaining = tuple(
        replace(member, has_model=reports[member.uid].has_model)
        for member in base.members
        if member.uid in reports and member.uid not in excluded
    )
    if not any(member.has_model and not member.is_server for member in remaining):
        return None
    remaining_reports = tuple(reports[member.uid] for member in remaining)
    agents_can_join = can_join(compatible)
    admitted = tuple(
        replace(participant, has_model=participant.is_server)
        for participant in joining
        if participant.is_server or agents_can_join
    )
    members = _agents_first(remaining + admitted)
    coordinator = base.coordinator if keep_coordinator else None
    if coordinator is not None:
        leader = coordinator.uid
    else:
        leader = remaining_reports[0].uid if proposer in excluded else proposer
    return View(
        base.number + 1,
        members,
        _voters(base, [member for member in members if member.uid not in left] or members, coordinator),
        leader,
        remaining_reports,
        join_round(compatible),
        reason,
        remaining_reports[0].delay,
        remaining_reports[0].rate,
        coordinator,
    )


class WaitingPlace(NamedTuple):
    """The rank and the size that an agent reports while it is no member of view number ``view``."""

    view: int
    rank: int
    size: int


def waiting_place(view: View, label: int) -> WaitingPlace:
    """Returns the place of an agent that waits to join ``view``. No member and no other label has the same rank.

    The rank is the label, unless a member has moved up to that rank. Then it is one that such a member has left.
    """
    others = {agent.label for agent in view.agents} - {label}  # (the view may still have its predecessor)
    rank = label
    if label < len(others):
        vacated = sorted(other for other in others if other >= len(others))
        rank = vacated[sum(lower not in others for lower in range(label))]
    return WaitingPlace(view.number, rank, max([label, *others]) + 1)


def lowest_free_label(labels: Collection[int], *, is_server: bool = False) -> int:
    """Returns the lowest label of an agent, or of a server, that is not in ``labels``."""
    lowest = FIRST_SERVER if is_server else 0
    return next(label for label in range(lowest, lowest + len(labels) + 1) if label not in labels)


def process_name(label: int, *, is_server: bool = False) -> str:
    """Returns the name of a process in the event log, such as ``agent 3``."""
    return Words().name(label, is_server=is_server)


def describe_members(labels: Collection[int]) -> str:
    """Returns the names of several processes in the event log, such as ``agents 1, 3 and the coordinator``."""
    return Words().names(labels)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' if number > 1 else ''}"


def _agents_first(participants: Iterable[Participant]) -> tuple[Participant, ...]:
    """Returns the participants in the same order, but servers after agents."""
    return tuple(sorted(participants, key=lambda participant: participant.is_server))


def _voters(base: View, members: Sequence[Participant], coordinator: Participant | None) -> tuple[int, ...]:
    """Returns who decides on the next view.

    That is the store if there is one, else all members, and the coordinator if their number is even. With an odd number
    its vote would not help, and a machine that fails with an agent and the coordinator would take two votes with it.
    """
    if STORE_UID in base.voters:
        return (STORE_UID,)
    uids = tuple(member.uid for member in members)
    return (*uids, coordinator.uid) if coordinator is not None and len(members) % 2 == 0 else uids
