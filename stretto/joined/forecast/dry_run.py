"""Takes the place of the machine process for a few steps of a command, and then kills the command.

The script stands still at a sync point at the end of an epoch, and before it saves. The dry run ends there at the
latest, so that the script's next lines replace no model of the user. It passes the end of an epoch only once, to time
the pause there, and only if another epoch is known to follow.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median_low
from typing import Final, NamedTuple

from msgspec import structs

from stretto.core.logging import logger
from stretto.errors import ScriptFailed, StrettoError, UsageError
from stretto.hooks.files.undo_log import ARCHIVE, walk_files
from stretto.hooks.messages.gradients import Gradients, Proceed
from stretto.hooks.messages.leader import EVALUATING, SAVING, Answer, Briefing
from stretto.hooks.messages.offers import find_denominator
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.shared.assignments import Assignment
from stretto.joined.forecast.profile import DRY_RUN_MACHINES, GradientProfile, Pause, ScriptProfile, SliceProfile
from stretto.joined.launch import Launch
from stretto.joined.machine.earlier_files import remove_unused_folders, set_aside
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.divisions import settle_division
from stretto.joined.protocol.policy.candidates import count_steps_in_epoch
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Participant, Report
from stretto.joined.protocol.sync.link_monitor import count_bytes

_WARM_UP_STEPS: Final = 4
_INTERVALS: Final = 6
_INTERVAL_SECONDS: Final = 1.0
_MAX_INTERVAL: Final = 32
_FEWEST_INTERVALS: Final = 3
_LONG_SECONDS: Final = 60.0
_UNUSUAL: Final = 3
"""One interval whose steps take this many times as long as usual has compiled. Several have waited for a loader."""
_PARTS_OF_EPOCH: Final = 24
"""An epoch has room for so many intervals, so that slices are timed before it ends."""
_MOST_SHARING_SECONDS: Final = 0.05
"""A larger difference between a step alone and a shared one is due to uneven batches."""
_SLICES: Final = (2, 8)
"""The numbers of machines whose slices are timed."""
_SLICE_WARM_UP_STEPS: Final = 2
"""The first slice may compile, and the batch after it may be whole."""
_SLICE_INTERVAL_SECONDS: Final = 0.5
_POLL_SECONDS: Final = 0.01
"""The connection for a first question is noticed so late, which adds to a pause."""
_PATIENCE_SECONDS: Final = 30.0
"""The most that is spent on the batches that a loader has read ahead, on the rest of an epoch, and on its pause."""


class _Interval(NamedTuple):
    steps: int
    seconds: float


def profile_command(launch: Launch) -> ScriptProfile:
    """Time the first steps of the command. It starts as often as it would in a run.

    Raises:
        StrettoError: it has failed or has not trained, or a run would refuse it.
    """
    with closing(_Starts(launch)) as starts:
        return _profile(
            starts, RunConfig(options=launch.options, machines=DRY_RUN_MACHINES, division="", fills_shares=True)
        )


def _profile(starts: _Starts, config: RunConfig) -> ScriptProfile:
    with starts.start(config) as (script, run):
        if (first := run.wait_for_report()) is None:
            raise _ended_early(script.exit_code)
        chosen = settle_division(config, [Participant(0, script.global_step, first)])
        if chosen.division == first.data.division:
            return replace(run.measure(first), reason=chosen.reason)
    profile = _profile_again(starts, structs.replace(config, division=chosen.division), script)
    return replace(profile, reason=chosen.reason, whole=first.data if profile.timed_division.has_shards else None)


def _profile_again(starts: _Starts, config: RunConfig, discarded: RunningScript | None) -> ScriptProfile:
    """If the script refuses the files that the ``discarded`` start has created, it gets one more try without them."""
    with starts.start(config) as (script, run):
        if (first := run.wait_for_report()) is not None:
            settle_division(config, [Participant(0, script.global_step, first)])  # (raises what a run would refuse)
            return run.measure(first)
        if discarded is None or not any(map(os.path.lexists, discarded.files_of_set_up)):
            raise _ended_early(script.exit_code)
    archive = Path(script.undo_log.config.root, ARCHIVE)
    logger.warning(f"the script starts once more; the files that its first start has created move to {archive}")
    created = {path for top in discarded.files_of_set_up for path in walk_files(top)}
    set_aside(script.undo_log, created - discarded.replaced_files)
    remove_unused_folders(discarded.files_of_set_up)
    return _profile_again(starts, config, None)


class _Starts:
    """The starts of the command. Their new files stay, since they may be downloads."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._created: set[Path] = set()

    @contextmanager
    def start(self, config: RunConfig) -> Iterator[tuple[RunningScript, _DryRun]]:
        with ExitStack() as cleanup:
            memory = SharedMemory()
            cleanup.callback(os.close, memory.file)
            script = RunningScript(self._launch, config, 0, memory, Briefing(leads=False), is_dry_run=True)
            cleanup.callback(self._end, script)
            yield script, _DryRun(script)

    def _end(self, script: RunningScript) -> None:
        script.close()
        remove_unused_folders(script.files_of_set_up)
        created = set(script.files_of_set_up) - script.replaced_files
        self._created |= {path for path in created if path.is_relative_to(script.folder)}

    def close(self) -> None:
        if left := sorted(filter(Path.exists, self._created)):
            names = repr(os.path.relpath(left[0])) + (f" and {len(left) - 1:,} more" if left[1:] else "")
            logger.warning(f"the script has left {names}. Move that away if it would resume from it, or refuse it")


