"""Fault injection: schedules follow from the seed, and the analysis of event logs gives the right recovery times."""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from stretto.errors import UsageError
from stretto.lab import Laboratory, analysis, faults
from stretto.lab.analysis import InjectedFault, Recovery, summaries
from stretto.lab.faults import Fault
from stretto.lab.fleet import EmulatedCluster
from stretto.lab.inject import inject_faults, wait_for_end
from stretto.lab.trial import FaultOptions, LabOptions

HOSTS = [(0,), (1,), (2,), (3,)]


def make_schedule(seed: int = 0, **more: Any) -> tuple[Fault, ...]:
    return faults.fault_schedule(**{"seed": seed, "per_hour": 125, "seconds": 1200, "hosts": HOSTS} | more)


def test_the_schedule_follows_from_the_seed() -> None:
    assert make_schedule(3) == make_schedule(3)
    assert make_schedule(3) != make_schedule(4)


@given(st.integers(0, 1 << 40), st.floats(60, 3600), st.sampled_from([HOSTS, [(0, 1), (2, 3)], [(0,), (1,)]]))
def test_a_schedule_has_its_rate_kills_the_coordinator_once_and_spares_an_agent(
    seed: int, per_hour: float, hosts: list[tuple[int, ...]]
) -> None:
    found = make_schedule(seed, per_hour=per_hour, hosts=hosts)
    assert len(found) == round(per_hour / 3)
    assert [f.kind for f in found].count("coordinator") == 1
    agents = sum(len(host) for host in hosts)
    held = [(f.at, f.at + (f.seconds or faults.RESTART_GRACE), f.labels) for f in found if f.kind != "coordinator"]
    for at, _, _ in held:
        down = [label for begin, end, labels in held if begin <= at < end for label in labels]
        assert len(down) == len(set(down)) < agents


def test_a_schedule_can_have_one_kind_of_fault() -> None:
    assert {f.kind for f in make_schedule(mix={"cut": 1.0}, coordinator=False)} == {"cut"}


def test_regular_faults_are_evenly_spaced() -> None:
    found = make_schedule(mix={"kill": 1.0}, coordinator=False, per_hour=240, seconds=60, regular=True)
    assert [f.at for f in found] == [0, 15, 30, 45]


