"""Measures the training for the page and for the last lines. Nothing here changes a run."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from msgspec.structs import replace

from stretto.hooks.shared.assignments import assignment_at
from stretto.joined.protocol.attendance import is_active, is_current
from stretto.joined.protocol.divisions import Division, division_of, sync_mode_of
from stretto.joined.protocol.policy.costs import find_efficiency
from stretto.joined.protocol.replicas import ReplicaState
from stretto.joined.protocol.reporting.advice import advise
from stretto.joined.protocol.reporting.choices import advise_sharing, spell_seconds
from stretto.joined.protocol.reporting.history import History
from stretto.joined.protocol.reporting.sync_modes import describe_model, judge_model
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Effort, Report, Status
from stretto.monitoring.overview import Evaluation, MachineRow, MachineState, Overview

_RECENT_SECONDS: Final = 60.0
_RECENT_TRAFFIC_SECONDS: Final = 600.0
_MEASURED_SECONDS: Final = 5.0
"""A shorter training says too little for an estimate or for advice."""
_FIRST_LINE_SECONDS: Final = 60.0
_LINE_SECONDS: Final = 1800.0
"""The lines about the progress come ever more rarely, until they are so far apart."""
_POOR_SPEEDUP: Final = 1.2
_OVERVIEWS: Final = 2000
"""This many come a second apart. Later ones are rarer, as are those of more than ``_MANY_MACHINES``."""
_MANY_MACHINES: Final = 8
# The last loss is the mean of at most so many rounds, in this part of the steps.
_LAST_ROUNDS: Final = 32
_LAST_PART: Final = 0.1
_LARGEST_LOSS: Final = 1e300
_AWAY: Final = ("absent", "lost", "failed", "starting", "catching up")


class _RoundEnd(NamedTuple):
    """The end of a round. ``work``: the units that all machines have trained while this one has watched."""

    time: float
    step: int
    epoch: float | None
    work: int


class _HourlyRate:
    """How much a total would grow in an hour, at the pace of the last ten minutes."""

    def __init__(self) -> None:
        self._totals = deque[tuple[float, int]]()

    def add(self, now: float, total: int) -> None:
        self._totals.append((now, total))
        while len(self._totals) > 2 and self._totals[1][0] < now - _RECENT_TRAFFIC_SECONDS:
            self._totals.popleft()

    def estimate(self) -> float | None:
        if not self._totals:
            return None
        (begun, first) = self._totals[0]
        (now, last) = self._totals[-1]
        return 3600 * (last - first) / (now - begun) if now - begun >= _MEASURED_SECONDS else None


class Progress:
    """The builder of the run's overview.

    ``show`` gets an overview when the state of a machine changes, and else at most once a second. ``say`` gets a line
    about the progress now and then.
    """

    def __init__(
        self, now: Callable[[], float], show: Callable[[Overview], None], say: Callable[[str], None] = lambda _: None
    ) -> None:
        self._say = say
        self._next_line = _FIRST_LINE_SECONDS
        self._now = now
        self._show = show
        self._overview = Overview()
        self._shown_at = -math.inf
        self._rows: dict[int, MachineRow] = {}
        self._efforts: dict[int, Effort] = {}
        self._round_ends = deque[_RoundEnd]()
        self._losses: list[Report] = []
        """The reports with a loss since the last overview."""
        self._evaluation: Evaluation | None = None
        self._rate: float | None = None
        self._gathered_at = 0.0
        self._idle = deque[float](maxlen=2)
        """The seconds without steps in the last rounds. In one of them, the machines wait for one that is lost."""
        self._history = History()
        self._hourly = _HourlyRate()
        self._advice_for_sharing = ""
        self.advice_for_speed = ""
        """At the end, what would have helped if the speedup is poor."""
        self._speeds_alone: dict[int, float] = {}
        """What each machine would train in a second without the hooks."""

    def recall(self) -> History:
        """Return the history, with 0 as the present time."""
        return self._history.shifted(-self._now())

    def adopt(self, recalled: History) -> None:
        """This machine has joined or returned. Show what it has missed."""
        self._history = recalled.shifted(self._now())
        self._efforts = {}
        self._round_ends.clear()
        self._hourly = _HourlyRate()
        for time, overview in recalled.overviews:
            self._rows = {row.number: row for row in overview.machines}
            self._rate = overview.rate
            self._evaluation = overview.evaluation
            self._show(replace(overview, age=-time))

    def on_statuses(self, statuses: Sequence[Status], state: RunState, config: RunConfig) -> None:
        self._gathered_at = self._now()
        traffic = self._history.traffic = self._history.traffic.after(statuses)
        if state.round:  # (the first weights travel only once)
            self._hourly.add(self._gathered_at, traffic.total)
        self._evaluation = _find_evaluation(statuses, state, self._evaluation)
        present = {status.machine: status for status in statuses}
        division = division_of(config)
        for number in range(config.machines):
            row = replace(self._rows.get(number, MachineRow(number=number)), share=division.fraction_of(state, number))
            row = replace(row, sent=traffic.sent.get(number, 0))
            self._rows[number] = _update(row, present.get(number), state, division)
        shown = self._overview
        roles = (state.leader, [row.state for row in self._rows.values()])
        if roles != shown.roles or self._now() >= self._shown_at + shown.pause:
            self._publish(self._describe(statuses, state, config))

    def on_round(self, statuses: Sequence[Status], before: RunState, state: RunState, config: RunConfig) -> None:
        if state.round == before.round:
            return
        reports = {s.machine: s.report for s in statuses if s.machine is not None and s.report}
        current = [one for m, one in reports.items() if is_current(before, m, one) and not before.of(m).warm_up]
        self._add_losses(current if before.round else [*reports.values()], _count_steps(state))
        if state.leader is not None and state.leader in reports:
            self._rate = reports[state.leader].used_rate
        division = division_of(config)
        _, trained, epoch = division.measure_extent(state)
        earlier = division.measure_extent(before).trained or 0
        work = sum(one.steps for one in current) if trained is None else trained - earlier
        if self._history.measured_at is None:
            self._history.is_resumed = before.has_begun
        if state.use.times.whole:
            self._speeds_alone = {}
        for number, report in reports.items():
            advice = advise_sharing(report.data, config, state.use.decision)
            self._advice_for_sharing = "" if state.sharing.turns_since else advice
            if _is_timed(report) and (speed := division.measure_pace(state, report).alone):
                self._speeds_alone[number] = speed
        self._add_times(work * find_efficiency(state.use.noise_scale, _count_batches(before)), reports)
        self._add_round_end(state, epoch, work)
        if (seconds := self._history.seconds) >= self._next_line:
            self._next_line = seconds + min(2 * seconds, _LINE_SECONDS)
            self._say(describe_progress(self._describe(statuses, state, config)))

    def _add_losses(self, reports: Sequence[Report], step: int) -> None:
        self._losses += [one for one in reports if one.loss is not None]
        if (loss := mean_loss(reports)) is not None:
            recent = [one for one in self._history.losses if one[0] >= (1 - _LAST_PART) * step]
            self._history.losses = [*recent, (step, loss)][-_LAST_ROUNDS:]

    def _measure_pauses(self, reports: Mapping[int, Report]) -> tuple[list[float], float]:
        """Return the seconds that each script has spent beyond its usual steps, and those of one machine alone."""
        pauses = []
        alone = []
        for machine, report in reports.items():
            before = self._efforts.get(machine)
            now = report.effort
            if before is not None and not report.is_first:
                usual = report.work.seconds if report.work else report.step_seconds
                pauses.append(now.working - before.working - (now.steps - before.steps) * usual)
                alone.append(pauses[-1] + now.spared - before.spared)
        self._efforts = {machine: report.effort for machine, report in reports.items()}
        return pauses or [0.0], max(0.0, min(alone, default=0.0))  # (what not all scripts spend is a disturbance)

    def _add_times(self, work: float, reports: Mapping[int, Report]) -> None:
        """The time counts from the beginning of the first round, so the steps before that round do not count."""
        now = self._now()
        history = self._history
        rows = self._rows.values()
        has_lost_one = any(row.state in _AWAY and row.number in self._efforts for row in rows)
        pauses, pause_alone = self._measure_pauses(reports)
        seconds = now - (self._gathered_at if history.measured_at is None else history.measured_at)
        history.untimed += 0 if history.measured_at is None else work
        if fastest := max(self._speeds_alone.values(), default=0.0):
            history.alone += history.untimed / fastest + pause_alone
            history.untimed = 0
            history.pausing += fmean(pauses)
        away = sum(row.share for row in rows if row.state in _AWAY)
        stepping = max(report.steps * report.step_seconds for report in reports.values())
        self._idle.append((1 - away) * max(0.0, seconds - stepping - max(pauses)))
        history.away += away * seconds + (sum(self._idle) if has_lost_one else 0.0)
        history.seconds += seconds
        history.measured_at = now

    def _add_round_end(self, state: RunState, epoch: float | None, work: int) -> None:
        if state.round == 1:  # (scripts train on while it is set up, so the next round would seem too quick)
            return
        now = self._now()
        round_ends = self._round_ends
        work += round_ends[-1].work if round_ends else 0
        round_ends.append(_RoundEnd(now, state.global_step, epoch, work))
        while len(round_ends) > 2 and round_ends[1].time < now - _RECENT_SECONDS:
            round_ends.popleft()

    def _describe(self, statuses: Sequence[Status], state: RunState, config: RunConfig) -> Overview:
        rows = list(self._rows.values())
        division = division_of(config)
        extent = division.measure_extent(state)
        last_step = config.options.last_step or state.last_step
        is_synchronous = sync_mode_of(config, state).is_synchronous
        steps = state.sharing.cycle_length if is_synchronous else state.sharing.count_steps(state.cadence.interval)
        interval = "every step" if steps == 1 else f"every {steps} steps"
        if not state.use.exchanges:
            interval = "none"
        overview = Overview(
            shares_steps=not division.has_shards,
            machines=rows,
            spares=sum(status.machine is None for status in statuses),
            leader=state.leader,
            is_imitated=not any(status.host for status in statuses),
            is_resumed=self._history.is_resumed,
            follows_saved_state=state.has_begun and not self._history.overviews,
            round=state.round,
            step=state.global_step if last_step or division.fast_forwards else _count_steps(state),
            last_step=last_step,
            epoch=extent.epoch,
            unit=extent.unit,
            trained=extent.trained,
            loss=mean_loss(self._losses),
            has_nonfinite_loss=not all(_is_finite(one.loss) for one in self._losses),
            evaluation=self._evaluation,
            fidelity=judge_model(state, config) if state.round else None,
            fidelity_reason=describe_model(state, config) if state.round else "",
            rate=self._rate,
            sent=self._history.traffic.total,
            sent_per_hour=self._hourly.estimate(),
            strategy=interval if config.is_default else config.strategy,
            pause=max(1.0, self._history.seconds / _OVERVIEWS) * max(1.0, len(rows) / _MANY_MACHINES),
        )
        overview = self._with_pace(overview)
        if config.machines == 1:
            return overview
        overview = self._with_estimates(overview, state, division)
        return overview if state.use.trainer is None else replace(overview, advice=self._advice_for_sharing)

    def _with_pace(self, overview: Overview) -> Overview:
        if not self._round_ends or (first := self._round_ends[0]).time == (last := self._round_ends[-1]).time:
            return overview
        seconds = last.time - first.time
        left = 0.0
        done = 0.0
        if overview.last_step is not None:
            left = overview.last_step - last.step
            done = last.step - first.step
        elif first.epoch is not None and last.epoch is not None:
            left = math.ceil(last.epoch) - last.epoch
            done = last.epoch - first.epoch
            overview = replace(overview, epoch_seconds=seconds / done if done > 0 else None)
        seconds_left = left * seconds / done if left > 0 and done > 0 else None
        return replace(overview, speed=(last.work - first.work) / seconds, seconds_left=seconds_left)

    def _with_estimates(self, overview: Overview, state: RunState, division: Division) -> Overview:
        history = self._history
        if history.seconds < _MEASURED_SECONDS:
            return overview
        away = history.away / history.seconds
        pausing = history.pausing / history.seconds
        advice = advise(
            overview.machines,
            away=away,
            pausing=pausing,
            is_divided=overview.trained is not None,
            reassigns_work=division.reassigns_work,
            takes_turns=state.sharing.has_turns,
        )
        return replace(overview, speedup=history.alone / history.seconds if history.alone > 0 else None, advice=advice)

    def _publish(self, overview: Overview) -> None:
        self._history.add(self._now(), overview)
        self._overview = overview
        self._shown_at = self._now()
        self._losses = []
        self._show(overview)

    def finish(
        self, statuses: Sequence[Status], state: RunState, config: RunConfig, said: Sequence[str], advice: str | None
    ) -> str:
        """Show the last overview, and return the words for the speedup, if that is known.

        ``advice`` is for a better model. It replaces the advice for speed.
        """
        last = self._describe(statuses, state, config)
        # Alone, a copy of --local would have all the cores. Its speedup matters only where the run chooses by it.
        is_known = last.speedup is not None and (config.may_train_alone or not last.is_imitated)
        if config.may_train_alone and last.speedup is not None and last.speedup < _POOR_SPEEDUP:
            self.advice_for_speed = last.advice or ("" if division_of(config).has_shards else self._advice_for_sharing)
        speedup = last.describe_speedup() if is_known else ""
        lines = [said[0] + (speedup and f"; the run was {speedup}"), *said[1:]]
        reported = [line for line in (*lines, self._summarize(last)) if line]
        last = replace(last, outcome="finished", last_lines=reported, seconds_left=None, advice=advice or last.advice)
        self._publish(last)
        return speedup

    def fail(self, said: Sequence[str]) -> None:
        self._show(replace(self._overview, outcome="failed", last_lines=list(said), loss=None, advice=""))

    def _summarize(self, last: Overview) -> str:
        if last.speedup is None:
            return ""
        waiting = fmean([row.waiting for row in last.machines if row.waiting is not None] or [0.0])
        text = f"the scripts waited {waiting:.0%} of their time"
        if not (losses := self._history.losses):
            return text
        mean = sum(loss for _, loss in losses) / len(losses)
        return f"{text}; from step {losses[0][0]:,} on, the training loss was about {mean:.3g}"


def describe_progress(now: Overview) -> str:
    """A plain loop does not tell how many epochs it makes, so only the time of one is known.

    >>> describe_progress(Overview(step=1200, last_step=9000, seconds_left=780))
    'step 1,200 of 9,000; about 13 min left'
    """
    line = f"step {now.step:,}"
    if now.last_step:
        line += f" of {now.last_step:,}"
        return f"{line}; about {spell_seconds(now.seconds_left)} left" if now.seconds_left else line
    if now.epoch is not None:
        line += f", in epoch {math.floor(now.epoch) + 1:,}"
    return f"{line}; each epoch takes about {spell_seconds(now.epoch_seconds)}" if now.epoch_seconds else line


def _count_batches(state: RunState) -> int:
    """Return how many an update has combined in the steps after this round."""
    assignments = state.sharing.assignments
    return assignment_at(assignments, state.global_step + 1).cycle_length if assignments else 1


def _count_steps(state: RunState) -> int:
    """Count the run's steps. That of the furthest script stands still after all have restarted without a checkpoint."""
    return state.steps if state.steps > state.global_step + state.cadence.interval else state.global_step


