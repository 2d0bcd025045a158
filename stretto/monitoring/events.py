"""The events of the event log that are shown, and the types of their fields.

An event that does not fit is skipped and counted: the log may have been written by another version, or by something
else, and the web page receives events from other machines.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

_Label: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 20)]
_Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]
_Number: TypeAlias = Annotated[float, Meta(ge=-1e300, le=1e300)]
_Text: TypeAlias = Annotated[str, Meta(max_length=4096)]


_Wall: TypeAlias = Annotated[float, Meta(ge=0, le=1e12)]
"""Seconds since 1970."""


class Head(Struct, frozen=True):
    """The fields of all events. ``agent`` may also be the label of a coordinator or a server."""

    event: _Text
    agent: Annotated[int, Meta(ge=-(1 << 20), lt=1 << 20)]
    wall: _Wall


class Event(Struct, frozen=True, kw_only=True):
    """An event of agent ``agent``."""

    agent: _Label
    wall: _Wall


class LauncherEvent(Event, frozen=True, kw_only=True):
    """An event that a launcher has written."""

    agent: int


class Host(LauncherEvent, frozen=True, kw_only=True):
    """A host has begun with the agents ``labels``, or it is lost, or back."""

    host: _Text
    labels: list[_Label] = []


class Join(Event, frozen=True, kw_only=True):
    hosts: list[_Label]


class Leave(Event, frozen=True, kw_only=True):
    failed: bool


class Prepare(Event, frozen=True, kw_only=True):
    strategy: _Text


class Switch(Event, frozen=True, kw_only=True):
    step: _Count
    before: _Text
    strategy: _Text
    seconds: _Number = 0.0


class Decide(Event, frozen=True, kw_only=True):
    step: _Count
    why: _Text


class View(Event, frozen=True, kw_only=True):
    number: _Count
    labels: list[_Label]
    why: _Text


class Step(Event, frozen=True, kw_only=True):
    """A checkpoint was saved, or training has resumed from one."""

    step: _Count


class Recovered(Event, frozen=True, kw_only=True):
    lost: _Text


class Round(Event, frozen=True, kw_only=True):
    """A round of a federated training has ended."""

    step: _Count
    what: _Text


class Loss(Event, frozen=True, kw_only=True):
    trained: _Count
    loss: _Number | None


class Return(Event, frozen=True, kw_only=True):
    """The mean return of some episodes, when all agents had made so many steps in their environments."""

    environment_steps: _Count
    mean: _Number


class Pulse(Event, frozen=True, kw_only=True):
    """Recent metrics of an agent.

    The fields with defaults are sums since its last pulse. Older versions wrote fewer of them.
    """

    step: _Count
    trained: _Count
    loss: _Number | None
    memory: _Number
    staleness: dict[_Count, _Count]
    ways: dict[_Label, tuple[_Number, _Number, _Number]]
    steps: _Number = 0.0
    samples: _Number = 0.0
    shares: _Number = 0.0
    seconds: _Number = 0.0
    computing: _Number = 0.0
    data: _Number = 0.0
    waiting: _Number = 0.0
    coding: _Number = 0.0
    sent: _Number = 0.0
    again: _Number = 0.0
    given: _Number = 0.0
    agreed: _Number = 0.0


_KINDS: Final[Mapping[str, type[Event]]] = {
    "host": Host,
    "host lost": Host,
    "host back": Host,
    "end": LauncherEvent,
    "join": Join,
    "leave": Leave,
    "prepare": Prepare,
    "switch": Switch,
    "decide": Decide,
    "view": View,
    "checkpoint": Step,
    "resume": Step,
    "recovered": Recovered,
    "round": Round,
    "loss": Loss,
    "pulse": Pulse,
    "return": Return,
}


def parse_event(event: Mapping[str, Any]) -> Event | None:
    """Return the event as one of the types above, or None if it is of another kind.

    Raises:
        ValueError: a field is missing or has a wrong type.
    """
    kind = _KINDS.get(event["event"])
    return None if kind is None else msgspec.convert(event, kind, str_keys=True)
