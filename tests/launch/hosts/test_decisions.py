"""Supervisors come to know the same about a run, and draw the right conclusions from it."""

from __future__ import annotations

import dataclasses
import itertools
import sys
from collections.abc import Iterator
from functools import reduce
from pathlib import Path

import pytest
from msgspec.structs import replace
from planned_runs import planned

from stretto.core.event_log import EventLog
from stretto.launch.endings import Ending, OpenFailure
from stretto.launch.hosts import host_supervisor
from stretto.launch.hosts.host_agents import HostAgents
from stretto.launch.hosts.host_supervisor import HostSupervisor
from stretto.launch.hosts.peers import LOST_SECONDS, PeerSupervisors
from stretto.launch.hosts.run import AgentStatus, HostStatus, Message, Outcome, Run, plan_attempt
from stretto.launch.hosts.run_folder import RunFolder
from stretto.launch.hosts.situation import Situation
from stretto.launch.output import read_message


def status(run: Run, index: int, description: str) -> HostStatus:
    """``description`` is the state of the agents, perhaps with their view: ``training@2``."""
    state, _, view = description.partition("@")
    agents = tuple(AgentStatus(label, state, int(view or 0)) for label in run.labels(index) if state)
    return HostStatus(attempt=run.attempt.key, agents=agents, coordinates=index == run.attempt.first)


def situation(run: Run, *hosts: str | None, unreachable: tuple[int, ...] = ()) -> Situation:
    """A host that is None is lost."""
    statuses = {index: status(run, index, one) for index, one in enumerate(hosts) if one is not None}
    return Situation(run, statuses, frozenset(range(len(hosts))) - set(statuses), frozenset(unreachable))


def given_up_in_time(seen: Situation) -> frozenset[int]:
    """Return the votes that are given up once the hosts have agreed on who is present."""
    run = seen.run.with_present(seen.present)
    return dataclasses.replace(seen, run=replace(run, agreed=run.comings_and_goings)).given_up


def restarted(run: Run, *founders: int) -> Run:
    return replace(run, attempt=plan_attempt(run.hosts, founders, run.attempt.restarts.after_death(60)))


def test_copies_of_a_run_become_equal_in_any_order() -> None:
    run = planned(1, 1, 1)
    copies = [
        restarted(run, 0, 1),
        restarted(run, 1, 2),
        replace(run, hosts=planned(1, 1, 1, 2).hosts),
        replace(run, outcome=Outcome(kind="failed", exit_code=6, wall=2.0, reason="later")),
        replace(run, outcome=Outcome(kind="failed", exit_code=6, wall=1.0, reason="first"), ends_at_once=True),
    ]
    merged = [reduce(Run.merge, order) for order in itertools.permutations(copies)]
    assert all(one == merged[0] for one in merged)
    assert (merged[0].outcome.reason, merged[0].labels(3), merged[0].ends_at_once) == ("first", range(3, 5), True)


def test_a_host_that_gave_up_alone_does_not_spoil_a_finished_run() -> None:
    failed = replace(planned(1, 1), outcome=Outcome(kind="failed", exit_code=3, wall=1.0))
    finished = replace(failed, outcome=Outcome(kind="finished", exit_code=0, wall=2.0))
    assert failed.merge(finished) == finished


def test_each_attempt_has_its_own_secret() -> None:
    run = planned(1, 1)
    assert len({run.secret, *(one.agent_secret for one in (run, restarted(run, 0), restarted(run, 1)))}) == 4


@pytest.mark.parametrize("agents", [(1, 1), (1, 1, 1), (2, 1, 0), (1, 1, 1, 1), (1, 4, 1, 1, 1)])
def test_exactly_one_side_of_a_partition_has_a_quorum(agents: tuple[int, ...]) -> None:
    run = planned(*agents)
    for sides in itertools.product((False, True), repeat=len(agents)):
        parts = [situation(run, *("training" if one is side else None for one in sides)) for side in (False, True)]
        assert sum(part.has_quorum for part in parts) == 1


def test_the_second_of_two_hosts_goes_on_only_if_the_launcher_misses_the_first_too() -> None:
    run = planned(2, 1)
    assert given_up_in_time(situation(run, None, "blocked")) == set()
    assert given_up_in_time(situation(run, None, "blocked", unreachable=(0,))) == {0, 1, -1}