def _update(row: MachineRow, status: Status | None, state: RunState, division: Division) -> MachineRow:
    if status is None:
        return row if row.state == "absent" else replace(row, state="lost")
    running: MachineState = "stalled" if state.of(row.number).is_stalled else "training"
    if running == "training" and state.sharing.assignments and not is_active(status, state):
        running = "spare" if state.of(row.number).state is ReplicaState.SPARE else "catching up"
    row = replace(row, label=status.label, host=status.host, step=status.global_step)
    row = replace(row, state=running if status.state in ("stepping", "waiting") else status.state)
    if (report := status.report) is None or not _is_timed(report):
        return row
    effort = report.effort
    speed = division.measure_pace(state, report).joined
    return replace(row, speed=speed, waiting=round(effort.waiting / (effort.waiting + effort.working), 3))


def _is_timed(report: Report) -> bool:
    return not report.is_first and bool(report.step_seconds and report.effort.working)


def _is_finite(loss: float | None) -> bool:
    return loss is not None and abs(loss) < _LARGEST_LOSS


def mean_loss(reports: Sequence[Report]) -> float | None:
    """Each report counts by the work that it covers. Those without a finite loss are left out."""
    finite = [one for one in reports if _is_finite(one.loss)]
    weight = sum(one.loss_weight for one in finite)
    return sum((one.loss or 0.0) * one.loss_weight for one in finite) / weight if weight else None


def _find_evaluation(statuses: Sequence[Status], state: RunState, known: Evaluation | None) -> Evaluation | None:
    """Return the latest evaluation of a leader. A new leader may have missed the ``known`` one."""
    found = next((status.evaluation for status in statuses if status.machine == state.leader), None)
    if found is None:
        return known
    step = state.of(state.leader).in_run(found[0])
    is_new = known is None or step > known.step
    return Evaluation(step, found[1] if _is_finite(found[1]) else None) if is_new else known
