"""Injects scheduled faults into agents that train on emulated hosts.

A run has three parts: a time without faults for comparison, the time with faults, and another time without, in which
the last affected agents can recover. All agents append to one event log. This module only injects the faults; launchers
restart killed agents, and the agents recover by themselves. A fault ends when the agent could continue: when its
process was started again, when it received SIGCONT, or when its host was reconnected. The analysis measures the time
after that.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from stretto.core.event_log import read_events
from stretto.errors import DataError, ScriptFailed
from stretto.lab.analysis import InjectedFault
from stretto.lab.faults import Fault
from stretto.lab.fleet import EmulatedCluster

_TICK: Final = 0.05
_MAX_RECOVERY: Final = 60.0
"""Greatest number of seconds after the last fault to wait for its end."""
_MAX_WAIT: Final = 120.0
"""Greatest number of seconds that a training may take to start, or to end."""

Log = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class InjectionResult:
    """The injected faults, and when the time without faults began and ended, and the injection ended."""

    faults: tuple[InjectedFault, ...]
    calm: tuple[float, float]
    until: float


@dataclass(frozen=True, slots=True)
class _ActiveFault:
    """A fault that has not ended, and the process groups that it affected."""

    fault: Fault
    began: float
    pids: frozenset[int]


def inject_faults(
    cluster: EmulatedCluster, trace: Path, faults: Sequence[Fault], *, calm: float, seconds: float, log: Log
) -> InjectionResult:
    """Waits for the training to start, and then injects ``faults``.

    It returns when all faults have ended and ``seconds`` have passed, or when the training has ended.

    Args:
        calm: seconds without faults at the beginning.

    Raises:
        ScriptFailed: the training did not start, or failed.
    """
    begin = _first_commit(cluster, trace)
    start = begin + calm
    planned, active, injected = list(faults), list[_ActiveFault](), list[InjectedFault]()
    while cluster.running() and (planned or active or time.monotonic() < start + seconds):
        now = time.monotonic()
        if now > start + seconds + _MAX_RECOVERY:
            break
        while planned and start + planned[0].at <= now:
            active += _start_fault(cluster, planned.pop(0), log)
        for one in list(active):
            ended = _end_time(cluster, one, now)
            if ended is not None:
                active.remove(one)
                injected.append(_injected_fault(one, ended))
        time.sleep(_TICK)
    injected += [_injected_fault(one, math.inf) for one in active]
    return InjectionResult(tuple(sorted(injected, key=lambda d: d.began)), (begin, start), time.monotonic())


def _injected_fault(one: _ActiveFault, ended: float) -> InjectedFault:
    return InjectedFault(kind=one.fault.kind, labels=one.fault.labels, began=one.began, ended=ended)


def _start_fault(cluster: EmulatedCluster, fault: Fault, log: Log) -> Iterator[_ActiveFault]:
    """Starts a fault. Yields nothing if the agent does not run at the moment."""
    who = "the coordinator" if fault.kind == "coordinator" else f"agent {', '.join(map(str, fault.labels))}"
    if fault.kind == "cut":
        pids = frozenset[int]()
    elif fault.kind == "coordinator":
        pids = frozenset(cluster.coordinator_pids())
    else:
        pids = frozenset(life.pid for life in cluster.agent_processes(fault.labels))
    if fault.kind != "cut" and not pids:
        log(f"{fault.kind}: {who} was not running")
        return
    log(f"{fault.kind}: {who}" + (f", for {fault.seconds:.1f} s" if fault.seconds else ""))
    began = time.monotonic()
    if fault.kind == "cut":
        cluster.lab.cut(cluster.host_of(fault.labels[0]))
    elif fault.kind == "coordinator":
        _send(os.kill, pids, signal.SIGKILL)
    else:
        _send(os.killpg, pids, signal.SIGSTOP if fault.kind == "stop" else signal.SIGKILL)
    yield _ActiveFault(fault, began, pids)


def _send(how: Callable[[int, int], None], to: Iterable[int], number: signal.Signals) -> None:
    """Sends a signal to all processes that still exist."""
    for one in to:
        with contextlib.suppress(ProcessLookupError):
            how(one, number)


def _end_time(cluster: EmulatedCluster, one: _ActiveFault, now: float) -> float | None:
    """Returns when a fault ended, or None. Ends it if its duration has passed."""
    fault = one.fault
    if fault.kind == "coordinator":
        return one.began
    if fault.kind == "kill":
        again = (
            max(life.began, one.began) for life in cluster.agent_processes(fault.labels) if life.pid not in one.pids
        )
        return next(again, None)  # the kernel rounds start times to hundredths of a second
    if now < one.began + fault.seconds:
        return None
    if fault.kind == "cut":
        cluster.lab.heal(cluster.host_of(fault.labels[0]))
    else:
        _send(os.killpg, one.pids, signal.SIGCONT)
    return now


def _first_commit(cluster: EmulatedCluster, trace: Path) -> float:
    ends = time.monotonic() + _MAX_WAIT
    while time.monotonic() < ends and cluster.running():
        with contextlib.suppress(DataError):
            if any(event["event"] == "commit" for event in read_events(trace)):
                return time.monotonic()
        time.sleep(_TICK)
    raise ScriptFailed(f"the training did not start; {cluster.last_lines()}")


def wait_for_end(cluster: EmulatedCluster, patience: float = _MAX_WAIT) -> None:
    """Waits until all launchers have ended.

    Raises:
        ScriptFailed: a launcher failed, or did not end within ``patience`` seconds.
    """
    ends = time.monotonic() + patience
    while cluster.running():
        if time.monotonic() > ends:
            raise ScriptFailed(f"the training did not end; {cluster.last_lines()}")
        time.sleep(_TICK)
