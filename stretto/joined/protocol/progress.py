"""Measures the training for the page and for the last lines. Nothing here changes a run."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from msgspec.structs import replace

from stretto.joined.protocol.advice import advise
from stretto.joined.protocol.plan import is_current
from stretto.joined.protocol.run_state import Record, RunState
from stretto.joined.protocol.status import Effort, Report, Status
from stretto.monitoring.overview import MachineRow, MachineState, Overview

_RECENT_SECONDS: Final = 60.0
_MEASURED_SECONDS: Final = 5.0
"""A shorter training says too little for an estimate or for advice."""
_OVERVIEWS: Final = 2000
"""This many come a second apart. Later ones are rarer, as are those of more than ``_MANY_MACHINES``."""
_MANY_MACHINES: Final = 8
_STATES: Final[Mapping[str, MachineState]] = {
    "starting": "starting",
    "ending": "ending",
    "finished": "finished",
    "failed": "failed",
}


class _Moment(NamedTuple):
    """The end of a round. ``work``: the units that all machines have trained while this one has watched."""

    time: float
    round: int
    step: int
    epoch: float | None
    work: int


class Progress:
    """``show`` gets an overview when the state of a machine changes, and else at most once a second."""

    def __init__(self, now: Callable[[], float], show: Callable[[Overview], None]) -> None:
        self._now, self._show = now, show
        self._overview, self._shown_at = Overview(), -math.inf
        self._rows: dict[int, MachineRow] = {}
        self._efforts: dict[int, Effort] = {}
        self._moments = deque[_Moment]()
        self._losses: list[float] = []
        self._rate: float | None = None
        self._last_loss: float | None = None
        self._seconds = self._away = self._pausing = self._stepping_alone = 0.0
        """The measured time, two of its parts, and the time of the fastest machine for all steps in it."""

    def on_statuses(self, statuses: Sequence[Status], state: RunState, record: Record) -> None:
        present = {status.machine: status for status in statuses}
        total = sum(map(record.share_of, range(record.machines)))
        for number in range(record.machines):
            row = replace(self._rows.get(number, MachineRow(number=number)), share=record.share_of(number) / total)
            self._rows[number] = _update(row, present.get(number), state)
        shown = self._overview
        has_changed = [row.state for row in self._rows.values()] != [row.state for row in shown.machines]
        if has_changed or state.leader != shown.leader or self._now() >= self._shown_at + shown.pause:
            self._publish(self._describe(statuses, state, record))

    def on_round(self, statuses: Sequence[Status], before: RunState, state: RunState) -> None:
        if state.round == before.round:
            return
        reports = {s.machine: s.report for s in statuses if s.machine is not None and s.report}
        current = [one for m, one in reports.items() if is_current(before, m, one) and not before.of(m).warm_up]
        counted = current if before.round else reports.values()
        self._losses += [report.loss for report in counted if report.loss is not None]
        if state.leader is not None and state.leader in reports:
            self._rate = reports[state.leader].used_rate
        trained = _count_trained(state)
        work = sum(one.steps for one in current) if trained is None else trained - (_count_trained(before) or 0)
        self._add_moment(state, work, self._measure_pause(reports))

    def _measure_pause(self, reports: Mapping[int, Report]) -> float:
        """Return the seconds that a script has spent beyond its usual steps. It would spend them alone too."""
        pauses = []
        for machine, report in reports.items():
            before, now = self._efforts.get(machine), report.effort
            if before is not None and not report.is_first:
                pauses.append(now.working - before.working - (now.steps - before.steps) * report.step_seconds)
        self._efforts = {machine: report.effort for machine, report in reports.items()}
        return fmean(pauses or [0.0])

    def _add_moment(self, state: RunState, work: int, pause: float) -> None:
        now, moments, rows = self._now(), self._moments, self._rows.values()
        # Scripts train on while the first round is set up. A gap means that this machine was cut off.
        if moments and (moments[-1].round == 1 or moments[-1].round != state.round - 1):
            moments.clear()
        if moments and (fastest := max(row.speed or 0.0 for row in rows)):
            seconds = now - moments[-1].time
            self._seconds += seconds
            self._away += seconds * sum(row.share for row in rows if row.state not in ("training", "finished"))
            self._pausing += pause
            self._stepping_alone += work / fastest
        work += moments[-1].work if moments else 0
        moments.append(_Moment(now, state.round, state.position, _find_epoch(state), work))
        while len(moments) > 2 and moments[1].time < now - _RECENT_SECONDS:
            moments.popleft()

    def _describe(self, statuses: Sequence[Status], state: RunState, record: Record) -> Overview:
        rows, finite = list(self._rows.values()), [loss for loss in self._losses if abs(loss) < 1e300]
        overview = Overview(
            machines=rows,
            spares=sum(status.machine is None for status in statuses),
            leader=state.leader,
            is_imitated=not any(status.host for status in statuses),
            round=state.round,
            step=state.position,
            last_step=record.options.last_step,
            epoch=_find_epoch(state),
            unit=state.data.first.unit if state.data.first else "steps",
            trained=_count_trained(state),
            loss=fmean(finite) if finite else None,
            has_nonfinite_loss=len(finite) < len(self._losses),
            rate=self._rate,
            strategy=f"every {state.cadence.interval} steps" if record.is_default else record.strategy,
            pause=max(1.0, self._seconds / _OVERVIEWS) * max(1.0, len(rows) / _MANY_MACHINES),
        )
        return self._with_estimates(self._with_pace(overview))

    def _with_pace(self, overview: Overview) -> Overview:
        if not self._moments or (first := self._moments[0]).time == (last := self._moments[-1]).time:
            return overview
        seconds, left, done = last.time - first.time, 0.0, 0.0
        if overview.last_step is not None:
            left, done = overview.last_step - last.step, last.step - first.step
        elif first.epoch is not None and last.epoch is not None:
            left, done = math.ceil(last.epoch) - last.epoch, last.epoch - first.epoch
        seconds_left = left * seconds / done if left > 0 and done > 0 else None
        return replace(overview, speed=(last.work - first.work) / seconds, seconds_left=seconds_left)

    def _with_estimates(self, overview: Overview) -> Overview:
        if self._seconds < _MEASURED_SECONDS:
            return overview
        away, pausing = self._away / self._seconds, self._pausing / self._seconds
        advice = advise(overview.machines, away=away, pausing=pausing, is_divided=overview.trained is not None)
        return replace(overview, speedup=max(0.0, self._stepping_alone / self._seconds + pausing), advice=advice)

    def _publish(self, overview: Overview) -> None:
        self._last_loss = overview.loss if self._losses else self._last_loss
        self._overview, self._shown_at, self._losses = overview, self._now(), []
        self._show(overview)

    def finish(
        self, statuses: Sequence[Status], state: RunState, record: Record, said: Sequence[str], advice: str | None
    ) -> list[str]:
        """Return the lines that follow those ``said``. ``advice`` for a better model comes before any for speed."""
        last = self._describe(statuses, state, record)
        last = replace(last, outcome="finished", last_lines=list(said), seconds_left=None, advice=advice or last.advice)
        self._publish(last)
        return [line for line in (self._summarize(last), last.advice) if line]

    def fail(self, said: Sequence[str]) -> None:
        self._show(replace(self._overview, outcome="failed", last_lines=list(said), loss=None, advice=""))

    def _summarize(self, last: Overview) -> str:
        if last.speedup is None:
            return ""
        waiting = fmean([row.waiting for row in last.machines if row.waiting is not None] or [0.0])
        loss = "" if self._last_loss is None else f"; the last loss in backward() was {self._last_loss:.4g}"
        return f"the data was trained {last.describe_speedup()}; the scripts waited {waiting:.0%} of their time{loss}"


def _update(row: MachineRow, status: Status | None, state: RunState) -> MachineRow:
    if status is None:
        return row if row.state == "absent" else replace(row, state="lost")
    running: MachineState = "stalled" if state.of(row.number).is_late else "training"
    row = replace(row, label=status.label, host=status.host, step=status.position)
    row = replace(row, state=_STATES.get(status.state, running))
    if (report := status.report) is None or report.is_first or not (report.step_seconds and report.effort.working):
        return row
    effort, reading = report.effort, report.data.reading
    speed = (reading.trained / effort.steps if reading else 1.0) / report.step_seconds
    return replace(row, speed=speed, waiting=round(effort.waiting / (effort.waiting + effort.working), 3))


def _count_trained(state: RunState) -> int | None:
    return sum(share.trained for share in state.data.shares.values()) if state.data.first else None


def _find_epoch(state: RunState) -> float | None:
    """Return how far the furthest share is."""
    shares = state.data.shares.values()
    return max((one.mark.epoch + one.mark.position / one.size for one in shares if one.mark and one.size), default=None)