@pytest.mark.parametrize("bad", [{"per_hour": -1}, {"seconds": 0}, {"hosts": [(0,)]}])
def test_an_invalid_schedule_raises_an_error(bad: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        make_schedule(**bad)


def test_the_duration_includes_the_times_without_faults() -> None:
    options = FaultOptions(seconds=60, calm=10, after=20)
    assert options.total_seconds == 10 + 60 + options.after
    assert options.faults(LabOptions(hosts=3).labels) == make_schedule(seconds=60, hosts=HOSTS[:3])


def commit(
    time: float, number: int, view: int, contributors: str, *, agents: str = "", fence: bool = True
) -> list[Any]:
    """Returns the events of a round that several agents finish; by default its contributors."""
    return [
        {
            "event": "commit",
            "agent": int(agent),
            "time": time + 0.001 * i,
            "round": number,
            "fence": fence,
            "view": view,
            "contributors": [int(c) for c in contributors],
        }
        for i, agent in enumerate(agents or contributors)
    ]


def view(time: float, number: int, labels: str) -> dict[str, Any]:
    return {
        "event": "view",
        "agent": 0,
        "time": time,
        "number": number,
        "labels": [int(c) for c in labels],
        "why": "so",
    }


def suspect(time: float, agent: int, peer: int, what: str = "silent") -> dict[str, Any]:
    return {"event": "suspect", "agent": agent, "time": time, "peer": peer, "what": what, "why": "no pulse"}


def kill(label: int, began: float, ended: float) -> InjectedFault:
    return InjectedFault(kind="kill", labels=(label,), began=began, ended=ended)


def events_with_a_kill() -> list[dict[str, Any]]:
    """Agent 2 of three is killed at 10, while round 10 is in progress, and is back at 14, with a round per second."""
    events = [view(0, 1, "012"), view(10.3, 2, "01"), view(13.1, 3, "012")]
    events += [e for t in range(10) for e in commit(t + 0.5, t, 1, "012")]
    events += commit(9.9, 10, 1, "012", agents="0")
    events += [suspect(10.1, 0, 2, "closed")]
    events += commit(10.4, 10, 2, "012", agents="1") + commit(10.6, 11, 2, "01")
    events += commit(12.5, 12, 2, "01") + commit(13.5, 13, 3, "01", agents="012") + commit(14.0, 14, 3, "012")
    return sorted(events, key=lambda e: e["time"])


def test_recovery_times_after_a_kill() -> None:
    rounds = analysis.read_commits(events_with_a_kill())
    found = analysis.recovery_after(kill(2, 10.0, 12.0), rounds, events_with_a_kill())
    assert found.next_commit == pytest.approx(0.4)
    assert found.back == pytest.approx(4.002)
    assert found.noticed == pytest.approx(0.1)


def test_an_agent_that_does_not_return_has_no_recovery_time() -> None:
    events = [e for e in events_with_a_kill() if e["time"] < 13]
    found = analysis.recovery_after(kill(2, 10.0, math.inf), analysis.read_commits(events), events)
    assert found.next_commit == pytest.approx(0.4)
    assert found.back is None
    assert summaries([found])[0].missing == {"next_commit": 0, "back": 1}


def test_a_round_of_the_old_view_is_not_the_next_step() -> None:
    events = [view(0, 1, "012"), *commit(9, 0, 1, "012"), *commit(10.05, 1, 1, "012", agents="01")]
    assert analysis.recovery_after(kill(2, 10.0, 11.0), analysis.read_commits(events), events).next_commit is None


def events_with_two_kills() -> tuple[list[dict[str, Any]], list[InjectedFault]]:
    """Agent 2 of three is killed at 10, again at 21 before it is back, and is back at 25, with a round per second."""
    events = [view(0, 1, "012"), view(10.3, 2, "01"), view(24.8, 3, "012")]
    for t in range(30):
        number, who = (1, "012") if t < 10 else (2, "01") if t < 25 else (3, "012")
        events += commit(t + 0.5, t, number, who)
    return events, [kill(2, 10.0, 12.0), kill(2, 21.0, 22.0)]


def test_the_next_step_does_not_wait_for_an_agent_killed_before_it_rejoined() -> None:
    events, injected = events_with_two_kills()
    first, second = analysis.analyse(events, injected, agents=3, calm=(0, 5), until=30).aftermaths
    assert first.next_commit == pytest.approx(0.5)
    assert second.next_commit == pytest.approx(0.5)


def test_the_next_step_waits_for_an_agent_killed_while_it_joins() -> None:
    events = [view(10.3, 2, "01"), view(20.9, 3, "012"), *commit(21.1, 20, 3, "01"), *commit(21.6, 21, 4, "01")]
    found = analysis.recovery_after(kill(2, 21.0, 22.0), analysis.read_commits(events), events)
    assert found.next_commit == pytest.approx(0.6)


def test_a_return_belongs_to_the_last_fault_before_it() -> None:
    events, injected = events_with_two_kills()
    first, second = analysis.analyse(events, injected, agents=3, calm=(0, 5), until=30).aftermaths
    assert first.back is None
    assert second.back == pytest.approx(4.502)


def test_only_barriers_count_as_the_next_step() -> None:
    events = [view(0, 1, "012"), *commit(10.2, 1, 2, "01", fence=False), *commit(10.4, 2, 2, "01")]
    found = analysis.recovery_after(kill(2, 10.0, 11.0), analysis.read_commits(events), events)
    assert found.next_commit == pytest.approx(0.4)


def test_the_death_of_the_coordinator_is_measured_by_the_longest_pause() -> None:
    events = [view(0, 1, "01"), *commit(9.5, 0, 1, "01"), *commit(12, 1, 1, "01")]
    events += [view(12.1, 2, "01"), *commit(12.5, 2, 2, "01"), *commit(17, 3, 2, "01")]
    fault = InjectedFault(kind="coordinator", labels=(faults.COORDINATOR,), began=10, ended=10)
    assert analysis.recovery_after(fault, analysis.read_commits(events), events).pause == pytest.approx(2.5)


def test_participation_is_relative_to_the_available_agents() -> None:
    injected = [kill(2, 10, 12), InjectedFault(kind="stop", labels=(1,), began=20, ended=21)]
    steps = list(
        analysis.first_commits(
            analysis.read_commits(commit(11, 0, 1, "01") + commit(12.5, 1, 2, "01") + commit(20.5, 2, 2, "12"))
        )
    )
    assert analysis.mean_participation(steps, injected, 3) == pytest.approx((1 + 2 / 3 + 1 / 2) / 3)
    assert analysis.mean_availability(injected, 3, 0, 30) == pytest.approx((3 * 27 + 2 * 3) / 90)


def test_throughput_is_relative_to_the_time_without_faults() -> None:
    before = [e for t in range(10) for e in commit(t, t, 1, "01")]
    during = [e for t in range(10) for e in commit(10 + t, 10 + t, 2, "0")]
    injected = [InjectedFault(kind="stop", labels=(1,), began=10, ended=15)]
    report = analysis.analyse(before + during, injected, agents=2, calm=(0, 10), until=20)
    assert report.steps == 10
    assert report.living == pytest.approx(0.75)
    assert report.throughput == pytest.approx(0.5 / 0.75)


def test_only_barriers_count_as_steps() -> None:
    events = commit(1, 0, 1, "01") + commit(11, 1, 1, "01", fence=False) + commit(12, 2, 1, "01")
    assert analysis.analyse(events, [], agents=2, calm=(0, 10), until=20).steps == 1


def test_suspicion_without_a_fault_is_a_false_alarm() -> None:
    injected = [kill(2, 10, 12)]
    events = [
        suspect(9, 0, 1),
        suspect(11, 0, 2),
        suspect(16, 2, 0),
        suspect(18, 1, 2, "cut"),
        suspect(19, 0, 1, "slow"),
    ]
    assert list(analysis.false_alarms(events, injected)) == [
        "agent 0 suspected 1 (silent: no pulse)",
        "agent 1 suspected 2 (cut: no pulse)",
    ]


def test_a_view_without_an_available_agent_is_a_false_alarm() -> None:
    events = [view(1, 1, "012"), view(11, 2, "01"), view(13, 3, "012"), view(30, 4, "02")]
    assert list(analysis.false_alarms(events, [kill(2, 10, 12)])) == ["view 4 went on without agent 1 (so)"]


def test_a_view_without_the_agent_counts_as_noticed() -> None:
    events = [view(1, 1, "012"), view(11.5, 2, "01")]
    assert (
        analysis.recovery_after(InjectedFault(kind="cut", labels=(2,), began=10, ended=14), [], events).noticed == 1.5
    )


def test_a_cut_of_the_first_host_affects_the_coordinator() -> None:
    injected = [InjectedFault(kind="cut", labels=(0,), began=10, ended=15)]
    assert not list(analysis.false_alarms([suspect(12, 1, faults.COORDINATOR)], injected))


def test_rounds_with_different_contributors_are_found() -> None:
    events = commit(1, 0, 1, "01") + commit(2, 1, 1, "01", agents="0") + commit(3, 1, 2, "0", agents="1")
    assert analysis.disagreeing_rounds(analysis.read_commits(events)) == [1]


def test_summaries_have_the_median_and_the_maximum_of_each_kind() -> None:
    after = [Recovery(deed=kill(0, 0, 1), next_commit=x, back=5.0) for x in (0.1, 0.3, 0.2)]
    (found,) = summaries(after)
    assert (found.kind, found.count) == ("kill", 3)
    assert found.measures == {"next_commit": (0.2, 0.3), "back": (5.0, 5.0)}


DUMMY = """
import itertools, json, os, pathlib, time
label, folder = int(os.environ["STRETTO_RANK"]), pathlib.Path(os.environ["FOLDER"])
(folder / f"life-{label}-{os.getpid()}").touch()
while len(list(folder.glob("life-*"))) < 3:
    time.sleep(0.01)
with open(os.environ["STRETTO_TRACE"], "a", buffering=1) as trace:
    for number in itertools.count():
        view = len(list(folder.glob("life-*")))
        event = {"event": "commit", "agent": label, "time": time.monotonic(), "round": number, "fence": True}
        trace.write(json.dumps(event | {"view": view, "contributors": [0, 1, 2]}) + chr(10))
        if (folder / "end").exists():
            break
        time.sleep(0.01)
"""


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/net/tun"), reason="an emulated network needs root and a TUN device"
)
def test_scheduled_faults_are_injected_into_real_processes(tmp_path: Path) -> None:
    schedule = [
        Fault(0.0, "kill", (1,)),
        Fault(0.1, "stop", (2,), 0.3),
        Fault(0.2, "cut", (0,), 0.2),
        Fault(0.3, "coordinator", (faults.COORDINATOR,)),
    ]
    trace, messages = tmp_path / "trace", list[str]()
    environ = {"FOLDER": str(tmp_path), "STRETTO_TRACE": str(trace)}
    with (
        Laboratory(hosts=3) as lab,
        EmulatedCluster(lab, [sys.executable, "-c", DUMMY], tmp_path, environ=environ) as cluster,
    ):
        result = inject_faults(cluster, trace, schedule, calm=0.1, seconds=0.5, log=messages.append)
        assert {life.label for life in cluster.agent_processes()} == {0, 1, 2}
        (tmp_path / "end").touch()
        wait_for_end(cluster)
    assert messages == [
        "kill: agent 1",
        "stop: agent 2, for 0.3 s",
        "cut: agent 0, for 0.2 s",
        "coordinator: the coordinator",
    ]
    assert [(d.kind, d.labels) for d in result.faults] == [(f.kind, f.labels) for f in schedule]
    assert all(d.ended >= d.began + f.seconds for d, f in zip(result.faults, schedule, strict=True))
    assert len(list(tmp_path.glob("life-1-*"))) == 2
