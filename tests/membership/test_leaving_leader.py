"""Without the coordinator, agent 0 leads. When it leaves, its votes go to the next leader, and are never cast twice."""

from __future__ import annotations

import random

import pytest
from fake_processes import FakeProcess, Fault
from fake_run import FakeRun
from msgspec.structs import replace

from stretto.membership.effects import Effect, Send
from stretto.membership.messages import COORDINATOR_LABEL, Decide, Leave, Suspect, Vote
from stretto.membership.paxos import empty_vote
from stretto.membership.state import NO_BALLOT

START = 4.0
"""The time by which agent 0 leads view 2."""


class RunWithoutCoordinator(FakeRun):
    """Checks after each event that no vote is in two processes, and that no vote has forgotten a ballot."""

    def __init__(self, seed: int, num_agents: int, faults: list[Fault]) -> None:
        self._latest: dict[tuple[int, int], tuple[FakeProcess, Vote]] = {}
        super().__init__(seed, num_agents, [Fault(1.0, "kill", (COORDINATOR_LABEL,)), *faults])

    def send_event(self, process: FakeProcess, event: str, *arguments: object) -> None:
        super().send_event(process, event, *arguments)
        for key, vote in votes_of(process).items():
            holder, before = self._latest.get(key, (process, vote))
            assert holder is process or key not in votes_of(holder), f"{holder} and {process} both have {vote}"
            assert (vote.promised or NO_BALLOT) >= (before.promised or NO_BALLOT)
            assert (vote.accepted or NO_BALLOT) >= (before.accepted or NO_BALLOT)
            self._latest[key] = process, vote

    def continues_with(self, *labels: int) -> bool:
        self.run(self.now + 20, self.is_complete)
        view = self.process(labels[0]).communicator.view
        return self.is_complete() and tuple(member.label for member in view.members) == labels


def votes_of(process: FakeProcess) -> dict[tuple[int, int], Vote]:
    votes = process.machine._own_votes() if process.alive and process.machine is not None else []
    return {(vote.uid, vote.number): vote for vote in votes}


def leaves(label: int, after: float = 0.0, ends_after: float = 0.3) -> Fault:
    return Fault(START + after, "leave", (label,), ends_after)


def run_until(seconds: float, num_agents: int, *faults: Fault, seed: int = 0) -> RunWithoutCoordinator:
    run = RunWithoutCoordinator(seed, num_agents, list(faults))
    run.run(START + seconds)
    return run


def handed_over(effects: list[Effect]) -> list[Vote]:
    messages = [one.message for one in effects if isinstance(one, Send) and isinstance(one.message, Leave)]
    return [vote for message in messages for vote in (message.vote, *message.votes_of_leavers) if vote is not None]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("num_agents", [2, 3, 4, 5])
def test_the_last_agent_continues_if_all_others_end_before_it_misses_them(num_agents: int, seed: int) -> None:
    run = run_until(1.0, num_agents, *map(leaves, range(num_agents - 1)), seed=seed)
    assert run.continues_with(num_agents - 1)
    assert "lost" not in run.process(num_agents - 1).communicator.view.reason


def test_two_of_four_agents_continue_together() -> None:
    assert run_until(1.0, 4, leaves(0), leaves(1)).continues_with(2, 3)


def test_a_leader_that_is_missed_passes_over_agents_that_have_left_but_not_ended() -> None:
    lingering = [leaves(label, ends_after=5.0) for label in range(3)]
    run = run_until(2.0, 4, *lingering, Fault(START + 0.5, "suspect", (3, 0)))
    assert [member.label for member in run.process(3).communicator.view.members] == [3]


@pytest.mark.parametrize("seed", range(3))
def test_only_the_side_of_a_partition_that_gets_the_votes_continues(seed: int) -> None:
    run = run_until(10.0, 5, leaves(0), leaves(1), Fault(START - 0.1, "partition", (3, 4), 15.0), seed=seed)
    assert [run.process(label).number for label in (2, 3, 4)] == [3, 2, 2]
    assert run.continues_with(2, 3, 4)


def test_a_leader_that_has_left_keeps_no_vote_on_disk() -> None:
    run = run_until(0.6, 3, leaves(0, ends_after=5.0), Fault(START + 0.1, "kill", (2,)))
    assert run.process(0).number == 3 and run.saved_votes[0] is None


