"""The events of the event log that are shown, and the types of their fields.

An event that does not fit is skipped and counted: the log may have been written by another version, or by something
else, and the web page receives events from other machines.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, get_args

import msgspec
from msgspec import Meta, Struct

from stretto.monitoring.overview import Overview

OBSERVED_LOSS: Final = "stretto/loss"
"""The name under which the loss of ``agent.observe()`` is logged."""

type _Label = Annotated[int, Meta(ge=0, lt=1 << 20)]
type _Count = Annotated[int, Meta(ge=0, le=1 << 53)]
type _Number = Annotated[float, Meta(ge=-1e300, le=1e300)]
type _Text = Annotated[str, Meta(max_length=4096)]


type _Wall = Annotated[float, Meta(ge=0, le=1e12)]
"""Seconds since 1970."""


class Head(Struct, frozen=True):
    """The fields of all events. ``agent`` may also be the label of a coordinator or a server."""

    event: _Text
    agent: Annotated[int, Meta(ge=-(1 << 20), lt=1 << 20)]
    wall: _Wall


class Event(Struct, frozen=True, kw_only=True, tag_field="event"):
    """An event of agent ``agent``."""

    agent: _Label
    wall: _Wall


class LauncherEvent(Event, frozen=True, kw_only=True):
    """An event that a launcher has written."""

    agent: int


class Host(LauncherEvent, frozen=True, kw_only=True, tag="host"):
    """A host has begun with the agents ``labels``."""

    host: _Text
    labels: list[_Label] = []


class HostLost(LauncherEvent, frozen=True, kw_only=True, tag="host lost"):
    host: _Text


class HostBack(LauncherEvent, frozen=True, kw_only=True, tag="host back"):
    host: _Text


class End(LauncherEvent, frozen=True, kw_only=True, tag="end"):
    """The run has ended."""

    outcome: _Text = ""


class Join(Event, frozen=True, kw_only=True, tag="join"):
    """An agent has started. ``machine``: what its host calls itself."""

    hosts: list[_Label]
    machine: _Text = ""


class Leave(Event, frozen=True, kw_only=True, tag="leave"):
    """An agent has ended. ``error``: what has ended its script."""

    failed: bool
    step: _Count = 0
    error: _Text = ""


class Prepare(Event, frozen=True, kw_only=True, tag="prepare"):
    strategy: _Text


class Switch(Event, frozen=True, kw_only=True, tag="switch"):
    step: _Count
    before: _Text
    strategy: _Text
    seconds: _Number = 0.0


class Decide(Event, frozen=True, kw_only=True, tag="decide"):
    """A review, with the share of ``waiting`` since the last one, and the lowest ``rate`` of a link in bytes/s."""

    step: _Count
    why: _Text
    waiting: _Number | None = None
    rate: _Number | None = None


class View(Event, frozen=True, kw_only=True, tag="view"):
    number: _Count
    labels: list[_Label]
    why: _Text


class Checkpoint(Event, frozen=True, kw_only=True, tag="checkpoint"):
    step: _Count


class Resume(Event, frozen=True, kw_only=True, tag="resume"):
    step: _Count


class Recovered(Event, frozen=True, kw_only=True, tag="recovered"):
    lost: _Text


class Round(Event, frozen=True, kw_only=True, tag="round"):
    """A round of a federated training has ended."""

    step: _Count
    what: _Text


class Loss(Event, frozen=True, kw_only=True, tag="loss"):
    trained: _Count
    loss: _Number | None


class Return(Event, frozen=True, kw_only=True, tag="return"):
    """The mean return of some episodes, when all agents had made ``environment_steps`` steps."""

    environment_steps: _Count
    mean: _Number


class Pulse(Event, frozen=True, kw_only=True, tag="pulse"):
    """Recent metrics of an agent.

    The fields from ``steps`` on are sums since its last pulse. Older versions wrote fewer fields.

    Attributes:
        epoch: the epochs that are trained, with the part of the current one.
        epochs, last_step: where the training will end; 0 if that is not known.
    """

    step: _Count
    trained: _Count
    loss: _Number | None
    memory: _Number
    staleness: dict[_Count, _Count]
    ways: dict[_Label, tuple[_Number, _Number, _Number]]
    epoch: _Number | None = None
    epochs: _Number = 0.0
    last_step: _Count = 0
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


class Log(Event, frozen=True, kw_only=True, tag="log"):
    """Values that an agent has logged.

    Attributes:
        step: the agent has now written its values of all windows that end before this step.
        values: points (step, value) by name. A value of None was not finite.
        weight: how much these values count in the mean over agents.
        run: the name of the run in trackers.
    """

    step: _Count
    values: dict[_Text, list[tuple[_Count, float | None]]]
    weight: Annotated[float, Meta(ge=1e-12, le=1)] = 1.0
    run: _Text = ""


class Settings(Event, frozen=True, kw_only=True, tag="settings"):
    values: dict[_Text, _Text]


class Training(Event, frozen=True, kw_only=True, tag="training"):
    """What a machine of ``stretto join`` knows of its run."""

    overview: Overview


type _Known = (
    Host | HostLost | HostBack | End | Join | Leave | Prepare | Switch | Decide | View | Checkpoint | Resume
) | (Recovered | Round | Loss | Return | Pulse | Log | Settings | Training)
_NAMES: Final = frozenset(kind.__struct_config__.tag for kind in get_args(_Known.__value__))
_decode_known: Final = msgspec.json.Decoder(_Known).decode
decode_head: Final = msgspec.json.Decoder(Head).decode


def parse_event(event: Mapping[str, Any]) -> Event | None:
    """Return the event as one of the types above, or None if it is of another kind.

    Raises:
        ValueError: a field is missing or has a wrong type.
    """
    parsed: Event | None = msgspec.convert(event, _Known, str_keys=True) if event["event"] in _NAMES else None
    return parsed


def decode_event(line: bytes) -> Event | None:
    """Do the same for a line of the log."""
    try:
        try:
            parsed: Event = _decode_known(line)
        except msgspec.ValidationError:
            if decode_head(line).event in _NAMES:
                raise
            return None
    except (msgspec.DecodeError, RecursionError) as e:
        raise ValueError(f"not an event: {e}") from None
    return parsed
