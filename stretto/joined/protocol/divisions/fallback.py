"""When a default run that has begun with shared steps starts again with divided epochs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.messages.leader import ENDING
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.hooks.shared.recipes import EPOCHS, SLICES
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.attendance import is_active
from stretto.joined.protocol.retries import EXCEPTION, find_blamed
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Trial
from stretto.joined.protocol.status import Participant, Status, find_participants
from stretto.joined.protocol.sync import cadence, choosing

_FIRST_SHARED_STEPS: Final = 3
_MAX_LOST_SECONDS: Final = 600.0
"""A training that has run for longer does not start again."""


def begin_trial(config: RunConfig, state: RunState, participants: Sequence[Participant]) -> Trial | None:
    """Before the first round, return what a later change needs to know; None if the division is final."""
    first = participants[0]
    data = first.report.data
    if config.options.divide != "auto" or config.division == EPOCHS or state.has_begun or data.recipe.checkpoint:
        return None
    if config.machines == 1:
        return None
    changes_loop = config.division == SLICES or not data.recipe.framework
    # A framework may have divided these steps already. Workers that have loaded ahead hide the time of their data.
    is_divided = data.recipe.framework and (data.recipe.is_known or data.recipe.micro_batches > 1)
    is_typical = not (is_divided or data.read_ahead)
    return Trial(
        machines=config.machines,
        whole_seconds=max(one.report.step_seconds for one in participants) if is_typical else 0.0,
        last_doubtful_step=first.global_step + data.read_ahead + _FIRST_SHARED_STEPS if changes_loop else 0,
    )


def continue_trial(trial: Trial, participants: Sequence[Participant]) -> Trial:
    """Before a later round, remember the quickest steps, so that a busy moment on the machines decides nothing."""
    seconds = max((one.report.work.seconds for one in participants if one.report.work), default=0.0)
    return replace(trial, quickest_seconds=seconds) if 0 < seconds < (trial.quickest_seconds or math.inf) else trial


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
    if len(scripts) < config.machines:
        return None  # A shard would stay untrained.
    active = [status for status in scripts if is_active(status, state)]
    if active and all(status.report for status in active) and all(s.state in ("stepping", "waiting") for s in scripts):
        return _compare_speeds(config, state, trial, active)
    return None


def _has_failed_at_once(status: Status, trial: Trial) -> bool:
    has_raised = status.state == "failed" and status.exit_code == EXCEPTION
    return has_raised and status.global_step < trial.last_doubtful_step


def _compare_speeds(config: RunConfig, state: RunState, trial: Trial, active: Sequence[Status]) -> Reason | None:
    participants = find_participants(active, state)
    if len(config.stages) > 1 or config.options.last_step:
        return None
    if not all(_may_start_again(one, config.machines) for one in participants):
        return None
    own = state.all_reduce
    step = participants[0].global_step
    steps_left = trade_offs.expect_steps_left(step, state.last_step)
    # Local steps are the other choice then, so no time is too short to be worth another model.
    is_link_too_slow = own.obstacle is not None and own.obstacle.cause is Cause.SLOW_LINK
    is_measured = len(own.timings) >= choosing.FEW_TIMINGS and all(one.report.work for one in participants)
    if steps_left < step or not (is_link_too_slow or is_measured):
        return None

    if is_link_too_slow:
        all_reduce = own.seconds[choosing.LEAST_BITS]
    else:
        all_reduce = choosing.estimate_best(own.timings, own.bits, own.sizes, state.delay).seconds(choosing.LEAST_BITS)
    computing = max(one.report.work.seconds if one.report.work else one.report.step_seconds for one in participants)
    computing = min(computing, trial.quickest_seconds or math.inf)
    shared = computing + all_reduce * own.turns

    # Both are upper limits: the first steps were cold, and a part of a step takes at least its share of the time.
    whole = min(trial.whole_seconds or math.inf, computing * len(participants))
    costs = cadence.Costs(max(whole, computing), all_reduce, cadence.delays_of_round(state.delay))
    divided = costs.of_step(cadence.choose(costs, steps=steps_left)) / trial.machines
    if trade_offs.prefers_epochs(shared, divided, math.inf if is_link_too_slow else steps_left, step):
        return because(Cause.FASTER_EPOCHS, shared / divided)
    return None


def _may_start_again(one: Participant, machines: int) -> bool:
    """A script that has resumed counts on the whole epochs of its checkpoint."""
    report = one.report
    is_early = report.effort.working + report.effort.waiting < _MAX_LOST_SECONDS
    return is_early and not report.has_loaded_state and trade_offs.may_divide_epochs(report.data, machines)
