"""The state of a run, built from its events one after another; :meth:`Run.snapshot` returns what is shown.

Agents that synchronize wait for each other, so waiting times do not show which agent is slow, and in a ring an agent
sees only its neighbor. What does show it is how long the work of each agent takes. An agent that works for 10 ms in
each step, next to one that works for 40 ms, waits 30 ms for that one. The rest of its waiting time is the exchange
itself: compression and the network.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from stretto.monitoring.events import (
    Decide,
    Host,
    Join,
    LauncherEvent,
    Leave,
    Loss,
    Prepare,
    Pulse,
    Recovered,
    Return,
    Round,
    Step,
    Switch,
    View,
    parse_event,
)
from stretto.monitoring.metrics import SUMS, AgentMetrics, ClusterMetrics, LinkMetrics, LossTrend
from stretto.monitoring.snapshot import AgentSnapshot, Event, Snapshot, Span, State

MAX_POINTS: Final = 600
"""Points of a curve. Once it has had so many, it never has less than half of them."""


class Curve:
    """A curve of losses over time and samples, of any length in a limited number of points.

    Each point is the mean over a span of time. When there are too many points, the spans double.

    >>> curve = Curve(span=1.0)
    >>> for time, loss in ((0.1, 4.0), (0.9, 2.0), (5.0, 1.0)):
    ...     curve.add(time, int(100 * time), loss)
    >>> curve.points
    [(0.5, 50, 3.0), (5.0, 500, 1.0)]
    """

    def __init__(self, span: float = 0.25) -> None:
        self._span = span
        self._sums: dict[int, tuple[int, float, float, float]] = {}

    def add(self, time: float, samples: int, loss: float) -> None:
        """Add a loss after ``time`` seconds, when all agents had trained ``samples``.

        Values that are not finite are ignored.
        """
        if not math.isfinite(loss):
            return
        self._add_sums(int(time / self._span), (1, time, float(samples), loss))
        if len(self._sums) > MAX_POINTS:
            self._span *= 2
            previous, self._sums = self._sums, {}
            for index, sums in previous.items():
                self._add_sums(index // 2, sums)

    def _add_sums(self, index: int, new: tuple[int, float, float, float]) -> None:
        n, time, samples, loss = self._sums.get(index, (0, 0.0, 0.0, 0.0))
        self._sums[index] = (n + new[0], time + new[1], samples + new[2], loss + new[3])

    @property
    def points(self) -> list[tuple[float, int, float]]:
        """The points (seconds, samples, loss), in order."""
        found = (self._sums[index] for index in sorted(self._sums))
        return [(time / n, round(samples / n), loss / n) for n, time, samples, loss in found]


RECENT: Final = 10.0
"""Seconds over which speeds are averaged."""
RECENT_UPDATES: Final = 300.0
"""The same for steps in environments. None are made while the policy is updated, which may take a minute."""
SILENT_FACTOR: Final = 5.0
"""An agent may be stuck if it writes nothing for so many times its usual interval."""
_MAX_CLOCK_DIFFERENCE: Final = 10.0
"""A view that is so many seconds older than the current one is from before a restart, whatever its number."""
_MAX_EVENTS: Final = 400
"""How many events are shown: the latest ones."""


class _Agent:
    """One agent and its recent pulses. ``seconds_per_step``: of its own work, without waiting."""

    def __init__(self, label: int) -> None:
        self.label = label
        self.host = 0
        self.state: State = "trains"
        self.joins_late = False
        self.step = 0
        self.last_pulse = 0.0
        self.memory = 0.0
        self.seconds_per_step = 0.0
        self.parts: dict[str, float] = {}
        self.ways: dict[int, LinkMetrics] = {}
        self.pulses: deque[tuple[float, dict[str, float], dict[str, float]]] = deque()

    def add_pulse(self, time: float, sums: dict[str, float], parts: dict[str, float]) -> None:
        """Add a pulse at ``time`` seconds."""
        self.pulses.append((time, sums, parts))
        while len(self.pulses) > 2 and self.pulses[0][0] < time - RECENT:
            self.pulses.popleft()
        for name, seconds in parts.items():
            self.parts[name] = self.parts.get(name, 0.0) + seconds
        steps, own_time = (sum(one[name] for _, one, _ in self.pulses) for name in ("steps", "own"))
        self.seconds_per_step = own_time / max(1.0, steps)

    @property
    def recent_sums(self) -> dict[str, float]:
        """Sums over the last seconds."""
        return {name: sum(sums[name] for _, sums, _ in self.pulses) for name in SUMS}

    @property
    def recent_parts(self) -> dict[str, float]:
        return _sum_parts(parts for _, _, parts in self.pulses)


class Run:
    """A run.

    Args:
        name: what it is called on the page.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._invalid_events = 0
        self._start = self._now = 0.0
        self._agents: dict[int, _Agent] = {}
        self._loss, self._returns = Curve(), Curve()
        self._strategies: dict[int, tuple[float, str]] = {}
        self._events: deque[Event] = deque(maxlen=_MAX_EVENTS)
        self._reported: set[tuple[str, Any]] = set()
        self._view: tuple[int, frozenset[int]] = (0, frozenset())
        self._view_time = 0.0
        self._host_names: dict[int, str] = {}
        self._started_hosts: set[str] = set()
        self._lost_hosts: set[str] = set()
        self._has_end = False
        self._step = self._trained = 0
        self._speeds: deque[tuple[float, int]] = deque()
        self._staleness: dict[int, int] = {}
        self._handlers: Mapping[str, Callable[[Any, float], None]] = {
            "host": self._on_host,
            "host lost": self._on_host_lost,
            "host back": self._on_host_back,
            "end": self._on_end,
            "join": self._on_join,
            "leave": self._on_leave,
            "prepare": self._on_prepare,
            "switch": self._on_switch,
            "decide": self._on_decide,
            "view": self._on_view,
            "pulse": self._on_pulse,
            "loss": self._on_loss,
            "round": self._on_round,
            "return": self._on_return,
            "checkpoint": self._on_checkpoint,
            "resume": self._on_resume,
            "recovered": self._on_recovered,
        }

    def add_event(self, event: Mapping[str, Any]) -> bool:
        """Add the next event of the log.

        An event with missing or wrong fields changes nothing and is counted; then this returns False.
        """
        try:
            parsed = parse_event(event)
            if parsed is not None:
                self._handle(event["event"], parsed)
        except (KeyError, ValueError):  # written by another version or program, or by an agent that never joined
            self._invalid_events += 1
            return False
        return True

    def _handle(self, name: str, parsed: Any) -> None:
        start = min(self._start or parsed.wall, parsed.wall) if name == "join" else self._start or parsed.wall
        time = max(0.0, parsed.wall - start)
        self._handlers[name](parsed, time)
        self._start, self._now = start, max(self._now, time)

    @property
    def has_agents(self) -> bool:
        """Whether any agent has joined."""
        return bool(self._agents)

    def snapshot(self, *, now: float | None = None, damaged: int = 0) -> Snapshot:
        """Return what is shown of the run.

        Args:
            now: seconds since 1970, if the run may still go on.
            damaged: lines that could not be read. Invalid events are added to them.
        """
        seconds = max(self._now, now - self._start) if now is not None and not self._ended else self._now
        agents = [self._agents[label] for label in sorted(self._agents)]
        return Snapshot(
            name=self.name,
            began=self._start,
            seconds=seconds,
            ended=self._ended,
            strategy=self._strategies[max(self._strategies)][1] if self._strategies else "",
            step=self._step,
            trained=self._trained,
            speed=self._speed(),
            agents=[self._agent_snapshot(agent, seconds, live=now is not None) for agent in agents],
            loss=self._loss.points,
            returns=self._returns.points,
            spans=self._spans(seconds),
            happenings=list(self._events),
            ways=[(a.label, to, *way) for a in agents for to, way in a.ways.items()],
            staleness=self._staleness,
            slow=self._bottleneck(agents),
            damaged=damaged + self._invalid_events,
        )

    @property
    def _ended(self) -> bool:
        states = {agent.state for agent in self._agents.values()}
        return self._has_end or (self.has_agents and states <= {"left", "failed", "gone"})

    def _speed(self) -> float:
        (first, previous), (last, after) = (self._speeds[0], self._speeds[-1]) if self._speeds else ((0.0, 0), (0.0, 0))
        return (after - previous) / (last - first) if last > first else 0.0

    def _agent_snapshot(self, agent: _Agent, seconds: float, *, live: bool) -> AgentSnapshot:
        recent_sums = agent.recent_sums
        during = max(recent_sums["seconds"], 1e-9)
        usual = during / max(1, len(agent.pulses))
        silent = (
            live and agent.state == "trains" and seconds - agent.last_pulse > max(SILENT_FACTOR, SILENT_FACTOR * usual)
        )
        return AgentSnapshot(
            label=agent.label,
            host=agent.host,
            state="silent" if silent else agent.state,
            step=agent.step,
            speed=recent_sums["steps"] / during,
            parts=agent.parts,
            lately=agent.recent_parts,
            sent=recent_sums["sent"] / during,
            memory=agent.memory,
            host_name=self._host_names.get(agent.label, ""),
        )

    def _spans(self, seconds: float) -> list[Span]:
        strategies = [self._strategies[step] for step in sorted(self._strategies)]
        ends = [*(time for time, _ in strategies[1:]), seconds][: len(strategies)]
        return [Span(strategy, time, end) for (time, strategy), end in zip(strategies, ends, strict=True)]

    def _bottleneck(self, agents: list[_Agent]) -> str:
        active = [agent for agent in agents if agent.pulses and agent.state in ("trains", "left")]
        if len(active) < 2:
            return ""
        labels = tuple(agent.label for agent in active)
        ways = [tuple(agent.ways.get(label, LinkMetrics()) for label in labels) for agent in active]
        rows = tuple(
            AgentMetrics(**agent.recent_sums, loss=LossTrend(), links=w) for agent, w in zip(active, ways, strict=True)
        )
        return ClusterMetrics(self._step, self._trained, "", rows, labels).describe_bottleneck()

    # Events

    def _add_happening(self, time: float, kind: str, what: str, key: Any) -> None:
        """Add an event for the page, once: several agents may report it."""
        if (kind, key) not in self._reported:
            self._reported.add((kind, key))
            self._events.append(Event(time, kind, what))

    def _name(self, label: int) -> str:
        return f"agent {label} on {self._host_names[label]}" if label in self._host_names else f"agent {label}"

    def _on_host(self, event: Host, time: float) -> None:
        self._host_names |= dict.fromkeys(event.labels, event.host)
        if event.host in self._started_hosts:
            self._add_happening(time, "came", f"host {event.host} was started again", (event.host, time))
        self._started_hosts.add(event.host)

    def _on_host_lost(self, event: Host, time: float) -> None:
        if event.host not in self._lost_hosts:
            self._lost_hosts.add(event.host)
            self._add_happening(time, "went", f"host {event.host} is lost", (event.host, time))

    def _on_host_back(self, event: Host, time: float) -> None:
        if event.host in self._lost_hosts:
            self._lost_hosts.remove(event.host)
            self._add_happening(time, "came", f"host {event.host} is back", (event.host, time))

    def _on_end(self, event: LauncherEvent, time: float) -> None:
        self._has_end = True

    def _on_join(self, event: Join, time: float) -> None:
        label = event.agent
        previous = self._agents.get(label)
        self._agents[label] = agent = _Agent(label)
        agent.last_pulse, agent.joins_late = time, self._step > 0
        if previous is not None:  # it was restarted: its times go on
            agent.parts, agent.host = previous.parts, previous.host
        elif label < len(event.hosts):
            agent.host = event.hosts[label]

    def _on_leave(self, event: Leave, time: float) -> None:
        agent = self._agents[event.agent]
        agent.state = "failed" if event.failed else "left"
        if event.failed:
            self._add_happening(time, "went", f"{self._name(agent.label)} failed", (agent.label, time))

    def _on_prepare(self, event: Prepare, time: float) -> None:
        self._strategies.setdefault(0, (time, event.strategy))

    def _on_switch(self, event: Switch, time: float) -> None:
        step = event.step
        if step not in self._strategies:
            self._strategies[step] = (time, event.strategy)
        if ("decided", step) not in self._reported:
            self._add_happening(time, "decided", f"step {step:,}: {event.before} → {event.strategy}", step)

    def _on_decide(self, event: Decide, time: float) -> None:
        self._add_happening(time, "decided", event.why, event.step)

    def _on_view(self, event: View, time: float) -> None:
        number, labels = event.number, frozenset(event.labels)
        last, previous = self._view
        is_restart = number == 1 < last and time > self._view_time  # all agents have begun anew, from a checkpoint
        if not is_restart and (number <= last or time < self._view_time - _MAX_CLOCK_DIFFERENCE):
            return
        self._view, self._view_time = (number, labels), time
        for label in sorted(previous - labels):
            agent = self._agents.get(label)
            if agent is not None and agent.state == "trains":
                agent.state = "gone"
                self._add_happening(
                    time, "went", f"the others continue without {self._name(label)}: {event.why}", (label, time)
                )
        for label in sorted(labels - previous) if previous else ():
            if label in self._agents:
                self._agents[label].state = "trains"
            self._add_happening(time, "came", f"{self._name(label)} joined", (label, time))

    def _on_checkpoint(self, event: Step, time: float) -> None:
        self._add_happening(time, "saved", f"saved a checkpoint of step {event.step:,}", event.step)

    def _on_resume(self, event: Step, time: float) -> None:
        self._add_happening(
            time, "saved", f"resumed from the checkpoint of step {event.step:,}", ("resumed", event.step)
        )

    def _on_recovered(self, event: Recovered, time: float) -> None:
        self._add_happening(
            time, "went", f"all copies of a part of the model were lost together with {event.lost}", time
        )

    def _on_pulse(self, event: Pulse, time: float) -> None:
        agent = self._agents[event.agent]
        agent.last_pulse, agent.step, agent.memory = time, event.step, event.memory
        agent.ways = {label: LinkMetrics(*way) for label, way in event.ways.items()}
        sums: dict[str, float] = {name: getattr(event, name) for name in SUMS}
        is_untrained = agent.joins_late and not agent.pulses  # its first loss is from before it received the model
        agent.add_pulse(time, sums | {"own": sums["computing"] + sums["data"]}, self._split_time(agent, sums))
        self._step = max(self._step, event.step)
        self._add_trained(event.trained, time)
        if event.loss is not None and not is_untrained:
            self._loss.add(time, event.trained, event.loss)
        self._staleness = event.staleness or self._staleness

    def _on_round(self, event: Round, time: float) -> None:
        self._add_happening(time, "round", event.what, event.step)

    def _add_trained(self, samples: int, time: float, recent: float = RECENT) -> None:
        """All agents had trained so many samples. The speed is that of the last ``recent`` seconds."""
        self._trained = max(self._trained, samples)
        self._speeds.append((time, self._trained))
        while len(self._speeds) > 2 and self._speeds[0][0] < time - recent:
            self._speeds.popleft()

    def _on_return(self, event: Return, time: float) -> None:
        """Episodes of an agent that acts in environments. Each of its steps there is a sample."""
        self._returns.add(time, event.environment_steps, event.mean)
        self._add_trained(event.environment_steps, time, RECENT_UPDATES)

    def _on_loss(self, event: Loss, time: float) -> None:
        """A loss from a script that writes no pulses."""
        self._trained = max(self._trained, event.trained)
        if event.loss is not None:
            self._loss.add(time, event.trained, event.loss)

    def _split_time(self, agent: _Agent, sums: Mapping[str, float]) -> dict[str, float]:
        """Return what the agent's time was spent on."""
        parts = {"computing": sums["computing"], "data": sums["data"]}
        remaining, steps = sums["waiting"], max(1.0, sums["steps"])
        own_time = (sums["computing"] + sums["data"]) / steps
        others = [
            other for other in self._agents.values() if other is not agent and other.pulses and other.state == "trains"
        ]
        slowest = max(others, key=lambda other: (other.seconds_per_step, -other.label), default=None)
        if slowest is not None and slowest.seconds_per_step > own_time:
            parts[f"agent {slowest.label}"] = min(remaining, steps * (slowest.seconds_per_step - own_time))
            remaining -= parts[f"agent {slowest.label}"]
        parts["codec"] = min(remaining, sums["coding"])
        parts["wire"] = remaining - parts["codec"]
        return parts


def _sum_parts(all_parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    found: dict[str, float] = {}
    for parts in all_parts:
        for name, seconds in parts.items():
            found[name] = found.get(name, 0.0) + seconds
    return found
