"""Faults of a simulated run. They are drawn from a seed before the run, so a failing list can be reduced."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final, Literal

from stretto.core.world import FIRST_SERVER
from stretto.errors import UnknownName
from stretto.membership.messages import COORDINATOR_LABEL

type _JoinedKind = Literal["crash", "trip", "hang", "nan", "replace", "add", "blackout", "late", "split", "slow", "jam"]
type Kind = Literal["kill", "fall", "power", "restart", "leave", "cut", "stop", "snap", "sever", "suspect", _JoinedKind]
JOINED_SECONDS: Final = 16.0
"""About as long as joined machines train."""

_DEATHS: Final[tuple[Kind, ...]] = ("kill", "kill", "fall", "fall", "power", "restart", "restart", "restart")
_CUTS: Final[tuple[Kind, ...]] = ("cut", "cut", "stop", "snap", "sever", "sever", "suspect")
MIXES: Final[dict[str, tuple[Kind, ...]]] = {
    "none": (),
    "deaths": _DEATHS,
    "cuts": _CUTS,
    "storm": (*_DEATHS, *_CUTS, "leave"),
}
_OF_JOINED: Final[dict[str, tuple[Kind, ...]]] = {
    "deaths": ("crash", "trip", "add", "blackout"),
    "storm": ("crash", "crash", "trip", "trip", "hang", "hang", "nan", "nan", "add", "blackout"),
}
"""What a mix has besides for joined machines."""

DESCRIPTIONS: Final[dict[Kind, str]] = {
    "kill": "dies; what it sent last may be lost",
    "fall": "dies after it has sent this number of messages",
    "power": "dies without closing its connections",
    "restart": "is restarted",
    "leave": "leaves at its next step",
    "cut": "is cut off from the others",
    "stop": "pauses",
    "snap": "lose their control connection",
    "sever": "lose their data connection",
    "suspect": "one reports the other as lost",
    "crash": "its script dies",
    "trip": "its script dies while it copies weights for this number of times",
    "hang": "its script makes no step",
    "nan": "its script computes NaN",
    "slow": "its script takes this many times as long as at first",
    "jam": "all messages take this many milliseconds longer",
    "replace": "an empty machine takes its place",
    "add": "a further machine joins",
    "blackout": "all machines die, and begin again from their disks",
    "late": "has not arrived, and the others begin with --min-machines",
    "split": "is cut off for long, and each part goes on with --min-machines 1",
}


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault.

    Attributes:
        time: when it happens, in virtual seconds.
        kind: see :data:`DESCRIPTIONS`.
        labels: the agents or servers that it affects.
        seconds: how long it lasts.
        pieces: for ``"fall"``, the number of messages sent before the process dies.
    """

    time: float
    kind: Kind
    labels: tuple[int, ...]
    seconds: float = 0.0
    pieces: int = 0

    def __str__(self) -> str:
        lasting = f" for {self.seconds:.2f} s" if self.seconds else f" {self.pieces}" if self.pieces else ""
        labels = " ".join(map(_short_label, self.labels))
        return f"{self.time:7.3f} {self.kind} {labels}{lasting}: {DESCRIPTIONS[self.kind]}"


def _short_label(label: int) -> str:
    return str(label) if label < FIRST_SERVER else f"s{label - FIRST_SERVER}"


def draw_faults(rng: random.Random, mix: str, agents: int, span: float, servers: int = 0) -> tuple[Fault, ...]:
    """Draw up to nine faults in about the first ``span`` seconds, many of them shortly after another one.

    They affect agents and servers equally.

    Args:
        rng: the source of random numbers.
        mix: a key of :data:`MIXES`.
        agents, servers: their numbers.

    Raises:
        UnknownName: there is no such mix.
    """
    if mix not in MIXES:
        raise UnknownName("mix of faults", mix, MIXES)
    kinds, faults, last = MIXES[mix], [], 0.3
    labels = [*range(agents), *range(FIRST_SERVER, FIRST_SERVER + servers)]
    for _ in range(rng.randint(1, 9) if kinds else 0):
        at = rng.choice(
            (rng.uniform(0, span), rng.uniform(0, span), last + rng.expovariate(4), last + 3 * rng.random())
        )
        fault = _draw_fault(rng, rng.choice(kinds), at, labels)
        if fault is not None:
            faults.append(fault)
            last = at
    return tuple(sorted(faults, key=lambda fault: fault.time))


