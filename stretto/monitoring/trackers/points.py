"""Makes one point from the values that all agents have logged in a step, and adds Stretto's own metrics."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import fmean
from typing import Final, NamedTuple

from stretto.monitoring.curves import window_end
from stretto.monitoring.events import (
    Checkpoint,
    Decide,
    Event,
    Leave,
    Log,
    Pulse,
    Resume,
    Settings,
    Switch,
    Training,
    View,
)
from stretto.monitoring.joined_run import JoinedRun

_SILENT_SECONDS: Final = 15.0
_SILENT_INTERVALS: Final = 4
"""Points do not wait for an agent whose silence exceeds both limits: in seconds, and in intervals of the others."""


class Point(NamedTuple):
    """A value at a step. ``wall``: seconds since 1970. Those named ``stretto/events/…`` are texts."""

    step: int
    name: str
    value: float | str
    wall: float


@dataclass(slots=True)
class _Sum:
    wall: float
    step: int = 0
    weight: float = 0.0
    value: float = 0.0


@dataclass(slots=True)
class _Member:
    """An agent. It has sent its values of all steps before ``passed``."""

    heard_at: float
    passed: int = 0
    pulse: Pulse | None = None


class Points:
    """Takes the events of all agents, and returns each point when all agents have passed its step.

    Attributes:
        run: the name of the run; empty until an event has it.
        is_takeover: whether another agent has written before.
        has_failed: whether the last agent that left had failed.
    """

    def __init__(self) -> None:
        self.run, self.has_failed, self.is_takeover = "", False, False
        self.settings: dict[str, str] = {}
        self._members: dict[int, _Member] = {}
        self._sums: dict[int, dict[str, _Sum]] = {}
        self._texts: dict[object, Point] = {}
        self._told: set[object] = set()
        self._last_steps: dict[str, int] = {}
        self._now = self._interval = 0.0
        self._view = self._step = self._new_pulses = 0
        self._left: dict[int, int] = {}
        self._pending_views: list[View] = []
        self._joined: JoinedRun | None = None

    def add(self, event: Event) -> list[Point]:
        """Add an event, and return the points that are complete now."""
        self._now = max(self._now, event.wall)
        if isinstance(event, Training):
            return self._on_training(event)
        return self._on_event_of_agent(event) if self._joined is None else []

    def _on_training(self, event: Training) -> list[Point]:
        self._joined, now = self._joined or JoinedRun(), event.overview
        if not self._joined.add(event, event.wall):
            return []
        self.has_failed = now.outcome == "failed"
        values = {"loss": now.loss, "learning_rate": now.rate, f"{now.unit}_per_second": now.speed, "epoch": now.epoch}
        wall = event.wall - (now.age or 0.0)
        points = [Point(now.step, f"stretto/{name}", x, wall) for name, x in values.items() if x is not None]
        return self._without_repeats(points)

    def _on_event_of_agent(self, event: Event) -> list[Point]:
        match event:
            case Log():
                self._on_log(event)
                return self._release(self._passed())
            case Pulse():
                self._tell_views(event.wall)
                self._member(event.agent).pulse, self._interval = event, event.seconds
                self._step, self._new_pulses = max(self._step, event.step), self._new_pulses + 1
                return self._own_metrics() if self._new_pulses >= len(self._members) else []
            case View():
                self._on_view(event)
            case Leave():
                self._members.pop(event.agent, None)
                self.has_failed, self._left[event.agent] = event.failed, event.step
                if event.failed:
                    text = ": ".join(filter(None, (f"agent {event.agent} failed", event.error)))
                    self._tell((f"errors of agent {event.agent}", event.wall), event.step, text, event)
            case Settings():
                self.settings = self.settings | event.values
            case Decide():
                self._tell(("strategy", event.step), event.step, event.why, event)
            case Switch():
                self._tell(("strategy", event.step), event.step, f"{event.before} → {event.strategy}", event)
            case Checkpoint():
                self._tell(("checkpoint", event.step), event.step, "saved a checkpoint", event)
            case Resume():
                self._tell(("resume", event.step), event.step, "resumed from a checkpoint", event)
        return []

    @property
    def unheard(self) -> list[int]:
        """The agents that began the run and have sent nothing, if others have."""
        has_trained = self._view == 1 and self._step > 0
        return [label for label, one in self._members.items() if has_trained and not (one.passed or one.pulse)]

    def finish(self) -> list[Point]:
        """Return all points that are left."""
        if self.has_failed:  # (else the last views say only that agents have finished)
            self._tell_views(math.inf)
        return self._release(math.inf)

    def _member(self, label: int) -> _Member:
        member = self._members.setdefault(label, _Member(self._now))
        member.heard_at = self._now
        return member

    def _on_log(self, event: Log) -> None:
        member, self.run = self._member(event.agent), self.run or event.run
        member.passed = event.step or member.passed
        for name, points in event.values.items():
            for step, value in points:
                total = self._sums.setdefault(window_end(step), {}).setdefault(name, _Sum(event.wall))
                total.step, total.weight = max(total.step, step), total.weight + event.weight
                total.value += event.weight * (math.nan if value is None else value)

    def _on_view(self, event: View) -> None:
        if event.number > self._view or event.number == 1 < self._view:  # (1: all have begun anew, from a checkpoint)
            self.is_takeover |= not self._view and event.number > 1
            known, self._view = self._members if event.number > 1 else {}, event.number
            self._members = {label: known.get(label) or _Member(self._now) for label in event.labels}
            if event.number > 1:
                self._pending_views.append(event)

    def _tell(self, key: tuple[str, object], step: int, text: str, event: Event) -> None:
        """Add a text once: each agent reports the event."""
        if key not in self._told:
            self._told.add(key)
            self._texts[key] = Point(step, f"stretto/events/{key[0]}", text, event.wall)

    def _passed(self) -> int:
        since = self._now - max(_SILENT_SECONDS, _SILENT_INTERVALS * self._interval)
        return min((member.passed for member in self._members.values() if member.heard_at >= since), default=0)

    def _release(self, passed: float) -> list[Point]:
        points = []
        for end in sorted(end for end in self._sums if end < passed):
            for name, total in self._sums.pop(end).items():
                points.append(Point(total.step, name, total.value / total.weight, total.wall))
        texts, self._texts = list(self._texts.values()), {}
        return self._without_repeats(points) + texts

    def _tell_views(self, wall: float) -> None:
        """Add the texts of the views before this time. A view has no step, so it gets the last one before it."""
        while self._pending_views and self._pending_views[0].wall <= wall:
            view = self._pending_views.pop(0)
            agents = f"{len(view.labels)} agent{'s' * (len(view.labels) != 1)}"
            self._tell(("agents", view.wall), self._step, f"{view.why}; {agents} from now on", view)

    def _without_repeats(self, points: list[Point]) -> list[Point]:
        """Leave out what comes too late for its point, so that no curve goes back."""
        new = []
        for point in points:
            if point.step > self._last_steps.get(point.name, -1):
                self._last_steps[point.name] = window_end(point.step)
                new.append(point)
        return new

    def _own_metrics(self) -> list[Point]:
        """Return Stretto's own metrics, from the latest pulse of each agent."""
        pulses = [member.pulse for member in self._members.values() if member.pulse and member.pulse.seconds > 0]
        if not pulses:
            return []
        self._new_pulses, latest = 0, max(pulses, key=lambda pulse: pulse.step)
        agents = len(self._members.keys() | {label for label, step in self._left.items() if step >= latest.step})
        values = {
            "agents": agents,
            "samples_per_second": fmean(pulse.samples / pulse.seconds for pulse in pulses) * agents,
            "waiting_share": fmean(pulse.waiting / pulse.seconds for pulse in pulses),
            "data_loading_share": fmean(pulse.data / pulse.seconds for pulse in pulses),
            "sent_bytes_per_second": sum(pulse.sent / pulse.seconds for pulse in pulses),
            "epoch": latest.epoch,
        }
        points = [Point(latest.step, f"stretto/{name}", x, latest.wall) for name, x in values.items() if x is not None]
        return self._without_repeats(points)
