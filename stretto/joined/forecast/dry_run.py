"""Takes the place of the machine process for a few steps of a command, and then kills the command.

The script stands still at a sync point at the end of an epoch, and before it saves. The dry run ends there at the
latest, so that the script's next lines replace no model of the user.
"""

from __future__ import annotations

import math
import os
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
from stretto.hooks.messages.leader import Answer, Briefing
from stretto.hooks.messages.rounds import Resume
from stretto.joined.forecast.gradient_timer import GradientTimer
from stretto.joined.forecast.profile import DRY_RUN_MACHINES, ScriptProfile
from stretto.joined.launch import Launch
from stretto.joined.machine.earlier_files import remove_unused_folders, set_aside
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.divisions import settle_division
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Participant, Report

_WARM_UP_STEPS: Final = 4
"""These also encode their gradients. Later ones do not pause for that, since a loader would get ahead meanwhile."""
_INTERVALS: Final = 6
_INTERVAL_SECONDS: Final = 1.0
_MAX_INTERVAL: Final = 32
_FEWEST_INTERVALS: Final = 3
_LONG_SECONDS: Final = 60.0
_UNUSUAL: Final = 3
"""One interval whose steps take this many times as long as usual has compiled. Several have waited for a loader."""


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
            return replace(run.time_steps(first), reason=chosen.reason)
    profile = _profile_again(starts, structs.replace(config, division=chosen.division), script)
    return replace(profile, reason=chosen.reason, whole=first.data if profile.timed_division.has_shards else None)


def _profile_again(starts: _Starts, config: RunConfig, discarded: RunningScript | None) -> ScriptProfile:
    """If the script refuses the files that the ``discarded`` start has created, it gets one more try without them."""
    with starts.start(config) as (script, run):
        if (first := run.wait_for_report()) is not None:
            settle_division(config, [Participant(0, script.global_step, first)])  # (raises what a run would refuse)
            return run.time_steps(first)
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
            yield script, _DryRun(script, memory)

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
    def __init__(self, script: RunningScript, memory: SharedMemory) -> None:
        self._script = script
        self._gradients = GradientTimer(script, memory)
        self._reports: list[Report] = []

    def wait_for_report(self) -> Report | None:
        """Return None if the command ends first."""
        script = self._script
        while script.report is None and script.exit_code is None:
            script.wait(1.0)
            if (offer := script.gradients) is not None:
                self._gradients.answer(offer, encodes=not self._warm_reports)
            elif (question := script.question) is not None:
                script.answer(Answer(actions=question.actions))
        return script.report

    def time_steps(self, first: Report) -> ScriptProfile:
        script = self._script
        is_resumed = first.has_loaded_state or first.data.recipe.checkpoint
        first_step = script.global_step - first.steps if is_resumed else 0
        report: Report | None = first
        while report is not None:
            self._reports.append(report)
            if report.needs_full_sync or self._has_enough:
                break
            script.resume(Resume(self._choose_interval(), script.global_step, all_reduces=True))
            report = self.wait_for_report()
        if script.exit_code:
            raise _ended_early(script.exit_code)
        warm = _find_intervals(self._warm_reports)
        if len(warm) > _FEWEST_INTERVALS:
            del warm[0]  # It has used up what the loader had read ahead.
        usual = _drop_unusual(
            warm or _find_intervals(self._reports) or [_Interval(first.steps - 1, first.effort.working)]
        )
        steps = sum(one.steps for one in usual)
        seconds = sum(one.seconds for one in usual) / max(1, steps)
        last = self._reports[-1]
        return ScriptProfile(
            options=script.config.options,
            first=first,
            last=last,
            slots=tuple(script.slots),
            first_step=first_step,
            step_seconds=max(seconds / 2, seconds - last.overhead.step),
            is_warm=sum(one.steps for one in warm) >= _FEWEST_INTERVALS,
            gradients=self._gradients.describe(),
        )

    @property
    def _warm_reports(self) -> list[Report]:
        """The first of them ends the warm-up."""
        return [report for report in self._reports if report.effort.steps >= _WARM_UP_STEPS]

    @property
    def _has_enough(self) -> bool:
        intervals = _find_intervals(self._warm_reports)
        is_long = sum(one.seconds for one in intervals) > _LONG_SECONDS
        return len(intervals) >= (_FEWEST_INTERVALS if is_long else _INTERVALS)

    def _choose_interval(self) -> int:
        if not self._warm_reports:
            return 1
        return min(_MAX_INTERVAL, math.ceil(_INTERVAL_SECONDS / max(1e-6, self._reports[-1].step_seconds)))


def _find_intervals(reports: list[Report]) -> list[_Interval]:
    pairs = ((before, now) for before, now in pairwise(reports) if now.steps and not now.is_first)
    return [_Interval(now.steps, now.effort.working - before.effort.working) for before, now in pairs]


def _drop_unusual(intervals: list[_Interval]) -> list[_Interval]:
    intervals = [one for one in intervals if one.steps > 0]
    usual = median_low([one.seconds / one.steps for one in intervals] or [0.0])
    kept = [one for one in intervals if one.seconds <= _UNUSUAL * usual * one.steps]
    return kept if len(kept) == len(intervals) - 1 else intervals
