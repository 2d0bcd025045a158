"""Computes, from event logs and the injected faults, how long the agents took to recover.

All times are of one monotonic clock, because all emulated hosts are on one machine. A *step* is a finished round that
is a barrier. Other rounds (a mean, a broadcast) count as progress, but not as steps. An agent is *available* except
between a kill and the start of its next process, and while it is stopped or disconnected.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from msgspec import Struct

from stretto.lab.faults import COORDINATOR, KINDS, Kind

SUSPICION_GRACE: Final = 5.0
"""Seconds after a fault in which it is no false alarm if an affected agent is suspected or suspects others."""
COORDINATOR_PAUSE: Final = 10.0
"""Seconds after the death of the coordinator in which a pause is attributed to it."""


class InjectedFault(Struct, frozen=True, kw_only=True):
    """A fault that was injected.

    Attributes:
        labels: the affected agents.
        ended: when the agent's process was started again, continued, or was connected again.
    """

    kind: Kind
    labels: tuple[int, ...]
    began: float
    ended: float


class Commit(Struct, frozen=True, kw_only=True):
    """A round that an agent finished. ``contributors``: labels of the agents whose values are in the result."""

    agent: int
    time: float
    round: int
    is_barrier: bool
    view: int
    contributors: frozenset[int]


class Recovery(Struct, frozen=True, kw_only=True):
    """The recovery after a fault, in seconds. A value is null if it did not happen.

    Attributes:
        deed: the fault.
        next_commit: from a kill until the others finished a step in a membership view without the killed process. If
            the process had not yet rejoined after an earlier fault, any step counts, because nobody waits for it.
        back: until the agent finished a round to which it contributed, from the kill, or else from the end of the
            fault. It is null if another fault affected the agent before.
        noticed: until another agent suspected the agent.
        pause: the longest time between two rounds around the fault.
    """

    deed: InjectedFault
    next_commit: float | None = None
    back: float | None = None
    noticed: float | None = None
    pause: float | None = None


class FaultReport(Struct, frozen=True, kw_only=True):
    """The results of a whole run with faults.

    Attributes:
        aftermaths: the recovery after each fault.
        steps: number of finished steps.
        taking_part: share of the available agents that contributed to a step, as a mean over steps.
        living: share of all agents that was available, as a mean over time.
        calm_rate, rate: contributions to steps per second, of all agents, before and during the fault injection.
        throughput: ``rate``, divided by ``calm_rate`` times ``living``.
        false_alarms: suspicions without a cause.
        torn: numbers of rounds that two agents finished with different contributors; this violates a guarantee.
    """

    aftermaths: list[Recovery]
    steps: int
    taking_part: float
    living: float
    calm_rate: float
    rate: float
    throughput: float
    false_alarms: list[str]
    torn: list[int]


def read_commits(events: Iterable[dict[str, Any]]) -> list[Commit]:
    """Returns the finished rounds in an event log, ordered by time."""
    found = [
        Commit(
            agent=e["agent"],
            time=e["time"],
            round=e["round"],
            is_barrier=e["fence"],
            view=e["view"],
            contributors=frozenset(e["contributors"]),
        )
        for e in events
        if e["event"] == "commit"
    ]
    return sorted(found, key=lambda c: c.time)


def analyse(
    events: Sequence[dict[str, Any]],
    faults: Sequence[InjectedFault],
    *,
    agents: int,
    calm: tuple[float, float],
    until: float,
) -> FaultReport:
    """Analyses a run with faults.

    Args:
        events: the event logs of all agents.
        agents: number of agents; their labels are 0 to agents - 1.
        calm: begin and end of the time without faults, with which the throughput is compared. The faults follow.
        until: end of the fault injection.
    """
    rounds = read_commits(events)
    steps_with_faults = [c for c in first_commits(rounds) if c.is_barrier and calm[1] <= c.time < until]
    steps_before = [c for c in first_commits(rounds) if c.is_barrier and calm[0] <= c.time < calm[1]]
    availability = mean_availability(faults, agents, calm[1], until)
    calm_rate = _contributions(steps_before) / (calm[1] - calm[0])
    rate = _contributions(steps_with_faults) / (until - calm[1])
    return FaultReport(
        aftermaths=[recovery_after(fault, rounds, events, again=next_fault_time(fault, faults)) for fault in faults],
        steps=len(steps_with_faults),
        taking_part=mean_participation(steps_with_faults, faults, agents),
        living=availability,
        calm_rate=calm_rate,
        rate=rate,
        throughput=rate / (calm_rate * availability) if calm_rate and availability else 0.0,
        false_alarms=list(false_alarms((e for e in events if e["time"] < until), faults)),
        torn=disagreeing_rounds(rounds),
    )


def first_commits(rounds: Iterable[Commit]) -> Iterator[Commit]:
    """Yields each round when the first agent finished it."""
    seen: set[int] = set()
    for commit in rounds:
        if commit.round not in seen:
            seen.add(commit.round)
            yield commit


def disagreeing_rounds(rounds: Iterable[Commit]) -> list[int]:
    """Returns the numbers of rounds that agents finished with different contributors."""
    contributors: dict[int, set[frozenset[int]]] = {}
    for commit in rounds:
        contributors.setdefault(commit.round, set()).add(commit.contributors)
    return sorted(number for number, sets in contributors.items() if len(sets) > 1)


def recovery_after(
    fault: InjectedFault, rounds: Sequence[Commit], events: Iterable[dict[str, Any]], *, again: float = math.inf
) -> Recovery:
    """Returns the recovery after one fault.

    Args:
        rounds: finished rounds, ordered by time.
        again: time of the next fault that affects one of the same agents.
    """
    at = bisect.bisect_right(rounds, fault.began, key=lambda c: c.time)
    view = last_view(fault, events)
    renewed = next(
        (c.time for c in rounds[at:] if c.is_barrier and c.view > view and c.agent not in fault.labels), None
    )
    watched = (
        fault.began + COORDINATOR_PAUSE if fault.kind in ("kill", "coordinator") else fault.ended + SUSPICION_GRACE
    )
    returned = (
        c.time
        for c in rounds[at:]
        if c.agent in c.contributors.intersection(fault.labels) and fault.ended < c.time < again
    )
    return Recovery(
        deed=fault,
        next_commit=_since(renewed, fault.began) if fault.kind == "kill" else None,
        back=_since(next(returned, None), fault.began if fault.kind == "kill" else fault.ended),
        noticed=_since(min(_suspicions(fault, events), default=None), fault.began),
        pause=longest_pause(rounds, fault.began, min(watched, renewed or watched)),
    )


def next_fault_time(fault: InjectedFault, faults: Iterable[InjectedFault]) -> float:
    """Returns when the next fault affects one of the same agents; infinity if none does."""
    later = (d.began for d in faults if d.began > fault.began and not set(d.labels).isdisjoint(fault.labels))
    return min(later, default=math.inf)


def last_view(fault: InjectedFault, events: Iterable[dict[str, Any]]) -> int:
    """Returns the number of the last membership view that contains an affected agent; 0 if there is none.

    An agent cannot rejoin before the fault has ended, so views until then contain the process that was hit. The
    coordinator belongs to all views.
    """
    views = (e for e in events if e["event"] == "view" and e["time"] <= fault.ended)
    with_it = (e for e in views if fault.kind == "coordinator" or not set(e["labels"]).isdisjoint(fault.labels))
    return max((e["number"] for e in with_it), default=0)


def _suspicions(fault: InjectedFault, events: Iterable[dict[str, Any]]) -> Iterator[float]:
    """Yields when other agents suspected an affected agent, or continued without it.

    The latter is needed because the suspicions of the coordinator are in no event log.
    """
    for e in events:
        if e["agent"] not in fault.labels and fault.began < e["time"] < fault.ended + SUSPICION_GRACE:
            of_it = e["event"] == "suspect" and e["peer"] in fault.labels
            without = e["event"] == "view" and not set(fault.labels).issubset(e["labels"])
            if of_it or without:
                yield e["time"]


def longest_pause(rounds: Sequence[Commit], since: float, until: float) -> float | None:
    """Returns the longest time between two consecutive rounds, if the second ended after ``since`` and the first before
    ``until``."""
    times = [c.time for c in first_commits(rounds)]
    pauses = (b - a for a, b in itertools.pairwise(times) if b > since and a < until)
    return max(pauses, default=None)


def mean_participation(steps: Sequence[Commit], faults: Sequence[InjectedFault], agents: int) -> float:
    """Returns the share of the available agents that contributed, as a mean over ``steps``."""
    shares = []
    for step in steps:
        available = set(range(agents)) - affected_agents(faults, step.time)
        if available:
            shares.append(len(step.contributors & available) / len(available))
    return sum(shares) / len(shares) if shares else 0.0


def affected_agents(faults: Iterable[InjectedFault], at: float) -> set[int]:
    """Returns the agents that are not available at a time."""
    return {label for fault in faults if fault.began <= at < fault.ended for label in fault.labels}


def mean_availability(faults: Sequence[InjectedFault], agents: int, since: float, until: float) -> float:
    """Returns the share of available agents, as a mean over time."""
    edges = sorted({since, until} | {t for d in faults for t in (d.began, d.ended) if since < t < until})
    available_time = sum(
        (b - a) * len(set(range(agents)) - affected_agents(faults, a)) for a, b in itertools.pairwise(edges)
    )
    return available_time / (agents * (until - since))


def false_alarms(events: Iterable[dict[str, Any]], faults: Sequence[InjectedFault]) -> Iterator[str]:
    """Yields suspicions between two agents that no fault affected, and views that excluded an agent without a fault."""
    views: dict[int, set[int]] = {}
    for e in sorted(events, key=lambda e: e["time"]):
        excused = {label for d in faults if d.began <= e["time"] < d.ended + SUSPICION_GRACE for label in d.labels}
        if 0 in excused:
            excused.add(COORDINATOR)  # the coordinator runs on the first host
        if e["event"] == "suspect" and e["what"] != "slow" and not {e["agent"], e["peer"]} & excused:
            yield f"agent {e['agent']} suspected {e['peer']} ({e['what']}: {e['why']})"
        elif e["event"] == "view" and e["number"] not in views:
            views[e["number"]] = set(e["labels"])
            for label in sorted(views.get(e["number"] - 1, set()) - views[e["number"]] - excused):
                yield f"view {e['number']} went on without agent {label} ({e['why']})"


def _contributions(steps: Iterable[Commit]) -> int:
    return sum(len(step.contributors) for step in steps)


def _since(time: float | None, began: float) -> float | None:
    return None if time is None else time - began


class Summary(Struct, frozen=True, kw_only=True):
    """The recovery after all faults of one kind.

    Attributes:
        measures: median and maximum of each measure, in seconds; null if it never happened.
        missing: for each measure, the number of faults after which it did not happen.
    """

    kind: str
    count: int
    measures: dict[str, tuple[float, float] | None]
    missing: dict[str, int]


MEASURES: Final = {
    "kill": ("next_commit", "back"),
    "coordinator": ("pause",),
    "stop": ("pause", "back"),
    "cut": ("noticed", "pause", "back"),
}


def summaries(aftermaths: Sequence[Recovery]) -> list[Summary]:
    """Returns a summary for each kind of fault that was injected."""
    found = []
    for kind in KINDS:
        of_kind = [a for a in aftermaths if a.deed.kind == kind]
        if of_kind:
            values = {name: [getattr(a, name) for a in of_kind] for name in MEASURES[kind]}
            found.append(
                Summary(
                    kind=kind,
                    count=len(of_kind),
                    measures={name: median_and_maximum(seen) for name, seen in values.items()},
                    missing={name: seen.count(None) for name, seen in values.items()},
                )
            )
    return found


def median_and_maximum(values: Sequence[float | None]) -> tuple[float, float] | None:
    """Returns the median and the maximum of the values that are not None."""
    there = [v for v in values if v is not None]
    return (statistics.median(there), max(there)) if there else None
