"""The history of a run of ``stretto join``, from the overviews in its event log.

Each machine writes overviews of all machines. If a log has those of several, one is followed until it is lost.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable
from typing import Final

from msgspec.structs import replace

from stretto.monitoring.curves import Curve
from stretto.monitoring.events import OBSERVED_LOSS, Training
from stretto.monitoring.overview import MachineRow, MachineState, Overview
from stretto.monitoring.snapshot import Event, JoinedSnapshot, Metric, Period, ProgressSnapshot, Snapshot

_SILENT_SECONDS: Final = 30.0
"""Machines gather at least every ten seconds, unless an exchange takes longer."""
_SAME_EVENT_SECONDS: Final = 30.0
"""A host and its machine report the same loss or return within this time."""
_MAX_CHANGES: Final = 10_000
_AWAY: Final = ("absent", "lost")
_RUNNING: Final = ("starting", "training", "catching up", "spare", "stalled", "ending")


class JoinedRun:
    """Times are seconds since the beginning of the log."""

    def __init__(self) -> None:
        self.latest = Overview()
        self._writer: int | None = None
        self._time = -math.inf
        self.loss, self._loss_by_step, self._rate = Curve(), Curve(1, by_count=True), Curve(1, by_count=True)
        self._nonfinite_step: int | None = None
        self._evaluations = Curve(1, by_count=True)
        self._nonfinite_evaluation: int | None = None
        self._changes = deque[Event](maxlen=_MAX_CHANGES)
        self._moves = deque[Event](maxlen=_MAX_CHANGES)
        """Those of the changes that are losses and returns of machines."""
        self._periods = deque[Period](maxlen=_MAX_CHANGES)
        self._open: dict[int, Period] = {}

    def add(self, event: Training, time: float) -> bool:
        """Return whether the event is one of the machine that is followed."""
        now, before = event.overview, self.latest
        time -= now.age or 0.0
        if not (now.machines or now.outcome) or not self._follows(event, time):
            return False
        if now.follows_saved_state:
            self._close_periods()
        if self._is_silent(time) and now.age is None:
            self._close_periods()
            self._changes.append(Event(time, "came", f"the machines report again, after {time - self._time:,.0f} s"))
        self._writer, self._time = event.agent, max(self._time, time)
        self._add_changes(before, now)
        self._add_points(now)
        is_kept = now.loss is None and not now.has_nonfinite_loss
        leader = before.leader if now.leader is None else now.leader
        self.latest = replace(now, loss=before.loss if is_kept else now.loss, leader=leader)
        return True

    def _follows(self, event: Training, time: float) -> bool:
        if event.overview.age is not None:  # (it fills a gap, unless the log has this time from another machine)
            return time >= self._time and event.overview.round >= self.latest.round
        present = {row.label for row in event.overview.machines if row.state not in _AWAY}
        takes_over = self._writer not in present and event.overview.round >= self.latest.round
        return event.agent == self._writer or takes_over or self._is_silent(time)

    def _is_silent(self, time: float) -> bool:
        return self._writer is not None and time - self._time > _SILENT_SECONDS + self.latest.pause

    def _add_changes(self, before: Overview, now: Overview) -> None:
        time, former = self._time, {row.number: row for row in before.machines}
        for row in now.machines:
            if move := _describe_move(former.get(row.number, row), row):
                self._changes.append(Event(time, *move))
                self._moves.append(Event(time, *move))
            elif change := _describe_script(former.get(row.number, row), row):
                self._changes.append(Event(time, *change))
            if row.number == now.leader and before.leader not in (None, now.leader):
                self._changes.append(Event(time, "decided", f"machine {row.name} leads from now on"))
            state = "leading" if row.number == now.leader and row.state == "training" else row.state
            if (period := self._open.get(row.number)) is None or period.state != state:
                self._periods += [replace(period, end=time)] if period else []
                self._open[row.number] = Period(row.number, state, time, time)
        if now.follows_saved_state or now.round < before.round:
            which = f"of step {now.step:,}" if now.round else "or from the script's checkpoint"
            self._changes.append(Event(time, "came", f"the run continues from its saved state {which}"))
            self._loss_by_step.cut_after(now.step)
            self._rate.cut_after(now.step)
            self._evaluations.cut_after(now.step)

    def _close_periods(self) -> None:
        self._periods += [replace(period, end=self._time) for period in self._open.values()]
        self._open.clear()

    def _add_points(self, now: Overview) -> None:
        if now.has_nonfinite_loss:
            self._nonfinite_step = now.step
        if now.loss is not None:
            self.loss.add(self._time, now.trained or now.step, now.loss)
            self._loss_by_step.add(self._time, now.step, now.loss)
        if now.evaluation is not None and now.evaluation != self.latest.evaluation:
            if now.evaluation.loss is None:
                self._nonfinite_evaluation = now.evaluation.step
            else:
                self._evaluations.add(self._time, now.evaluation.step, now.evaluation.loss)
        if now.rate is not None and now.round != self.latest.round:
            self._rate.add(self._time, now.step, now.rate)

    def progress(self) -> ProgressSnapshot:
        now = self.latest
        return ProgressSnapshot(
            step=now.step,
            epoch=now.epoch,
            loss=now.loss,
            speed=now.speed,
            present=sum(row.state not in _AWAY for row in now.machines),
            agents=len(now.machines),
            seconds_left=now.seconds_left,
            is_end_known=now.last_step is not None,
            unit=now.unit,
            members="machines",
        )

    def snapshot(self, of_agents: Snapshot, of_hosts: Collection[Event]) -> Snapshot:
        """Return the training. The agents only exchange its weights, so just their clock and their links count."""
        now, is_silent = self.latest, self._is_silent(of_agents.seconds)
        end, progress = self._time if is_silent else of_agents.seconds, self.progress()
        numbers = {row.label: row.number for row in now.machines if row.state not in _AWAY}
        metrics = [
            Metric(OBSERVED_LOSS, self._loss_by_step.points, self._nonfinite_step),
            Metric("evaluation loss", self._evaluations.points, self._nonfinite_evaluation),
            Metric("learning rate in use", self._rate.points),
        ]
        joined = JoinedSnapshot(
            now=end_machines(now, "stopped" if now.outcome else "unknown") if of_agents.ended else now,
            speedup=now.describe_speedup(),
            fidelity=now.describe_fidelity(),
            traffic=now.describe_traffic(),
            periods=[*self._periods, *(replace(period, end=end) for period in self._open.values())],
            silent_seconds=of_agents.seconds - end if not (of_agents.ended or now.outcome) else 0.0,
        )
        return replace(
            of_agents,
            joined=joined,
            failed=now.outcome == "failed" if now.outcome else of_agents.failed,
            strategy=now.strategy,
            step=now.step,
            trained=now.trained or 0,
            speed=now.speed,
            progress=replace(progress, seconds_left=None) if of_agents.ended or is_silent else progress,
            loss=self.loss.points,
            metrics=[metric for metric in metrics if metric.points or metric.nonfinite_step is not None],
            happenings=self.timeline(of_hosts),
            ways=[(numbers[w[0]], numbers[w[1]], *w[2:]) for w in of_agents.ways if numbers.keys() >= {w[0], w[1]}],
            settings={"exchanges": now.strategy} if now.strategy else {},
            agents=[],
            spans=[],
            slow="",
        )

    def timeline(self, of_hosts: Collection[Event]) -> list[Event]:
        """Return the losses, returns and new leaders in order, with the hosts' events that add to them.

        Machines report nothing about spares, and nothing without a majority. They also have other names for the hosts.
        So the hosts' events are kept wherever they outnumber the machines' events.
        """
        news: list[Event] = []
        moves = set(self._moves)
        for group in _group_nearby([*of_hosts, *moves]):
            from_hosts = [one for one in group if one not in moves]
            news += from_hosts if 2 * len(from_hosts) > len(group) else []
        return sorted([*self._changes, *news], key=lambda event: event.at)


def _group_nearby(events: Iterable[Event]) -> list[list[Event]]:
    """Group the events of one kind that follow each other closely."""
    groups: list[list[Event]] = []
    for one in sorted(events, key=lambda event: (event.kind, event.at)):
        if not groups or groups[-1][-1].kind != one.kind or one.at - groups[-1][-1].at > _SAME_EVENT_SECONDS:
            groups.append([])
        groups[-1].append(one)
    return groups


def end_machines(last: Overview, state: MachineState) -> Overview:
    """Return the last overview of a log, with this state for the machines that were still running."""
    rows = [replace(row, state=state) if row.state in _RUNNING else row for row in last.machines]
    return replace(last, machines=rows, seconds_left=None, epoch_seconds=None)


def _describe_move(before: MachineRow, now: MachineRow) -> tuple[str, str] | None:
    """Return the kind of event and its text, if the machine has come or gone."""
    if (before.state in _AWAY) != (now.state in _AWAY):
        if now.state in _AWAY:
            when = f"after its step {now.step or before.step:,}"
            return "went", f"machine {before.name} has left or is lost, {when}"
        is_back = before.state == "lost" and before.host == now.host
        return "came", f"machine {now.name} {'is back' if is_back else 'has joined'}"
    if before.label != now.label and now.state not in _AWAY:
        return "went", f"machine {before.name} has left or is lost, and a spare takes over as {now.name}"
    return None


def _describe_script(before: MachineRow, now: MachineRow) -> tuple[str, str] | None:
    """Return the kind of event and its text, if the script has stopped or started."""
    if before.state == now.state:
        return None
    script = f"the script of machine {now.name}"
    return {
        "failed": ("went", f"{script} has failed"),
        "stalled": ("went", f"{script} makes no steps, so the others go on without it"),
        "starting": ("started", f"{script} is started again"),
        "training": ("came", f"{script} makes steps again") if before.state == "stalled" else None,
    }.get(now.state)
