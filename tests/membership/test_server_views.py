"""Views with parameter servers: they rank after the agents, have votes, and take no part in exchange rounds."""

from __future__ import annotations

from msgspec.structs import replace

from stretto.communicator.session import views
from stretto.core import Member, Network, World
from stretto.core.world import FIRST_SERVER
from stretto.membership.interrupted_round import Resolution, join_round, resolve
from stretto.membership.messages import COORDINATOR_LABEL, UNASSIGNED_LABEL, Hello, Participant, Report, View
from stretto.membership.next_view import describe_members, first_view, initial_view, next_view
from stretto.membership.paxos import majority
from stretto.membership.rendezvous import Rendezvous

COORDINATOR = Participant(100, COORDINATOR_LABEL, "here", 1, (), ())


def participant(uid: int, label: int, *, is_server: bool = False) -> Participant:
    return Participant(uid, label + FIRST_SERVER * is_server, f"host{uid}", 1, (), (), is_server=is_server)


AGENTS = (participant(1, 0), participant(2, 1))
SERVERS = (participant(8, 0, is_server=True), participant(9, 1, is_server=True))


def report(uid: int, round: int, finished: bytes = b"", *, at_barrier: bool = False) -> Report:
    return Report(uid, round, bool(finished), finished, at_barrier, True, "model")


def server_report(uid: int) -> Report:
    return Report(uid, 0, False, b"", False, True, "")


def first_view_of(*participants: Participant) -> View:
    return first_view(initial_view(COORDINATOR, Network()), participants)


def view_after(base: View, reports: list[Report], *joining: Participant) -> View | None:
    by_uid = {r.uid: r for r in reports}
    return next_view(base, by_uid, joining, proposer=100, keep_coordinator=True, reason="so")


def uids(view: View | None) -> list[int]:
    assert view is not None
    return [s.uid for s in view.members]


def test_the_first_view_lists_agents_before_servers() -> None:
    view = first_view_of(SERVERS[1], AGENTS[1], SERVERS[0], AGENTS[0])
    assert uids(view) == [1, 2, 8, 9]
    assert view.reason == "all 2 agents have joined, and 2 servers"


def test_an_agent_that_joins_later_ranks_before_the_servers() -> None:
    reports = [report(1, 5, b"\0", at_barrier=True), report(2, 5), server_report(8)]
    view = view_after(first_view_of(*AGENTS, SERVERS[0]), reports, participant(3, 2), SERVERS[1])
    assert uids(view) == [1, 2, 3, 8, 9]


def test_a_server_can_join_at_any_time_and_an_agent_cannot() -> None:
    reports = [report(1, 5, b"\0"), report(2, 6), server_report(8)]
    view = view_after(first_view_of(*AGENTS, SERVERS[0]), reports, participant(3, 2), SERVERS[1])
    assert uids(view) == [1, 2, 8, 9]
    assert view is not None and view.join_round == 6 and all(s.has_model for s in view.members)


def test_servers_have_votes() -> None:
    view = first_view_of(*AGENTS, *SERVERS)
    assert view.voters == (1, 2, 8, 9, 100)
    assert majority(view.voters) == 3
    assert first_view_of(AGENTS[0], SERVERS[0]).voters == (1, 8, 100)


def test_without_agents_there_is_no_next_view() -> None:
    assert view_after(first_view_of(*AGENTS, *SERVERS), [server_report(8), server_report(9)]) is None


def test_servers_do_not_affect_how_an_interrupted_round_ends() -> None:
    reports = (report(1, 5, b"\1\0"), report(2, 5, b"\0\1"))
    plain = replace(first_view_of(*AGENTS), number=2, reports=reports, join_round=join_round(reports))
    all_reports = (*reports, server_report(8), server_report(9))
    with_servers = first_view_of(*AGENTS, *SERVERS)
    served = replace(with_servers, number=2, reports=all_reports, join_round=join_round(reports))
    assert resolve(served) == resolve(plain) == Resolution(5, True, (0, 1), ((1,), (0,)), (0, 1))


def test_servers_take_no_part_in_rounds_and_have_no_state() -> None:
    view = first_view_of(*AGENTS, *SERVERS)
    assert views.contributors_of(view, 1) == views.contributors_of(first_view_of(*AGENTS), 1)
    assert views.ranks_with_state(view, 0) == [1]
    assert views.joining_ranks(view, 0) == []


def test_the_world_of_the_agents_does_not_depend_on_servers() -> None:
    epoch = views.world_of(first_view_of(*AGENTS, *SERVERS))
    assert [m.serves for m in epoch.members] == [False, False, True, True]
    assert epoch.agents == views.world_of(first_view_of(*AGENTS))
    assert epoch.hosts[: epoch.agents.size] == epoch.agents.hosts
    alone = World(1, (Member(0, "here", 1, ()),))
    assert alone.agents is alone


# Rendezvous.


def hello(sender: Participant, num_agents: int = 2) -> Hello:
    return Hello(sender, num_agents, 0)


def test_the_first_view_waits_for_agents_and_servers() -> None:
    rendezvous = Rendezvous(2, num_servers=1)
    rendezvous.present = {s.uid: s for s in AGENTS}
    assert rendezvous.missing_labels() == (FIRST_SERVER,) and rendezvous.assign_labels() is None
    assert describe_members(rendezvous.missing_labels()) == "server 0"
    rendezvous.present[8] = SERVERS[0]
    assert rendezvous.missing_labels() == () and rendezvous.assign_labels() == [*AGENTS, SERVERS[0]]


def test_agents_and_servers_without_a_label_get_one_of_their_own_kind() -> None:
    rendezvous = Rendezvous(1, num_servers=1)
    rendezvous.present = {s.uid: replace(s, label=UNASSIGNED_LABEL) for s in (SERVERS[0], AGENTS[0])}
    assert rendezvous.assign_labels() == [SERVERS[0], AGENTS[0]]


def test_additional_servers_can_join_before_the_start_and_additional_agents_cannot() -> None:
    rendezvous = Rendezvous(2, num_servers=0)
    assert rendezvous.rejection_reason(hello(SERVERS[1])) is None
    rendezvous.present = {s.uid: s for s in (AGENTS[0], SERVERS[1])}
    assert rendezvous.missing_labels() == (1,)
    assert rendezvous.rejection_reason(hello(participant(3, 2))) == "agent 2 is not one of 2 agents; ranks are 0 to 1"


def test_a_second_server_with_the_same_number_gets_an_error() -> None:
    rendezvous = Rendezvous(2, num_servers=2)
    rendezvous.present = {8: SERVERS[0]}
    message = "there is a server 0 already (process 1); give every server its own number"
    assert rendezvous.rejection_reason(hello(participant(9, 0, is_server=True))) == message