def test_a_vote_that_was_handed_over_is_not_taken_again_from_a_repeated_message() -> None:
    run = run_until(0.2, 3, leaves(0), leaves(1))
    leader, leaver = run.process(0), run.uid_of[1]
    assert {vote.uid for vote in handed_over(leader.machine.end())} == {leader.uid, leaver}
    leader.machine.on_message(leaver, Leave(empty_vote(leaver, 3)))
    assert not votes_of(leader)


def test_a_vote_that_was_handed_over_is_not_created_again() -> None:
    run = run_until(0.4, 4, leaves(0, ends_after=5.0), leaves(1))
    leader = run.process(0)
    leader.machine.on_message(run.uid_of[3], Decide(replace(leader.machine.view, number=3)))
    assert (run.uid_of[1], 4) in {(vote.uid, vote.number) for vote in handed_over(leader.machine.end())}
    leader.machine.on_message(run.uid_of[2], Leave())
    leader.machine.on_disconnected(run.uid_of[2], "closed")
    assert not votes_of(leader)


def test_an_agent_that_has_left_gives_a_later_vote_only_to_the_leader_of_the_view() -> None:
    """Agent 0 may have created the same vote, since it has lost the connection to agent 1."""
    run = run_until(0.2, 3, leaves(1, ends_after=5.0))
    leaver, view = run.process(1).machine, run.process(1).machine.view
    leaver.on_disconnected(run.uid_of[0], "closed")
    leaver.on_hello(run.process(2).machine.hello)
    leaver.on_message(run.uid_of[2], Decide(replace(view, number=3)))
    leaver.on_disconnected(run.uid_of[0], "refused")
    effects = leaver.on_message(run.uid_of[2], Suspect(leaver.uid, "it left"))
    assert Send(run.uid_of[2], Leave(view=3)) in effects and not handed_over(effects)


def test_a_leader_that_is_behind_creates_no_vote_that_the_leaver_has_given_to_another_process() -> None:
    run = run_until(0.2, 5)
    leader, leaver = run.process(0), run.uid_of[1]
    leader.machine.on_message(leaver, Leave(view=3))
    leader.machine.on_disconnected(leaver, "closed")
    leader.machine.on_message(run.uid_of[2], Decide(replace(leader.machine.view, number=3)))
    assert (leader.uid, 4) in votes_of(leader) and (leaver, 4) not in votes_of(leader)


def test_a_vote_that_the_leader_creates_for_a_leaver_counts_in_the_running_proposal() -> None:
    run = run_until(0.2, 5)
    leader, leaver = run.process(0).machine, run.uid_of[1]
    leader.on_message(leaver, Leave(empty_vote(leaver, 3), view=2))
    leader.on_message(run.uid_of[2], Decide(replace(leader.view, number=3)))
    leader.request_new_view("a test")
    assert leaver not in leader._proposal.votes
    leader.on_disconnected(leaver, "closed")
    assert leaver in leader._proposal.votes


def draw_faults(seed: int) -> tuple[int, list[Fault]]:
    """Returns the number of agents, and faults around the time at which agent 0 and some others leave."""
    rng = random.Random(seed)
    num_agents, period = rng.choice((2, 3, 4, 4, 5)), rng.choice((0.1, 0.5, 2.0, 5.0))
    leavers = sorted({0, *rng.sample(range(num_agents), rng.randrange(num_agents))})
    faults = [leaves(label, period * rng.random(), rng.choice((0.02, 0.3, 5.0)) * rng.random()) for label in leavers]
    for kind in rng.choices(("disconnect", "suspect", "partition", "stop", "kill", "restart"), k=rng.randint(0, 6)):
        count = {"disconnect": 2, "suspect": 2, "partition": rng.randrange(1, num_agents)}.get(kind, 1)
        labels, seconds = tuple(rng.sample(range(num_agents), count)), rng.choice((0.3, 3.0)) * (1 + rng.random())
        faults.append(Fault(START + rng.uniform(-2, period + 1), kind, labels, seconds))
    return num_agents, faults


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 1000), marks=pytest.mark.proof)], ids=str)
def test_with_random_faults_no_vote_is_cast_twice_and_no_view_is_decided_twice(seeds: range) -> None:
    for seed in seeds:
        num_agents, faults = draw_faults(seed)
        run_until(15.0, num_agents, *faults, seed=seed).check_history()
