"""Whether a run can share its steps, and what they would take, by what it has measured."""

from __future__ import annotations

from collections.abc import Sequence

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.recipes import SLICES, TURNS
from stretto.hooks.shared.shortcuts import SLICING
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.divisions import step_times
from stretto.joined.protocol.divisions.balancing import find_workloads
from stretto.joined.protocol.layout import count_weights
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant
from stretto.joined.protocol.sync import choosing
from stretto.joined.protocol.sync.choosing import LEAST_BITS
from stretto.joined.protocol.sync.step_costs import StepCosts


def can_share_steps(config: RunConfig, data: DataState) -> bool:
    has_slices = data.division == SLICES and SLICING not in config.disabled_shortcuts
    has_slices &= not (data.recipe.loss_obstacle and config.may_train_alone)  # A later test has failed.
    return data.division != TURNS and (data.recipe.micro_batches > 1 or has_slices)


def protects_batch_norm(state: RunState, data: DataState) -> bool:
    """Return whether a trial of slices would be the first change to the script's statistics, and can be predicted."""
    return state.use.is_undivided and data.division == SLICES and state.use.times.slice_saving is not None


def estimate_costs(config: RunConfig, state: RunState, active: Sequence[Participant], machines: int) -> StepCosts:
    """Return those of a step that so many machines share. What has not been measured is taken at its best."""
    step = active[0].global_step
    data = active[0].report.data
    own = state.all_reduce
    times = state.use.times
    alone = step_times.time_alone(state, times, active)
    fraction = find_workloads(data.recipe, data.division, machines)[1]
    if alone and len(times.whole) == machines:  # (a slow machine adds little)
        fraction = max(fraction, 1 / sum(alone / whole for whole in times.whole.values()))
    measured = times.computing
    if machines > times.workers > 0:  # At best, it shrinks with the busiest machine's part.
        measured *= fraction / find_workloads(data.recipe, data.division, times.workers)[1]
    if alone and protects_batch_norm(state, data):  # A slice below half a batch is taken to save no more.
        measured = 1 - (times.slice_saving or 0.0) * data.recipe.micro_batches / alone
    seconds = own.seconds or dict.fromkeys((EXACT, LEAST_BITS), 0.0)
    if own.timings:
        quickest = choosing.estimate_best(own.timings, own.bits, own.sizes, state.delay)
        seconds = {bits: quickest.seconds(bits) for bits in own.sizes}
    return StepCosts(
        alone=alone,
        computing=alone * max(fraction, measured),
        all_reduce=seconds,
        all_reduces=own.all_reduces,
        weights=count_weights(slot for stage in config.stages for slot in stage),
        delay=state.delay,
        steps_made=step,
        steps_left=trade_offs.expect_steps_left(step, state.last_step, times.epoch_end),
        keeps_all_reduce=config.keeps_training or trade_offs.may_divide_epochs(data, machines),
    )
