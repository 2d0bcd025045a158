"""The state of a run, built from its events one after another; :meth:`Run.snapshot` returns what is shown.

Agents that synchronize wait for each other, so waiting times do not show which agent is slow, and in a ring an agent
sees only its neighbor. What does show it is how long the work of each agent takes. An agent that works for 10 ms in
each step, next to one that works for 40 ms, waits 30 ms for that one. The rest of its waiting time is the exchange
itself: compression and the network.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from stretto.monitoring.curves import Curve
from stretto.monitoring.events import (
    OBSERVED_LOSS,
    Checkpoint,
    Decide,
    End,
    Host,
    HostBack,
    HostLost,
    Join,
    Leave,
    Log,
    Loss,
    Prepare,
    Pulse,
    Recovered,
    Resume,
    Return,
    Round,
    Settings,
    Switch,
    Training,
    View,
    decode_event,
    parse_event,
)
from stretto.monitoring.host_changes import HostChanges
from stretto.monitoring.joined_run import JoinedRun
from stretto.monitoring.metrics import SUMS, AgentMetrics, ClusterMetrics, LinkMetrics, LossTrend
from stretto.monitoring.slow_links import find_slow_links
from stretto.monitoring.snapshot import AgentSnapshot, Event, Metric, ProgressSnapshot, Snapshot, Span, State

RECENT: Final = 10.0
"""Seconds over which speeds are averaged."""
RECENT_UPDATES: Final = 300.0
"""The same for steps in environments. None are made while the policy is updated, which may take a minute."""
SILENT_FACTOR: Final = 5.0
"""An agent may be stuck if it writes nothing for this many times its usual interval."""
_MAX_CLOCK_DIFFERENCE: Final = 10.0
"""A view that is this many seconds older than the current one is from before a restart, whatever its number."""
_MAX_EVENTS: Final = 400
"""How many decisions, checkpoints and rounds are shown: the latest ones."""
_MAX_CHANGES: Final = 10_000
"""The same for failures and returns, which other events must not push out."""
_MAX_METRICS: Final = 48
_LARGEST: Final = 1e300
"""Larger values count as infinite: their sums would be."""
_PACE_SECONDS: Final = 120.0
"""The time left follows from the progress in this many seconds."""


class _Agent:
    """One agent and its recent pulses.

    Attributes:
        seconds_per_step: of its own work, without waiting.
        view: the number of views that the run had at its last pulse.
        lead: seconds by which it is ahead of the slowest agent. With local steps, it waits for them at the exchange.
    """

    def __init__(self, label: int) -> None:
        self.label = label
        self.host = self.view = self.step = 0
        self.state: State = "trains"
        self.joins_late = False
        self.lead = 0.0
        self.last_pulse = self.memory = self.seconds_per_step = self._steps = self._own_seconds = 0.0
        self.parts: defaultdict[str, float] = defaultdict(float)
        self.pulses: deque[tuple[float, Pulse, dict[str, float]]] = deque()

    def add_pulse(self, time: float, pulse: Pulse, parts: dict[str, float]) -> None:
        """Add a pulse at ``time`` seconds."""
        self.last_pulse, self.step, self.memory = time, pulse.step, pulse.memory
        self.pulses.append((time, pulse, parts))
        self._steps += pulse.steps
        self._own_seconds += pulse.computing + pulse.data
        while len(self.pulses) > 2 and self.pulses[0][0] < time - RECENT:
            old = self.pulses.popleft()[1]
            self._steps -= old.steps
            self._own_seconds -= old.computing + old.data
        for name, seconds in parts.items():
            self.parts[name] += seconds
        self.seconds_per_step = self._own_seconds / max(1.0, self._steps)

    @property
    def ways(self) -> dict[int, LinkMetrics]:
        return {label: LinkMetrics(*way) for label, way in self.pulses[-1][1].ways.items()} if self.pulses else {}

    @property
    def recent_sums(self) -> dict[str, float]:
        """Sums over the last seconds."""
        return {name: sum(getattr(pulse, name) for _, pulse, _ in self.pulses) for name in SUMS}

    @property
    def recent_parts(self) -> dict[str, float]:
        return _sum_parts(parts for _, _, parts in self.pulses)

    def time_of(self, step: int, now: float, step_now: int) -> float:
        """Return about when this agent was at a step between its last pulse and now."""
        if not self.pulses or not self.step <= step < step_now:
            return now
        return self.last_pulse + (now - self.last_pulse) * (step - self.step) / (step_now - self.step)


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
        self._changes: deque[Event] = deque(maxlen=_MAX_CHANGES)
        self._reported: set[tuple[str, Any]] = set()
        self._view: tuple[int, frozenset[int]] = (0, frozenset())
        self._view_time = 0.0
        self._former_members: set[int] = set()
        self._host_names: dict[int, str] = {}
        self._has_end = False
        self._step = self._trained = 0
        self._speeds: deque[tuple[float, int]] = deque()
        self._staleness: dict[int, int] = {}
        self._machines: dict[int, str] = {}
        self._metrics: dict[str, Curve] = {}
        self._hidden_metrics: set[str] = set()
        self._nonfinite_steps: dict[str, int] = {}
        self._settings: dict[str, str] = {}
        self._paces: deque[tuple[float, Pulse]] = deque()
        self._resumed_step, self._resumed_agents = -1, set[int]()
        self._failed_at = -math.inf
        self._slowest: list[_Agent] = []
        self._views = self._pulses = 0
        self._joined: JoinedRun | None = None
        self._host_changes = HostChanges()
        self._handlers: Mapping[type, Callable[[Any, float], None]] = {
            Host: self._on_host,
            HostLost: self._host_changes.add,
            HostBack: self._host_changes.add,
            End: self._on_end,
            Join: self._on_join,
            Leave: self._on_leave,
            Prepare: self._on_prepare,
            Switch: self._on_switch,
            Decide: self._on_decide,
            View: self._on_view,
            Pulse: self._on_pulse,
            Log: self._on_log,
            Settings: self._on_settings,
            Loss: self._on_loss,
            Round: self._on_round,
            Return: self._on_return,
            Checkpoint: self._on_checkpoint,
            Resume: self._on_resume,
            Recovered: self._on_recovered,
            Training: self._on_training,
        }

    def add_event(self, event: Mapping[str, Any]) -> bool:
        """Add the next event of the log.

        An event with missing or wrong fields changes nothing and is counted; then this returns False.
        """
        return self._add(parse_event, event)

    def add_line(self, line: bytes) -> bool:
        """Do the same for a line of the log, which is quicker."""
        return self._add(decode_event, line)

    def _add(self, parse: Callable[[Any], Any], given: object) -> bool:
        try:
            if (event := parse(given)) is not None:
                start = min(self._start or event.wall, event.wall) if type(event) is Join else self._start or event.wall
                if type(event) is Training and event.overview.age and not self.progress().agents:
                    start = self._begin_earlier(start, event.wall - event.overview.age)
                time = max(0.0, event.wall - start)
                self._handlers[type(event)](event, time)
                self._start, self._now = start, max(self._now, time)
        except KeyError, ValueError:  # written by another version or program, or by an agent that never joined
            self._invalid_events += 1
            return False
        return True

    def _begin_earlier(self, start: float, wall: float) -> float:
        """Return the start of the run, of which a machine that has joined late is told."""
        shift = max(0.0, start - wall)
        self._host_changes.shift(shift)
        return start - shift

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
        hosts = list(dict.fromkeys(name for _, name in sorted((self._host_names or self._machines).items())))
        snapshot = Snapshot(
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
            happenings=sorted([*self._events, *self._host_changes.events, *self._changes], key=lambda event: event.at),
            ways=[(a.label, to, *way) for a in agents for to, way in a.ways.items()],
            staleness=self._staleness,
            slow=self._bottleneck(agents),
            damaged=damaged + self._invalid_events,
            metrics=[Metric(name, one.points, self._nonfinite_steps.get(name)) for name, one in self._metrics.items()],
            hidden_metrics=len(self._hidden_metrics),
            settings=self._settings | ({"hosts": ", ".join(hosts)} if hosts else {}),
            progress=self.progress(),
            failed=self._failed_at >= self._step - 1,
        )
        if self._joined is not None:
            snapshot = self._joined.snapshot(snapshot, self._host_changes.events)
        return replace(snapshot, slow_ways=find_slow_links(snapshot))

    def progress(self) -> ProgressSnapshot:
        """Return how far the run is. This is quicker than a snapshot."""
        if self._joined is not None:
            return self._joined.progress()
        training = [agent for agent in self._agents.values() if agent.state == "trains"]
        losses = [agent.pulses[-1][1].loss for agent in training if agent.pulses]
        known, pulse = [loss for loss in losses if loss is not None], self._paces[-1][1] if self._paces else None
        return ProgressSnapshot(
            step=self._step,
            epoch=pulse.epoch if pulse else None,
            epochs=pulse.epochs if pulse else 0.0,
            loss=sum(known) / len(known) if known else next((loss for *_, loss in self._loss.points[-1:]), None),
            speed=self._speed(),
            present=len(self._view[1]) or len(training),
            agents=len(self._agents.keys() | self._view[1] | self._former_members),
            seconds_left=None if self._ended else self._seconds_left(),
            is_end_known=bool(pulse and (pulse.epochs or pulse.last_step)),
        )

    def _seconds_left(self) -> float | None:
        """Return the time until the end of the run or, if that is not known, of the epoch."""
        if len(self._paces) < 2:
            return None
        (began, first), (now, last) = self._paces[0], self._paces[-1]
        ways: list[tuple[float, float]] = [(last.last_step - last.step, last.step - first.step)] * (last.last_step > 0)
        if first.epoch is not None and last.epoch is not None and (last.epochs or not ways):
            ways.append(((last.epochs or math.ceil(last.epoch)) - last.epoch, last.epoch - first.epoch))
        seconds = min((max(0.0, left) * (now - began) / done for left, done in ways if done > 0), default=math.inf)
        return seconds if math.isfinite(seconds) else None

    @property
    def _ended(self) -> bool:
        states = {agent.state for agent in self._agents.values()}
        return self._has_end or (self.has_agents and states <= {"left", "failed", "gone"})

    def _speed(self) -> float:
        (first, previous), (last, after) = (self._speeds[0], self._speeds[-1]) if self._speeds else ((0.0, 0), (0.0, 0))
        if last - first < 0.25 and self._paces:  # (only the first pulses have come)
            pulse = self._paces[-1][1]
            return pulse.samples * len(self._agents) / pulse.seconds if pulse.seconds > 1e-6 else 0.0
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
            parts=dict(agent.parts),
            lately=agent.recent_parts,
            sent=recent_sums["sent"] / during,
            memory=agent.memory,
            host_name=self._host_name(agent.label),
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
            (self._changes if kind in ("went", "started", "came") else self._events).append(Event(time, kind, what))

    def _host_name(self, label: int) -> str:
        """Return the name that the launcher has for an agent's host, or else the host's own if there are several."""
        several = len(set(self._machines.values())) > 1
        return self._host_names.get(label) or (self._machines.get(label, "") if several else "")

    def _name(self, label: int) -> str:
        return f"agent {label} on {host}" if (host := self._host_name(label)) else f"agent {label}"

    def _on_host(self, event: Host, time: float) -> None:
        self._host_names |= dict.fromkeys(event.labels, event.host)
        self._host_changes.add(event, time)

    def _on_training(self, event: Training, time: float) -> None:
        self._joined = self._joined or JoinedRun()
        self._joined.add(event, time)

    def _on_end(self, event: End, time: float) -> None:
        self._has_end = True
        self._failed_at = math.inf if event.outcome == "failed" else self._failed_at

    def _on_join(self, event: Join, time: float) -> None:
        label = event.agent
        previous = self._agents.get(label)
        self._agents[label] = agent = _Agent(label)
        agent.last_pulse, agent.joins_late = time, self._step > 0
        self._failed_at = -math.inf
        if event.machine:
            self._machines[label] = event.machine
        if previous is not None:  # it was restarted: its times go on
            agent.parts, agent.host = previous.parts, previous.host
            was_missed, previous.state = previous.state == "trains", "gone"
            what = "ended unexpectedly, and was started again" if was_missed else "was started again"
            self._add_happening(time, "went" if was_missed else "started", f"{self._name(label)} {what}", (label, time))
        elif label < len(event.hosts):
            agent.host = event.hosts[label]

    def _on_leave(self, event: Leave, time: float) -> None:
        agent = self._agents[event.agent]
        agent.state = "failed" if event.failed else "left"
        self._step = max(self._step, event.step)
        if event.failed:
            self._failed_at = event.step
            what = ": ".join(filter(None, (f"{self._name(agent.label)} failed", event.error)))
            self._add_happening(time, "went", what, (agent.label, time))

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
        self._views += 1
        self._former_members |= previous
        for label in sorted(previous - labels):
            agent = self._agents.get(label)
            if agent is not None and agent.state == "trains":
                agent.state = "gone"
                why = event.why.removeprefix(f"agent {label} was lost: ")
                self._add_happening(
                    time, "went", f"the others continue without {self._name(label)}: {why}", (label, time)
                )
        for label in sorted(labels - previous) if previous else ():
            if label in self._agents:
                self._agents[label].state = "trains"
            self._add_happening(time, "came", f"{self._name(label)} joined", (label, time))

    def _on_checkpoint(self, event: Checkpoint, time: float) -> None:
        self._add_happening(time, "saved", f"saved a checkpoint of step {event.step:,}", event.step)

    def _on_resume(self, event: Resume, time: float) -> None:
        if self._resumed_step != event.step or event.agent in self._resumed_agents:  # (each agent reports it)
            self._resumed_step, self._resumed_agents = event.step, set()
            self._step, self._trained = event.step, 0  # (the steps after the checkpoint are made again)
            self._paces.clear()
            self._speeds.clear()
            for curve in self._metrics.values():
                curve.cut_after(event.step)
            self._add_happening(time, "came", f"resumed from the checkpoint of step {event.step:,}", ("resumed", time))
        self._resumed_agents.add(event.agent)

    def _on_recovered(self, event: Recovered, time: float) -> None:
        self._add_happening(
            time, "went", f"all copies of a part of the model were lost together with {event.lost}", time
        )

    def _on_pulse(self, event: Pulse, time: float) -> None:
        agent = self._agents[event.agent]
        is_untrained = agent.joins_late and not agent.pulses  # its first loss is from before it received the model
        agent.add_pulse(time, event, self._split_time(agent, event))
        agent.view = self._views
        if self._pulses % (1 + len(self._agents) // 8) == 0:  # (with many agents not every time: that takes too long)
            training = (other for other in self._agents.values() if other.pulses and other.state == "trains")
            self._slowest = heapq.nlargest(2, training, lambda other: (other.seconds_per_step, -other.label))
        self._pulses += 1
        if event.step > self._step or not self._paces:
            self._paces.append((time, event))
            while len(self._paces) > 2 and self._paces[1][0] < time - _PACE_SECONDS:
                self._paces.popleft()
        self._step = max(self._step, event.step)
        self._add_trained(event.trained, time)
        if event.loss is not None and not is_untrained:
            self._loss.add(time, event.trained, event.loss)
        self._staleness = event.staleness or self._staleness

    def _on_log(self, event: Log, time: float) -> None:
        agent = self._agents[event.agent]
        for name, points in event.values.items():
            if name not in self._metrics:
                if len(self._metrics) >= _MAX_METRICS and name not in ("loss", OBSERVED_LOSS):
                    self._hidden_metrics.add(name)
                    continue
                self._metrics[name] = Curve(1, by_count=True)
            add = self._metrics[name].add
            for step, value in points:
                if value is None or abs(value) > _LARGEST:
                    self._nonfinite_steps[name] = step
                else:
                    add(agent.time_of(step, time, event.step), step, value, event.weight)

    def _on_settings(self, event: Settings, time: float) -> None:
        if not self._agents[event.agent].joins_late:
            self._settings = self._settings or event.values

    def _on_round(self, event: Round, time: float) -> None:
        self._add_happening(time, "round", event.what, event.step)

    def _add_trained(self, samples: int, time: float, recent: float = RECENT) -> None:
        """All agents had trained ``samples`` samples. The speed is that of the last ``recent`` seconds."""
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

    def _split_time(self, agent: _Agent, pulse: Pulse) -> dict[str, float]:
        """Return what the agent's time was spent on."""
        parts = {"computing": pulse.computing, "data": pulse.data}
        remaining, steps = pulse.waiting, max(1.0, pulse.steps)
        if agent.pulses and agent.view != self._views:  # (what it has waited longer than before)
            before = agent.pulses[-1][1]
            parts["members"] = max(0.0, remaining - steps * before.waiting / max(1.0, before.steps))
            remaining -= parts["members"]
        own_time = (pulse.computing + pulse.data) / steps
        slowest = next((other for other in self._slowest if other is not agent and other.state == "trains"), None)
        if slowest is not None and slowest.seconds_per_step > own_time:
            gained = steps * (slowest.seconds_per_step - own_time)
            waited = parts[f"agent {slowest.label}"] = min(remaining, agent.lead + gained)
            agent.lead += gained - waited
            agent.lead = min(agent.lead, gained) if waited else agent.lead  # (all agents were even after the wait)
            remaining -= waited
        parts["codec"] = min(remaining, pulse.coding)
        parts["wire"] = remaining - parts["codec"]
        return parts


def _sum_parts(all_parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    found: dict[str, float] = {}
    for parts in all_parts:
        for name, seconds in parts.items():
            found[name] = found.get(name, 0.0) + seconds
    return found