def _ended_early(exit_code: int | None) -> StrettoError:
    if exit_code:
        return ScriptFailed(
            f"the command has ended with exit code {exit_code}, so there is no forecast; see its output"
        )
    return UsageError(
        "the command has ended before its second optimizer step, so there is no forecast. It needs a "
        "torch.optim.Optimizer, in a Python that gets the command's PYTHONPATH"
    )


class _DryRun:
    def __init__(self, script: RunningScript) -> None:
        self._script = script
        self._offers: dict[int, Gradients] = {}
        """The last one of each step."""
        self._reports: list[Report] = []
        self._assignments: tuple[Assignment, ...] = (Assignment(0, (1.0,)),)
        self._has_divided_evaluation = False

    def wait_for_report(self, seconds: float = math.inf) -> Report | None:
        """Return None if the command ends or saves first, or takes longer."""
        script = self._script
        deadline = time.monotonic() + seconds
        while script.report is None and script.exit_code is None and time.monotonic() < deadline:
            script.wait(_POLL_SECONDS)
            if (offer := script.gradients) is not None:
                self._answer(offer)
            elif (question := script.question) is not None:
                if question.topic.startswith(SAVING):
                    return None
                self._has_divided_evaluation |= bool(question.parts) and question.topic.startswith(EVALUATING)
                script.answer(Answer(actions=question.actions))
        return script.report

    def _answer(self, offer: Gradients) -> None:
        """The script keeps its own gradients, as after an all-reduce of one machine."""
        self._offers[offer.global_step] = offer
        self._script.proceed(Proceed(loss=offer.loss / find_denominator({0: offer})))

    def _describe_gradients(self) -> GradientProfile | None:
        if not (offers := list(self._offers.values())):
            return None
        all_reduces = median_low(offer.ordinal + 1 for offer in offers)
        return GradientProfile(count_bytes(offers[-1]), all_reduces, offers[-1].orthogonalizes)

    def measure(self, first: Report) -> ScriptProfile:
        profile = self._time_alone(self._time_whole_steps(first))
        slices = self._time_slices(profile)
        return replace(profile, slices=slices, pause=self._time_pause(profile))

    @property
    def _may_go_on(self) -> bool:
        return self._script.report is not None and not self._script.report.needs_full_sync

    def _make_steps(self, steps: int, seconds: float = math.inf, *, is_alone: bool = False) -> None:
        script = self._script
        orders = Resume(steps, script.global_step, assignments=self._assignments, all_reduces=True, is_alone=is_alone)
        script.resume(orders)
        if (report := self.wait_for_report(seconds)) is not None:
            self._reports.append(report)

    def _time_intervals(self, seconds: float, *, is_alone: bool = False) -> float:
        """Return the time of a step in the median interval, since one may test the loss; 0 if there is none."""
        begun = len(self._reports) - 1
        while self._may_go_on and len(self._reports) <= begun + _FEWEST_INTERVALS:
            self._make_steps(self._choose_interval(seconds), is_alone=is_alone)
        intervals = _find_intervals(self._reports[begun:])
        if self._reports[-1].data.read_ahead:  # (workers deliver in bursts)
            return self._average(intervals)
        return median_low([self._average([one]) for one in intervals] or [0.0])

    # Slices

    def _time_slices(self, profile: ScriptProfile) -> SliceProfile:
        data = profile.last.data
        if not profile.timed_division.shrinks_batches or data.read_ahead * profile.step_seconds > _PATIENCE_SECONDS:
            return SliceProfile()
        timed: dict[float, float] = {}
        for machines in sorted({min(count, data.recipe.slices) for count in _SLICES} - {1}):
            if self._may_go_on and (seconds := self._time_slice(machines)):
                timed[1 / machines] = seconds
            if self._script.exit_code:
                return SliceProfile(timed, failed=1 / machines)
        return SliceProfile(timed)

    def _time_slice(self, machines: int) -> float:
        """Return the seconds of a step on one of so many machines; 0 if the dry run ends first."""
        lead = self._reports[-1].data.read_ahead
        self._assignments += (Assignment(self._script.global_step + lead + 1, (1 / machines,) * machines),)
        self._make_steps(lead + _SLICE_WARM_UP_STEPS)
        return self._time_intervals(_SLICE_INTERVAL_SECONDS)

    # The end of the epoch

    def _time_pause(self, profile: ScriptProfile) -> Pause | None:
        """A pause counts until the script saves, or the patience ends."""
        has_next_epoch = profile.steps_left >= 2 * profile.steps_per_epoch > 0
        if not (profile.step_seconds and has_next_epoch and self._finish_epoch()):
            return None
        step = self._average(_find_intervals(self._reports[-2:]))
        begun = time.monotonic()
        self._make_steps(1, _PATIENCE_SECONDS)
        seconds = time.monotonic() - begun
        if self._script.exit_code is not None:
            return None
        if self._script.report is None and seconds < step:
            return None  # It saves at once, and may evaluate afterward.
        steps = 0 if self._script.report is None else self._script.report.steps
        return Pause(max(0.0, seconds - steps * step), self._has_divided_evaluation)

    def _finish_epoch(self) -> bool:
        """Go to its end if that is near, and return whether the script waits there."""
        latest = self._reports[-1]
        steps = count_steps_in_epoch(latest.data)
        if self._may_go_on and 0 < steps * latest.step_seconds <= _PATIENCE_SECONDS:
            self._make_steps(steps + 1, _PATIENCE_SECONDS)  # (the count is rounded)
        if (report := self._script.report) is None or (reading := report.data.reading) is None:
            return False
        has_ended = reading.size > 0 and not count_steps_in_epoch(report.data)
        return has_ended and report.needs_full_sync and not report.is_unannounced

    # Whole steps

    def _time_whole_steps(self, first: Report) -> ScriptProfile:
        script = self._script
        is_resumed = first.has_loaded_state or first.data.recipe.checkpoint
        first_step = script.global_step - first.steps if is_resumed else 0
        self._reports.append(first)
        while self._may_go_on and not self._has_enough:
            self._make_steps(self._choose_interval(_INTERVAL_SECONDS))
        if script.exit_code:
            raise _ended_early(script.exit_code)
        warm = _find_intervals(self._warm_reports)
        if len(warm) > _FEWEST_INTERVALS:
            del warm[0]  # It has used up what the loader had read ahead.
        timed = warm or _find_intervals(self._reports) or [_Interval(first.steps - 1, first.effort.working)]
        return ScriptProfile(
            options=script.config.options,
            first=first,
            last=self._reports[-1],
            slots=tuple(script.slots),
            first_step=first_step,
            step_seconds=self._average(timed),
            is_warm=sum(one.steps for one in warm) >= _FEWEST_INTERVALS,
            gradients=self._describe_gradients(),
        )

    def _time_alone(self, profile: ScriptProfile) -> ScriptProfile:
        """A machine that trains alone offers no gradients. In a long step, noise would hide what that saves."""
        if profile.gradients is None or profile.step_seconds > _INTERVAL_SECONDS:
            return profile
        alone = self._time_intervals(_INTERVAL_SECONDS, is_alone=True)
        if self._script.exit_code:
            raise _ended_early(self._script.exit_code)
        sharing = min(profile.step_seconds - alone, _MOST_SHARING_SECONDS) if 0 < alone < profile.step_seconds else 0.0
        return replace(profile, step_seconds=profile.step_seconds - sharing, sharing_seconds=sharing)

    @property
    def _warm_reports(self) -> list[Report]:
        """The first of them ends the warm-up."""
        return [report for report in self._reports if report.effort.steps >= _WARM_UP_STEPS]

    @property
    def _has_enough(self) -> bool:
        intervals = _find_intervals(self._warm_reports)
        is_long = sum(one.seconds for one in intervals) > _LONG_SECONDS
        return len(intervals) >= (_FEWEST_INTERVALS if is_long else _INTERVALS)

    def _choose_interval(self, seconds: float) -> int:
        if not self._warm_reports:
            return 1
        latest = self._reports[-1]
        longest = math.ceil(latest.data.steps_per_epoch / _PARTS_OF_EPOCH) or _MAX_INTERVAL
        return min(_MAX_INTERVAL, longest, math.ceil(seconds / max(1e-6, latest.step_seconds)))

    def _average(self, intervals: list[_Interval]) -> float:
        """Return the seconds of a usual step, without Stretto."""
        usual = _drop_unusual(intervals)
        seconds = sum(one.seconds for one in usual) / max(1, sum(one.steps for one in usual))
        return max(seconds / 2, seconds - self._reports[-1].overhead.step)


def _find_intervals(reports: list[Report]) -> list[_Interval]:
    pairs = ((before, now) for before, now in pairwise(reports) if now.steps and not now.is_first)
    return [_Interval(now.steps, now.effort.working - before.effort.working) for before, now in pairs]


def _drop_unusual(intervals: list[_Interval]) -> list[_Interval]:
    intervals = [one for one in intervals if one.steps > 0]
    usual = median_low([one.seconds / one.steps for one in intervals] or [0.0])
    kept = [one for one in intervals if one.seconds <= _UNUSUAL * usual * one.steps]
    return kept if len(kept) == len(intervals) - 1 else intervals
