"""Views, interrupted rounds and votes, and a search for sequences of faults that break the protocol."""

from __future__ import annotations

import math
from pathlib import Path

import fault_search
import pytest
from msgspec.structs import replace

from stretto.core import Network
from stretto.membership.effects import Dial, Effect, Rejected, Send, StartTimer
from stretto.membership.interrupted_round import Resolution, can_join, compatible_reports, join_round, resolve
from stretto.membership.messages import COORDINATOR_LABEL, Ballot, Participant, Prepare, Report, View, Vote
from stretto.membership.next_view import first_view, initial_view, next_view
from stretto.membership.paxos import accept, empty_vote, majority, promise, required_view
from stretto.membership.state_machine import MembershipStateMachine
from stretto.membership.vote_file import load_vote, save_vote

COORDINATOR = Participant(100, COORDINATOR_LABEL, "here", 1, (), ())
AGENTS = tuple(Participant(uid, uid, "here", 1, (), ()) for uid in (1, 2, 3))


def report(uid: int, round: int, finished: bytes = b"", *, at_barrier: bool = False, first_round: int = 0) -> Report:
    return Report(uid, round, bool(finished), finished, at_barrier, True, "model", first_round=first_round)


def view(*reports: Report, agents: tuple[Participant, ...] = AGENTS) -> View:
    base = first_view(initial_view(COORDINATOR, Network()), agents)
    return replace(base, number=2, reports=reports, join_round=join_round(reports))


# Random faults. For a longer search run `python tests/membership/fault_search.py 0 100000`.


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("start", range(0, 300, 50))
def test_after_random_faults_all_processes_agree_and_continue(start: int) -> None:
    failure = fault_search.search(range(start, start + 50))
    assert failure is None, failure


# Views.


def test_a_view_needs_a_majority_of_the_previous_one() -> None:
    voters = first_view(initial_view(COORDINATOR, Network()), AGENTS[:2]).voters
    assert voters == (1, 2, 100) and majority(voters) == 2


def test_three_agents_survive_a_machine_that_has_one_of_them_and_the_coordinator() -> None:
    voters = first_view(initial_view(COORDINATOR, Network()), AGENTS).voters
    assert len({2, 3} & set(voters)) >= majority(voters)


def test_a_single_agent_can_continue_without_the_coordinator() -> None:
    assert first_view(initial_view(COORDINATOR, Network()), AGENTS[:1]).voters == (1,)


def test_the_first_view_is_sorted_by_label() -> None:
    assert [member.label for member in first_view(initial_view(COORDINATOR, Network()), AGENTS[::-1]).members] == [
        1,
        2,
        3,
    ]


def test_agents_can_join_only_if_the_latest_round_is_at_a_barrier() -> None:
    assert can_join([report(1, 7, b"\0", at_barrier=True), report(2, 6, b"\1")])
    assert not can_join([report(1, 6, b"\0", at_barrier=True), report(2, 7, b"\0")])
    assert join_round([report(1, 7), report(2, 6)]) == 7


def test_without_the_model_there_is_no_next_view() -> None:
    base = first_view(initial_view(COORDINATOR, Network()), AGENTS)
    without_model = {1: replace(report(1, 3), has_model=False)}
    assert next_view(base, without_model, (), proposer=100, keep_coordinator=True, reason="") is None


def test_members_that_have_finished_have_no_vote_on_the_next_view() -> None:
    base = first_view(initial_view(COORDINATOR, Network()), AGENTS)
    reports = {uid: report(uid, 3) for uid in (1, 2, 3)}
    found = next_view(base, reports, (), proposer=100, keep_coordinator=True, reason="", left={2, 3})
    assert found is not None and len(found.members) == 3 and found.voters == (1,)


def test_an_agent_that_receives_the_model_after_its_report_sends_another_one() -> None:
    """If those that sent the model have failed, only this agent has it, and training continues from there."""
    base = view(report(1, 5))
    agent = MembershipStateMachine.for_participant(AGENTS[1], base, 1)
    agent.start(), agent.on_connected(100)
    agent.on_message(100, Prepare(base, Ballot(1, 100)))
    late = replace(report(2, 5), has_model=False)
    answers = [agent.report_frozen(2, r) for r in (late, replace(late, has_model=True), late)]
    promises = [[e.message.report for e in effects if isinstance(e, Send)] for effects in answers]
    assert [[r.has_model for r in reports if r is not None] for reports in promises] == [[False], [True], []]


# No answer from other processes.


def run_alone(machine: MembershipStateMachine, seconds: float, answer_interval: float = math.inf) -> list[Effect]:
    """Returns all effects of a process that nobody answers, except agent 1 for a moment every ``answer_interval``."""
    now, met, done, due = 0.0, 0.0, list[Effect](), list[tuple[float, str]]()

    def carry_out(effects: list[Effect]) -> None:
        done.extend(effects)
        for effect in effects:
            if isinstance(effect, Dial):
                carry_out(machine.on_disconnected(effect.participant.uid, "refused"))
            elif isinstance(effect, StartTimer):
                due.append((now + effect.seconds, effect.name))

    carry_out(machine.start() + machine.on_disconnected(machine._leader, "closed"))
    while due and now < seconds:
        now, name = min(due)
        due.remove((now, name))
        if now > met + answer_interval:
            met = now
            carry_out(machine.on_connected(1) + machine.on_disconnected(1, "closed"))
        carry_out(machine.on_timer(name))
    return done


def count_rejections(effects: list[Effect]) -> int:
    return sum(isinstance(effect, Rejected) for effect in effects)


