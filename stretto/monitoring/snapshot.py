"""The state of a run as plain values, from which the web page and the terminal are drawn."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

State = Literal["trains", "silent", "gone", "left", "failed"]


class AgentSnapshot(Struct, frozen=True, kw_only=True):
    """One agent.

    Attributes:
        label: the agent's number.
        host: number of its machine.
        state: ``silent``: it has not written to the log for a while; ``gone``: the others go on without it.
        speed: recent steps per second.
        parts: seconds since its start, by what they were spent on: ``computing``, ``data``, ``codec``, ``wire``, or
            ``agent 3`` if it waited for that agent.
        lately: the same for the last seconds.
        sent: recent bytes per second.
        memory: bytes that its process uses.
        host_name: the name of its machine in ``--hosts`` or in the cluster file; empty in other runs.
    """

    label: int
    host: int
    state: State
    step: int
    speed: float
    parts: dict[str, float]
    lately: dict[str, float]
    sent: float
    memory: float
    host_name: str = ""


class Span(Struct, frozen=True):
    """The time, in seconds, in which all agents used ``strategy``."""

    strategy: str
    begin: float
    end: float


class Event(Struct, frozen=True):
    """Something that happened ``at`` so many seconds. ``kind``: ``decided``, ``came``, ``went`` or ``saved``."""

    at: float
    kind: str
    what: str


class Snapshot(Struct, frozen=True, kw_only=True):
    """A run after ``seconds``.

    Attributes:
        began: seconds since 1970.
        ended: all agents have left.
        trained: samples of all agents.
        speed: recent samples per second.
        loss: the mean over agents and over a span of time, as (seconds, samples, loss), in order.
        returns: the mean return of episodes, as (seconds, steps in all environments, return), in order.
        ways: links between agents, by label: (from, to, one-way delay in seconds, bytes/s, share of lost packets). A
            rate of 0 is unknown.
        staleness: how many pushes arrived how many pushes late.
        slow: which agent or link slows the others down, and why; "" if none does.
        damaged: lines of the event log that could not be read.
    """

    name: str
    began: float
    seconds: float
    ended: bool
    strategy: str
    step: int
    trained: int
    speed: float
    agents: list[AgentSnapshot]
    loss: list[tuple[float, int, float]]
    spans: list[Span]
    happenings: list[Event]
    ways: list[tuple[int, int, float, float, float]]
    staleness: dict[int, int]
    slow: str
    returns: list[tuple[float, int, float]] = []
    damaged: int = 0