def test_a_minority_that_has_yet_to_miss_one_host_gives_up_no_votes() -> None:
    cut_off = situation(planned(1, 1, 1, 1, 1), "training", None, None, "blocked", "blocked")
    assert cut_off.has_quorum and cut_off.given_up == set()


@pytest.mark.parametrize(
    ("lacks_vote", "view", "given_up"), [(False, 0, {-1}), (True, 0, {0, -1}), (True, 3, {0, -1}), (True, 2, {-1})]
)
def test_nobody_waits_for_votes_that_a_returned_host_lacks(lacks_vote: bool, view: int, given_up: set[int]) -> None:
    run = planned(1, 1)
    returned = HostStatus(attempt=run.attempt.key, agents=(AgentStatus(0, "joining", view, lacks_vote=lacks_vote),))
    assert Situation(run, {0: returned, 1: status(run, 1, "blocked@3")}).given_up == given_up


def test_a_host_without_agents_has_the_coordinator() -> None:
    run = planned(1, 1, 0)
    assert run.attempt.first == 2 and given_up_in_time(situation(run, None, "blocked", "")) == {0}


@pytest.mark.parametrize(
    ("hosts", "is_lost"),
    [
        (("starting", "starting", ""), False),
        ((None, "starting", "starting"), True),  # they wait for a coordinator that is gone
        (("joining", "blocked", "joining"), False),
        (("joining", "joining", "dead"), True),
        (("", "", ""), True),  # all were rebooted
        (("dead", "leaving", "joining"), False),
    ],
)
def test_the_model_is_lost_when_no_agent_has_it(hosts: tuple[str | None, ...], is_lost: bool) -> None:
    assert situation(planned(1, 1, 1), *hosts).is_model_lost == is_lost


def test_hosts_that_have_not_begun_the_new_attempt_do_not_cause_another_one() -> None:
    before = situation(planned(1, 1), "joining", "joining")
    assert before.is_model_lost and not Situation(restarted(before.run, 0, 1), before.statuses).is_model_lost


@pytest.mark.parametrize(
    ("hosts", "is_finished"),
    [
        (("finished@3", "joining", None), True),
        (("finished@3", "leaving@2", "dead"), False),  # it may be saving the model
        (("finished@1", "training@2", "training@2"), False),  # one script has ended early
        (("finished@3", "finished@3", "blocked@2"), True),  # it was cut off
        (("finished", "starting", "finished"), False),  # the script does not join
        (("dead", "dead", "dead"), False),
    ],
)
def test_a_run_is_finished_when_no_script_has_anything_left_to_do(hosts: tuple[str, ...], is_finished: bool) -> None:
    assert situation(planned(1, 1, 1), *hosts).is_finished == is_finished


@dataclasses.dataclass
class Clock:
    now: float = 0.0

    def __call__(self) -> float:
        return self.now


def test_a_host_is_heard_through_another_one_and_repeated_news_is_no_sign_of_life() -> None:
    run, clock = planned(1, 1, 1), Clock()
    a, b, c = (PeerSupervisors(run, index, 1, clock) for index in range(3))
    b.hear(c.message())
    relayed = b.message()
    a.hear(relayed)
    assert a.situation().is_complete
    clock.now += LOST_SECONDS + 1
    a.hear(relayed)
    a.hear(b.message())
    assert a.situation().lost == {2}
    a.hear(PeerSupervisors(run, 2, 2, clock).message())  # a restarted supervisor counts from the beginning
    assert a.situation().is_complete


def test_the_word_of_a_launcher_expires() -> None:
    clock = Clock()
    peers = PeerSupervisors(planned(1, 1), 1, 1, clock)
    peers.hear(Message(planned(1, 1), unreachable=frozenset({0})))
    assert peers.situation().has_quorum
    clock.now += LOST_SECONDS + 1
    assert not peers.situation().has_quorum


@pytest.fixture
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    clock = Clock()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(host_supervisor, "monotonic", clock)
        yield clock


def decide(seen: Situation, clock: Clock) -> tuple[float, Run]:
    """Return after how many seconds of this situation its first host changes the run, and to what."""
    index = min(seen.statuses)
    peers = PeerSupervisors(seen.run, index, 1)
    supervisor = HostSupervisor(RunFolder("run", index), index, peers, EventLog(None, -1))
    for clock.now in (*range(400), 25 * 3600):
        supervisor._decide(seen)
        if peers.situation().run != seen.run:
            break
    return clock.now, peers.situation().run