def test_a_joining_agent_without_any_answer_gives_up() -> None:
    joining = MembershipStateMachine.for_participant(Participant(9, 0, "here", 1, (), ()), view(report(1, 5)), 1)
    assert count_rejections(run_alone(joining, 250)) == 0
    joining = MembershipStateMachine.for_participant(Participant(9, 0, "here", 1, (), ()), view(report(1, 5)), 1)
    message = "no process has answered for 5 minutes: the run has ended, or all its members have failed; start it again"
    assert Rejected(message) in run_alone(joining, 350)


def test_a_member_never_gives_up() -> None:
    assert (
        count_rejections(run_alone(MembershipStateMachine.for_participant(AGENTS[2], view(report(1, 5)), 1), 5000)) == 0
    )


def test_a_restarted_process_with_a_vote_never_gives_up() -> None:
    restarted = MembershipStateMachine.for_participant(
        Participant(9, 3, "here", 1, (), ()), view(report(1, 5)), 1, vote=empty_vote(3, 3)
    )
    assert count_rejections(run_alone(restarted, 5000)) == 0


def test_a_joining_agent_with_occasional_answers_keeps_trying() -> None:
    joining = MembershipStateMachine.for_participant(Participant(9, 0, "here", 1, (), ()), view(report(1, 5)), 1)
    assert count_rejections(run_alone(joining, 2000, answer_interval=100)) == 0


# Interrupted rounds.


def test_a_round_that_no_agent_has_begun_needs_no_resolution() -> None:
    assert resolve(view(report(1, 5), report(2, 5))) is None


def test_if_some_agent_has_each_bucket_the_others_receive_it() -> None:
    shared = resolve(view(report(1, 5, b"\1\0"), report(2, 5, b"\0\1"), report(3, 5, b"\0\0")))
    assert shared == Resolution(5, True, (0, 1), ((1, 2), (0, 2)), (0, 1, 2))


def test_a_round_without_the_result_of_a_bucket_is_repeated() -> None:
    redone = resolve(view(report(1, 5, b"\1\0"), report(2, 5, b"\1\0"), report(3, 5)))
    assert redone == Resolution(5, False, (), (), (0, 1, 2))


def test_an_agent_in_the_next_round_has_all_buckets_of_this_one() -> None:
    shared = resolve(view(report(1, 5, b"\0\0"), report(2, 6), report(3, 5, b"\1\0")))
    assert shared is not None and shared.is_complete and shared.senders == (1, 1)


def test_an_agent_has_no_buckets_of_rounds_before_it_joined() -> None:
    redone = resolve(view(report(1, 5, b"\0\0"), report(2, 6, first_round=6)))
    assert redone == Resolution(5, False, (), (), (0,))


def test_an_agent_that_joins_with_the_interrupted_round_receives_its_buckets() -> None:
    shared = resolve(view(report(1, 5, b"\1"), report(2, 5, b"\0")))
    assert shared is not None and shared.receivers == ((1, 2),)


def test_an_agent_that_joined_after_a_repeated_round_joins_again() -> None:
    """It takes no part in that round, and the state it received may contain a result that no other agent has."""
    base = first_view(initial_view(COORDINATOR, Network()), AGENTS)
    early, late = report(1, 5, b"\0\0", at_barrier=True), report(2, 6, first_round=6)

    def view_after(*reports: Report) -> View | None:
        return next_view(base, {r.uid: r for r in reports}, (), proposer=2, keep_coordinator=False, reason="")

    redone = view_after(early, late)
    assert redone is not None and [member.uid for member in redone.members] == [1]
    assert (redone.leader, redone.join_round) == (1, 5)
    assert [report.uid for report in compatible_reports([early, replace(late, first_round=0)])] == [1, 2]
    assert [report.uid for report in compatible_reports([replace(early, finished_buckets=b"\1\1"), late])] == [1, 2]
    assert [report.uid for report in compatible_reports([replace(early, has_model=False), late])] == [2]


# Votes.


def test_a_voter_that_has_promised_rejects_lower_ballots() -> None:
    low, high = Ballot(1, 9), Ballot(2, 1)
    vote = promise(empty_vote(1, 2), high)
    assert vote is not None and vote.promised == high
    assert promise(vote, low) is None
    assert accept(vote, low, view()) is None


def test_a_view_that_may_have_been_decided_is_proposed_again() -> None:
    old, new = replace(view(), reason="old"), replace(view(), reason="new")
    votes = [Vote(1, 2, Ballot(3, 1), Ballot(1, 1), old), Vote(2, 2, Ballot(3, 1), Ballot(2, 2), new), empty_vote(3, 2)]
    assert required_view(votes) == new
    assert required_view([empty_vote(3, 2)]) is None


def test_a_vote_is_saved_and_loaded(tmp_path: Path) -> None:
    vote = Vote(1, 2, Ballot(3, 1), Ballot(1, 1), view(), view())
    save_vote(tmp_path, 4, vote)
    assert load_vote(tmp_path, 4) == vote
    (tmp_path / "vote-5").write_bytes(b"damaged")
    assert load_vote(tmp_path, 5) is None
    save_vote(tmp_path, 4, None)
    assert load_vote(tmp_path, 4) is None


def test_if_a_vote_cannot_be_written_the_old_one_is_deleted(tmp_path: Path) -> None:
    """With the old one, a restarted process could break a promise."""
    old, new = Vote(1, 2, Ballot(3, 1), None, None, view()), Vote(1, 2, Ballot(4, 1), None, None, view())
    folder = tmp_path / "votes"
    assert "was deleted" in save_vote(folder, 4, old)
    assert save_vote(folder, 4, old) == ""
    (folder / "vote-4.new").symlink_to("/dev/full")
    assert "No space left" in save_vote(folder, 4, new)
    assert load_vote(folder, 4) is None
    assert save_vote(folder, 4, new) == "" and load_vote(folder, 4) == new
