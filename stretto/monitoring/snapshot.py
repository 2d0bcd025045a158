"""The state of a run as plain values, from which the web page and the terminal are drawn."""

from __future__ import annotations

import math
from typing import Literal

from msgspec import Struct

from stretto.monitoring.overview import Overview

State = Literal["trains", "silent", "gone", "left", "failed"]


class AgentSnapshot(Struct, frozen=True, kw_only=True):
    """One agent.

    Attributes:
        label: the agent's number.
        host: number of its machine.
        state: ``silent``: it has not written to the log for a while; ``gone``: the others go on without it.
        speed: recent steps per second.
        parts: seconds since its start, by what they were spent on: ``computing``, ``data``, ``codec``, ``wire``,
            ``members`` if it waited while agents failed or joined, or ``agent 3`` if it waited for that agent.
        lately: the same for the last seconds.
        sent: recent bytes per second.
        memory: bytes that its process uses.
        host_name: the name of its machine in ``--hosts`` or in the cluster file; in other runs what the machine
            calls itself, if there are several.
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
    """Something that happened at the time ``at``, in seconds.

    ``kind``: ``decided``, ``went``, ``started``, ``came`` or ``saved``.
    """

    at: float
    kind: str
    what: str


class Metric(Struct, frozen=True):
    """A value that the script logs: its mean over agents as (seconds, step, value), and whether one was not finite."""

    name: str
    points: list[tuple[float, int, float]]
    nonfinite_step: int | None = None


class ProgressSnapshot(Struct, frozen=True, kw_only=True):
    """How far a run is.

    Attributes:
        epoch: the epochs that are trained, with the part of the current one; None without epochs.
        epochs: how many epochs the run has; 0 if that is not known.
        speed: recent samples per second.
        present, agents: how many agents train now, and how many have taken part.
        seconds_left: until the end of the run, or of the epoch if ``is_end_known`` is false; None if unknown.
        unit, members: the words for samples and for agents.
    """

    step: int = 0
    epoch: float | None = None
    epochs: float = 0.0
    loss: float | None = None
    speed: float = 0.0
    present: int = 0
    agents: int = 0
    seconds_left: float | None = None
    is_end_known: bool = False
    unit: str = "samples"
    members: str = "agents"

    def describe_epoch(self) -> str:
        """Return a text such as ``epoch 2 of 5``; empty without epochs."""
        total = f" of {self.epochs:g}" if self.epochs else ""
        return "" if self.epoch is None else f"epoch {max(1, math.ceil(self.epoch))}{total}"

    def describe_time_left(self) -> str:
        """Return a text such as ``1:05:30 left``; empty if the time is not known."""
        if self.seconds_left is None:
            return ""
        time = format_duration(self.seconds_left)
        return f"{time} left" if self.is_end_known else f"{time} left in the epoch"


def format_duration(duration: float) -> str:
    minutes, seconds = divmod(round(duration), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}" if minutes >= 60 else f"{minutes}:{seconds:02}"


class Period(Struct, frozen=True):
    """The time, in seconds, in which a machine had one state, or was ``leading``."""

    machine: int
    state: str
    begin: float
    end: float


class JoinedSnapshot(Struct, frozen=True, kw_only=True):
    """The machines of ``stretto join``.

    Attributes:
        silent_seconds: the age of ``now`` if the next one is overdue, else 0.
        safety: a sentence about what would outlive the machines; empty if that does not apply.
    """

    now: Overview
    traffic: str = ""
    fidelity: tuple[str, str] = ("", "")
    speedup: str
    periods: list[Period]
    silent_seconds: float
    safety: str = ""
    has_recent_backup: bool = False


class Snapshot(Struct, frozen=True, kw_only=True):
    """A run after ``seconds``.

    Attributes:
        began: seconds since 1970.
        ended: all agents have left.
        failed: a script has failed, and the training has not gone on.
        trained: samples of all agents.
        speed: recent samples per second.
        loss: the mean over agents and over a span of time, as (seconds, samples, loss), in order.
        returns: the mean return of episodes, as (seconds, steps in all environments, return), in order.
        ways: links between agents, by label: (from, to, one-way delay in seconds, bytes/s, share of lost packets). A
            rate of 0 is unknown.
        slow_ways: those that slow the training down, as (lower label, higher label).
        staleness: how many pushes arrived how many pushes late.
        slow: which agent or link slows the others down, and why; "" if none does.
        damaged: lines of the event log that could not be read.
        metrics: what the script logs. ``hidden_metrics``: how many more names it has.
        settings: the command, the model, the optimizer and so on, as text.
        joined: the machines of a run of ``stretto join``, which has no ``agents``.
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
    metrics: list[Metric] = []
    hidden_metrics: int = 0
    failed: bool = False
    settings: dict[str, str] = {}
    progress: ProgressSnapshot = ProgressSnapshot()
    joined: JoinedSnapshot | None = None
    slow_ways: list[tuple[int, int]] = []