def test_the_hosts_resume_at_once_if_all_are_there_and_else_after_a_while(clock: Clock) -> None:
    run = planned(1, 1, 1, checkpoint="runs/1")
    seconds, after = decide(situation(run, "joining", "joining", "joining"), clock)
    assert (seconds, after.attempt.key) == (3, (1, 0))
    seconds, after = decide(situation(run, None, "", ""), clock)
    assert (seconds, after.attempt.key, after.attempt.founders) == (33, (1, 1), (1, 2))


@pytest.mark.parametrize(("fourth", "seconds"), [("", 3), (None, 303)])
def test_invited_machines_do_not_wait_for_one_that_is_back_empty_in_a_new_place(fourth, seconds, clock: Clock) -> None:
    run = planned(1, 1, 1).with_hosts(planned(1, 1, 1, 1).hosts[3:])
    seen = situation(replace(run, invitation="i", job=replace(run.job, command=("sh",))), "", "", None, fourth)
    statuses = {**seen.statuses, 0: replace(seen.statuses[0], has_save=True)}
    assert decide(Situation(seen.run, statuses, seen.lost), clock)[0] == seconds


@pytest.mark.parametrize(
    ("options", "words"),
    [({}, "with --checkpoint"), ({"checkpoint": "runs/1", "restarts": 0}, "restarts are turned off")],
)
def test_a_run_that_cannot_resume_fails(options: dict[str, object], words: str, clock: Clock) -> None:
    run = planned(1, 1, **options)

    assert words in decide(situation(run, "dead", "joining"), clock)[1].outcome.reason


def test_a_run_does_not_finish_well_if_the_script_of_a_restarted_agent_has_failed(clock: Clock) -> None:
    seen = situation(planned(1, 1), "finished", "joining")
    assert decide(seen, clock)[1].outcome.exit_code == 0
    statuses = {**seen.statuses, 1: replace(seen.statuses[1], open_failure=OpenFailure(90, "the disk is full"))}
    outcome = decide(Situation(seen.run, statuses), clock)[1].outcome
    assert (outcome.exit_code, outcome.reason) == (6, "the disk is full (on b)")


@pytest.mark.parametrize(
    ("first_host", "succeeded", "expected"),
    [
        ("finished@3", (), (0, 0, "")),
        (None, (0,), (0, 0, "")),  # it was switched off after its script had ended
        ("joining", (), (0, 6, "agent 0 on a had rank 0 at the last step, and then failed")),
        (None, (), (30, 6, "agent 0 on a had rank 0 at the last step, and then was lost")),
        ("training@2", (), (30, 6, "agent 0 on a had rank 0 at the last step, and then was lost")),
    ],
)
def test_a_run_finishes_well_only_if_the_script_with_rank_0_has_ended(
    first_host: str | None, succeeded: tuple[int, ...], expected: tuple[int, int, str], clock: Clock
) -> None:
    seen = situation(replace(planned(1, 1, 1), succeeded=frozenset(succeeded)), first_host, "", "finished@3")
    finished = replace(seen.statuses[1], agents=(AgentStatus(1, "finished", 3, Ending(steps=90, first=0)),))
    seconds, after = decide(Situation(seen.run, {**seen.statuses, 1: finished}, seen.lost), clock)
    assert (seconds, after.outcome.exit_code, after.outcome.reason.partition(":")[0]) == expected


@pytest.mark.parametrize("invitation", ["", "i"])
@pytest.mark.parametrize(
    ("has", "expected"),
    [
        ({"has_result": True}, (0, 2)),
        ({"files": "a copy"}, (0, 2)),
        ({"has_result": True, "is_flawed": True}, (5, 2)),
        ({}, (5, None)),
    ],
    ids=str,
)
def test_a_joined_run_has_finished_only_if_a_host_has_the_result(invitation, has, expected, clock: Clock) -> None:
    run = replace(planned(1, 1, 1), invitation=invitation)
    seen = situation(replace(run, job=replace(run.job, command=("sh",))), None, "finished@3", "finished@3")
    statuses = {**seen.statuses, 2: replace(seen.statuses[2], **has)}
    outcome = decide(Situation(seen.run, statuses, seen.lost), clock)[1].outcome
    assert (outcome.exit_code, outcome.first_host) == expected