def draw_joined_faults(rng: random.Random, mix: str, machines: int) -> tuple[Fault, ...]:
    """Draw some faults of joined machines and their scripts. Most machines that die return or are replaced."""
    kinds = [kind for kind in (*MIXES[mix], *_OF_JOINED.get(mix, ())) if kind != "restart"]
    faults, at = [], rng.uniform(0, rng.choice((3.0, JOINED_SECONDS)))
    for _ in range(rng.randint(1, 6) if kinds else 0):
        at = rng.choice((rng.uniform(0, 1.4 * JOINED_SECONDS), at + rng.expovariate(rng.choice((0.5, 4)))))
        if (fault := _draw_fault(rng, rng.choice(kinds), at, list(range(machines)))) is not None:
            faults.append(fault)
            if fault.kind in (*_DEATHS, "leave") and rng.random() < 0.8:
                at += rng.uniform(0.1, 4)
                faults.append(Fault(at, "restart" if rng.random() < 0.6 else "replace", fault.labels))
    if mix == "storm" and rng.random() < 0.1:
        faults.append(Fault(0.0, "late", (rng.randrange(1, machines),), rng.uniform(2, 2 * JOINED_SECONDS)))
    if mix == "storm" and rng.random() < 0.1:
        part = tuple(rng.sample(range(machines), rng.randint(1, machines // 2)))
        faults.append(Fault(rng.uniform(2, JOINED_SECONDS), "split", part, rng.uniform(0.5, 4) * JOINED_SECONDS))
    return tuple(sorted(faults, key=lambda fault: fault.time))


def draw_changes(rng: random.Random, machines: int) -> list[Fault]:
    """Draw what makes joined machines divide or synchronize their shared steps anew, although nothing fails."""
    changes = []
    for _ in range(rng.randint(0, 2)):
        at, labels = rng.uniform(1, 0.75 * JOINED_SECONDS), (rng.randrange(machines),)
        if rng.random() < 0.3:
            changes.append(Fault(at, "add", labels))
            continue
        changes.append(Fault(at, "slow", labels, pieces=rng.choice((2, 3, 8))))
        if rng.random() < 0.5:
            changes.append(Fault(at + rng.uniform(3, JOINED_SECONDS), "slow", labels, pieces=1))
    if rng.random() < 0.5:
        changes.append(Fault(rng.uniform(1, 4), "jam", (0,), rng.uniform(8, 16), pieces=rng.choice((40, 200))))
    return changes


def _draw_fault(rng: random.Random, kind: Kind, at: float, labels: list[int]) -> Fault | None:
    everybody = [COORDINATOR_LABEL, *labels]
    match kind:
        case "fall" | "trip":
            return Fault(at, kind, (rng.choice(labels),), pieces=rng.randint(1, 40 if kind == "fall" else 3))
        case "kill" | "power" | "stop":
            lasting = rng.choice((0.5, 3.0, 8.0)) * (1 + rng.random()) if kind == "stop" else 0.0
            return Fault(at, kind, (rng.choice(everybody),), lasting)
        case "restart" | "leave" | "crash" | "nan" | "add" | "blackout" | "hang":
            lasting = rng.uniform(55, 95) if kind == "hang" and rng.random() < 0.9 else 0.0  # (else for good)
            return Fault(at, kind, (rng.choice(labels),), lasting)
        case "cut":
            side = tuple(rng.sample(everybody, rng.randint(1, len(labels))))
            return Fault(at, kind, side, rng.choice((0.5, 3.0, 8.0)) * (1 + rng.random()))
        case "snap":
            return Fault(at, kind, tuple(rng.sample(everybody, 2)))
        case _:
            return Fault(at, kind, tuple(rng.sample(labels, 2))) if len(labels) > 1 else None
