"""When all scripts start again, because one of Stretto's shortcuts may have made them fail.

All shortcuts that were in use are disabled at once. So an error of the script's own comes back in the next start, finds
nothing left to blame, and ends the run.

The run keeps its progress, unless the scripts have failed in their first shared steps. Then it discards those and their
files, since a script may refuse an output folder that exists, or resume from it.

A run without options also discards its steps if it soon finds that sharing them changes the training.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from stretto.hooks.messages.leader import ENDING
from stretto.hooks.shared.reasons import Reason
from stretto.hooks.shared.shortcuts import FLAGS
from stretto.joined.protocol.attendance import find_final, is_active
from stretto.joined.protocol.divisions import division_of, find_first_shortcuts
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant, Status

EXCEPTION: Final = 1
"""The exit code of Python, and of the usual launchers, after an uncaught one."""
_FIRST_SHARED_STEPS: Final = 3
_MOST_DISCARDED_SECONDS: Final = 600.0


def find_blamed(config: RunConfig, state: RunState, statuses: Sequence[Status]) -> frozenset[str]:
    """Return the shortcuts to disable in the whole run. There are none while some script can carry on the training."""
    blamed = frozenset(one for status in statuses for one in status.suspects).difference(config.disabled_shortcuts)
    if have_failed_at_once(state, statuses):  # (also under --restarts 0, with which no script names a suspect)
        return blamed | find_first_shortcuts(config)
    if blamed and (find_final(statuses, state) or any(is_active(status, state) for status in statuses)):
        return frozenset()
    return blamed


def find_discard_limit(config: RunConfig, state: RunState, first: Participant) -> int:
    """Before a round, return the end of the first shared steps of a new default run; 0 for any other run."""
    data = first.report.data
    if state.use.trainer is not None or config.options.divide != "auto" or data.recipe.checkpoint:
        return 0
    if state.has_begun and not (state.discard_limit and state.use.is_undivided):
        return state.discard_limit
    if not find_first_shortcuts(config) or (data.recipe.framework and not division_of(config).shrinks_batches):
        return 0
    return first.global_step + data.read_ahead + bool(data.read_ahead) + _FIRST_SHARED_STEPS


def have_failed_at_once(state: RunState, statuses: Sequence[Status]) -> bool:
    """Return whether all scripts have raised in their first shared steps."""
    scripts = [status for status in statuses if status.machine is not None]
    if not scripts or any(topic.startswith(ENDING) for topic in state.values):
        return False
    have_raised = all(status.state == "failed" and status.exit_code == EXCEPTION for status in scripts)
    return have_raised and all(status.global_step < state.discard_limit for status in scripts)


def is_new(state: RunState, participants: Sequence[Participant]) -> bool:
    """Return the value of this field for the next round."""
    has_checkpoint = any(one.report.has_loaded_state or one.report.data.recipe.checkpoint for one in participants)
    return state.is_new or not (state.has_begun or has_checkpoint)


def find_reason_to_discard(config: RunConfig, state: RunState, statuses: Sequence[Status]) -> Reason | None:
    """Return why one machine should begin the training again. Only the files of a script's first start are known."""
    reason = state.find_harm(config)
    seconds = max(state.global_step, state.all_reduce.step) * state.use.decision.seconds
    if reason is None or not state.is_new or state.use.trainer is not None or seconds > _MOST_DISCARDED_SECONDS:
        return None
    scripts = [status for status in statuses if status.machine is not None]
    are_first = all(is_active(one, state) and not state.of(one.machine).admitted_at for one in scripts)
    return reason if are_first and not any(one.is_stopping or one.state == "finished" for one in scripts) else None


def list_shortcuts(shortcuts: Collection[str]) -> str:
    return " and ".join(one for one in FLAGS if one in shortcuts)


def describe_retry(blamed: Collection[str], *, keeps_progress: bool) -> str:
    progress = "keeps its progress, but" if keeps_progress else "repeats its first steps, and"
    return (
        f"the scripts start again without {list_shortcuts(blamed)}, which may have caused the error above. The run "
        f"{progress} may be slower. If the error comes back, it is the script's own"
    )