@pytest.mark.parametrize(("others", "is_shown"), [("joining", True), (None, False)])
def test_a_cut_off_host_does_not_advise_to_train_alone(others: str | None, is_shown: bool, clock: Clock) -> None:
    seen, folder = situation(planned(1, 1, 1), others, others, ""), RunFolder("run", 2)
    folder.save(seen.run)
    folder.begin_attempt(seen.run.attempt.key)  # (so it starts no agents)
    agents = HostAgents(seen, 2, folder)
    agents.follow(seen)
    agents._write_line(read_message('{"kind": "TrainingWaits", "missing": [0, 1]}', seen.run.words(2), "2| "), True)
    assert bool(folder.read("output.log", 0)[0]) == is_shown


def test_the_error_of_a_joined_script_names_its_host(clock: Clock) -> None:
    run, folder = planned(1, 1), RunFolder("run", 1)
    folder.save(run := replace(run, job=replace(run.job, command=("train",))))
    with HostAgents(situation(run, "", ""), 1, folder) as agents:
        agents.supervisor.start(1, [sys.executable, "-Sc", "raise MemoryError"], {"STRETTO_STATE": str(folder.path)})
        while (failure := agents.failure("b")) is None:
            agents.supervisor.poll()
    assert failure.reason == "on b, the run ended with exit code 1"
    assert failure.cause[-1] == "1| MemoryError"


def test_a_minority_never_resumes_and_gives_up_after_a_day_unless_it_trains(clock: Clock) -> None:
    run = planned(1, 1, 1, checkpoint="runs/1")
    seconds, after = decide(situation(run, "joining", None, None), clock)
    assert seconds > 24 * 3600 and after.attempt == run.attempt and "b, c did not come back" in after.outcome.reason
    assert decide(situation(run, "training", None, None), clock)[1] == run


@pytest.mark.parametrize(
    ("other", "has_process", "has_terminal", "hours"),
    [("", False, False, 1), (None, False, True, 24), ("training", False, False, None), (None, True, False, None)],
)
def test_an_invited_supervisor_that_serves_nobody_ends(clock, other, has_process, has_terminal, hours) -> None:
    run, folder = planned(1, 1), RunFolder("run", 0)
    run = replace(run, invitation="i", job=replace(run.job, command=("sh",)))
    supervisor = HostSupervisor(folder, 0, PeerSupervisors(run, 0, 1), EventLog(None, -1))

    def goes(hour: int) -> bool:
        clock.now = 3600 * hour
        return bool(supervisor._find_reason_to_go(situation(run, "", other), has_process=has_process))

    folder.create()
    with folder.lock("terminal" if has_terminal else "lock"):
        assert next(filter(goes, range(50)), None) == hours


@pytest.mark.parametrize(
    ("code", "other", "seconds"),
    [(8, "leaving", None), (8, "finished", None), (8, "training", 3), (8, None, 0), (1, "leaving", 0)],
)
def test_a_machine_that_is_turned_away_stays_while_the_others_finish(clock, code, other, seconds) -> None:
    run = planned(1, 1)
    supervisor = HostSupervisor(RunFolder("run", 0), 0, PeerSupervisors(run, 0, 1), EventLog(None, -1))

    def leaves(second: int) -> bool:
        clock.now = second
        return supervisor._counts_as_failure(code, situation(run, "dead", other))

    assert next(filter(leaves, range(100)), None) == seconds


@pytest.mark.parametrize(("second", "said"), [("training", ["c is lost", "c is back"]), (None, [])])
def test_a_host_that_is_cut_off_itself_calls_no_other_lost_or_back(clock, monkeypatch, second, said) -> None:
    run, folder, lines = planned(1, 1, 1), RunFolder("run", 0), []
    monkeypatch.setattr(folder, "write_line", lambda _, text: lines.append(text.split(": ")[1]))
    supervisor = HostSupervisor(folder, 0, PeerSupervisors(run, 0, 1), EventLog(None, -1))
    moments = [("training", None), *[(second, None)] * 5, ("training", None), ("training", "training")]
    for clock.now, others in enumerate(moments):
        supervisor._report_hosts(situation(run, "training", *others))
    assert lines == said
