"""No script is awaited for good. A starting one gets files that fit, and is admitted only at a safe place."""

import pytest
from msgspec.structs import replace

from stretto.hooks.messages.data import DataState
from stretto.hooks.settings import Options
from stretto.hooks.shared.assignments import Assignment
from stretto.hooks.shared.recipes import BATCHES, SLICES, Recipe
from stretto.joined.protocol import attendance
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.replicas import ReplicaProgress, ReplicaState
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Report, Status, find_participants

TRAINED = RunState(round=9, leader=0, replicas=dict.fromkeys(range(3), ReplicaProgress(round=9)))


def silent(states, hours=0):
    reports = {"waiting": Report(steps=2, is_first=True)}
    return [
        Status(label=m, machine=m, state=state, quiet_seconds=3600 * hours, report=reports.get(state))
        for m, state in enumerate(states.split())
    ]


def test_the_first_round_waits_an_hour_for_a_script():
    late = [attendance.find_stalled(silent("waiting starting", hours), RunState()) for hours in (1, 1.1)]
    assert [[status.machine for status in found] for found in late] == [[], [1]]


@pytest.mark.parametrize(
    ("states", "hours"), [("finished stepping", 1), ("ending finished", 24), ("failed stepping", 24)]
)
def test_the_end_waits_longest_for_the_script_with_the_result(states, hours):
    assert [attendance.is_over(silent(states, at), TRAINED) for at in (hours, hours + 0.1)] == [False, True]


@pytest.mark.parametrize(("shares", "source"), [((), 0), ((2, 1, 1), 1)])
def test_a_replacement_gets_the_files_of_a_machine_with_its_share(shares, source):
    config = RunConfig(options=Options(), machines=3, shares=shares)
    assert attendance.find_source(2, silent("stepping stepping starting"), TRAINED, config).machine == source


@pytest.mark.parametrize(
    ("leading", "admitted"),
    [({"optimizers_since": 22}, {1}), ({"optimizers_since": 23}, set()), ({"is_unannounced": True}, set())],
    ids=str,
)
def test_no_script_is_admitted_before_a_new_optimizer_or_at_an_unannounced_save(leading, admitted):
    replicas = {
        0: ReplicaProgress(state=ReplicaState.ACTIVE, round=9),
        1: ReplicaProgress(state=ReplicaState.FAST_FORWARDING, round=9),
    }
    sharing = Sharing(assignments=(Assignment(0, (1.0, 0.0)),), machines=2, has_own_loop=True)
    state = replace(TRAINED, global_step=20, replicas=replicas, sharing=sharing)
    data = DataState(division=SLICES, recipe=Recipe(slices=8))
    reports = Report(steps=3, data=data, **leading), Report(steps=3, data=data)
    statuses = [Status(label=m, machine=m, state="waiting", global_step=23 - m, report=reports[m]) for m in (0, 1)]
    division = division_of(RunConfig(options=Options(), machines=2, division=SLICES))
    assert division.plan(state, statuses, find_participants(statuses, state), {}).admitted == admitted


@pytest.mark.parametrize(("admitted_at", "keeps_work"), [(0, False), (70, True)])
def test_a_slow_leader_of_a_plain_loop_keeps_work_beside_a_script_that_has_restarted(admitted_at, keeps_work):
    replicas = {m: ReplicaProgress(state=ReplicaState.ACTIVE, round=9) for m in range(3)}
    replicas[2] = replace(replicas[2], admitted_at=admitted_at)
    speeds = {0: (0.01, 99), 1: (0.01, 99), 2: (100.0, 99)}
    sharing = Sharing(assignments=(Assignment(0, (1 / 3,) * 3),), machines=3, has_own_loop=True, speeds=speeds)
    state = replace(TRAINED, global_step=90, replicas=replicas, sharing=sharing)
    report = Report(steps=10, data=DataState(division=BATCHES, recipe=Recipe(micro_batches=3)))
    statuses = [Status(label=m, machine=m, state="waiting", global_step=100, report=report) for m in range(3)]
    division = division_of(RunConfig(options=Options(), machines=3, division=BATCHES))
    plan = division.plan(state, statuses, find_participants(statuses, state), {})
    assert bool(plan.state.sharing.assignments[-1].fraction_of(0)) == keeps_work


@pytest.mark.parametrize(("restored", "waited", "awaited"), [(5, 1.0, [1]), (5, 31.0, []), (4, 1.0, [])])
def test_a_resumed_trainer_waits_briefly_and_once_for_the_scripts_that_it_has_called(restored, waited, awaited):
    state = RunState(round=5, restored_round=restored, use=MachineUse(trainer=0, calls_spares=True))
    trainer = Status(label=0, machine=0, state="waiting", report=Report(steps=16), quiet_seconds=waited)
    found = attendance.find_awaited([trainer, Status(label=1, machine=1, state="starting")], state)
    assert [status.machine for status in found] == awaited
