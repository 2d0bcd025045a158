"""Draws a random schedule of faults from a seed. :mod:`stretto.lab.inject` injects them.

The number of faults is their rate times the duration. Their times are independent and uniformly distributed, as in a
Poisson process with a given number of events, so faults can overlap. Exactly one of them kills the coordinator.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from stretto.errors import UsageError

type Kind = Literal["kill", "coordinator", "stop", "cut"]
"""``kill``: SIGKILL to the processes of an agent; ``coordinator``: SIGKILL to the coordinator; ``stop``: SIGSTOP and
later SIGCONT; ``cut``: a host is disconnected for a while."""

KINDS: Final[tuple[Kind, ...]] = ("kill", "coordinator", "stop", "cut")
COORDINATOR: Final = -1
"""Label of the coordinator."""
MIX: Final[Mapping[Kind, float]] = {"kill": 0.6, "stop": 0.2, "cut": 0.2}
DURATIONS: Final[Mapping[Kind, tuple[float, float]]] = {"stop": (2.0, 8.0), "cut": (4.0, 10.0)}
"""Shortest and longest duration in seconds."""
RESTART_GRACE: Final = 10.0
"""Seconds after a kill in which the agent restarts and gets no other fault."""


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """A planned fault.

    Attributes:
        at: seconds after the beginning of the fault injection.
        labels: the affected agents; a cut affects all agents of a host.
        seconds: its duration.
    """

    at: float
    kind: Kind
    labels: tuple[int, ...]
    seconds: float = 0.0


def fault_schedule(
    *,
    seed: int,
    per_hour: float,
    seconds: float,
    hosts: Sequence[Sequence[int]],
    mix: Mapping[Kind, float] = MIX,
    coordinator: bool = True,
    regular: bool = False,
) -> tuple[Fault, ...]:
    """Returns the faults for a duration of ``seconds``, ordered by time.

    Args:
        hosts: the labels of the agents on each host.
        mix: relative frequency of each kind.
        coordinator: whether one fault kills the coordinator.
        regular: evenly spaced faults, which do not overlap.

    Raises:
        UsageError: the rate or the duration is out of range, or there are too few agents.
    """
    if per_hour < 0 or seconds <= 0:
        raise UsageError(
            f"{per_hour:g} faults an hour for {seconds:g} s: give a rate of 0 or more, and a duration greater than 0"
        )
    draw = random.Random(f"storm {seed}")
    count = round(per_hour * seconds / 3600)
    times = sorted(draw.uniform(0, seconds) for _ in range(count))
    if regular:
        times = [i * seconds / count for i in range(count)]
    first = draw.randrange(count) if coordinator and count else None
    kinds, weights = tuple(mix), tuple(mix.values())
    busy: dict[int, float] = {}
    faults = []
    for number, at in enumerate(times):
        kind = "coordinator" if number == first else draw.choices(kinds, weights)[0]
        fault = _draw_fault(draw, at, kind, hosts, busy)
        busy.update(dict.fromkeys(fault.labels, fault.at + (fault.seconds or RESTART_GRACE)))
        faults.append(fault)
    return tuple(sorted(faults))


def _draw_fault(
    draw: random.Random, at: float, kind: Kind, hosts: Sequence[Sequence[int]], busy: Mapping[int, float]
) -> Fault:
    """Returns a fault that affects agents without another fault.

    At least one other agent must be available; otherwise the fault is postponed.
    """
    if kind == "coordinator":
        return Fault(at, kind, (COORDINATOR,))
    lasts = draw.uniform(*DURATIONS[kind]) if kind in DURATIONS else 0.0
    all_agents = [label for host in hosts for label in host]
    while True:
        available = [label for label in all_agents if busy.get(label, 0.0) <= at]
        units = hosts if kind == "cut" else [(label,) for label in all_agents]
        chosen = [tuple(unit) for unit in units if set(unit) <= set(available) and len(unit) < len(available)]
        if chosen:
            return Fault(at, kind, draw.choice(chosen), lasts)
        later = [until for until in busy.values() if until > at]
        if not later:
            raise UsageError(
                "fault injection needs at least two agents, and two hosts for cuts: one agent must stay available"
            )
        at = min(later)
