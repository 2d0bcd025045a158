"""When a default run that has begun with shared steps starts again with divided epochs: if its scripts fail."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.messages.leader import ENDING
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.hooks.shared.recipes import EPOCHS, SLICES, TURNS
from stretto.joined.protocol.retries import EXCEPTION, find_blamed
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Trial
from stretto.joined.protocol.status import Participant, Status

_FIRST_SHARED_STEPS: Final = 3


def begin_trial(config: RunConfig, state: RunState, participants: Sequence[Participant]) -> Trial | None:
    """Before the first round, return what a later change needs to know; None if the division is final."""
    first = participants[0]
    data = first.report.data
    if (
        config.options.divide != "auto"
        or config.division in (EPOCHS, TURNS)
        or state.has_begun
        or data.recipe.checkpoint
    ):
        return None
    if state.use.trainer is not None:
        return None
    changes_loop = config.division == SLICES or not data.recipe.framework
    return Trial(
        machines=config.machines,
        last_doubtful_step=_find_last_doubtful_step(first) if changes_loop else 0,
    )


def continue_trial(trial: Trial, state: RunState, participants: Sequence[Participant]) -> Trial | None:
    """Before a later round, move the doubtful steps behind those that were whole. A trainer's work is never dropped."""
    if state.use.trainer is not None:
        return None
    if not (state.use.is_undivided and trial.last_doubtful_step and participants):
        return trial
    return replace(trial, last_doubtful_step=_find_last_doubtful_step(participants[0]))


def _find_last_doubtful_step(first: Participant) -> int:
    lead = first.report.data.read_ahead
    return first.global_step + lead + bool(lead) + _FIRST_SHARED_STEPS


def with_divided_epochs(config: RunConfig, trial: Trial) -> RunConfig:
    return replace(config, division=EPOCHS, machines=trial.machines)


def find_reason_for_epochs(config: RunConfig, state: RunState, statuses: Sequence[Status]) -> Reason | None:
    """Return why all scripts must now start again with divided epochs, if they must."""
    if (trial := state.trial) is None or any(topic.startswith(ENDING) for topic in state.values):
        return None
    scripts = [status for status in statuses if status.machine is not None]
    if scripts and all(_has_failed_at_once(status, trial) for status in scripts):
        # Without placeholders, the machines still share their steps. Without slices, they would share nothing.
        may_retry = config.division != SLICES and find_blamed(config, state, statuses)
        return None if may_retry else because(Cause.FAILED_SHARING)
    return None


def _has_failed_at_once(status: Status, trial: Trial) -> bool:
    has_raised = status.state == "failed" and status.exit_code == EXCEPTION
    return has_raised and status.global_step < trial.last_doubtful_step
