"""No script is awaited for good, and a starting one gets files that fit."""

import pytest

from stretto.hooks.settings import Options
from stretto.joined.protocol import attendance
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Report, Status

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
