"""Counts the parts of shared steps that the shared weights lack."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from stretto.hooks.shared.assignments import assignment_at
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Participant, Status

_NO_EPOCH: Final = -1


class StepTally(NamedTuple):
    """The steps of the run, and how many steps' worth of their samples the final model lacks."""

    steps: int
    missed: float

    @property
    def missed_fraction(self) -> float:
        return self.missed / max(1, self.steps)


def settle(state: RunState, plan: Plan, survivors: Collection[int | None]) -> Sharing:
    """Return the count after a round. The all-reduces count their own gaps."""
    sharing = state.sharing
    global_steps = {one.machine: one.global_step for one in plan.participants}
    settled = {}
    missed = sharing.missed
    is_all_reduced = plan.is_exact and any(machine in survivors for machine in plan.weights)
    has_turns = bool(assignment_at(sharing.assignments, state.global_step).turns)
    for machine in range(sharing.machines):
        before = sharing.settled.get(machine, state.global_step)
        own = state.of(machine)
        if is_all_reduced:
            covered = state.global_step if plan.has_whole_steps or has_turns else state.all_reduce.step
            before = max(before, min(covered, state.global_step))
        if machine in plan.weights and machine in survivors:
            settled[machine] = max(before, min(own.reached, global_steps[machine]))
        else:
            settled[machine] = state.global_step
            missed += sharing.work(machine, before, state.global_step)
    oldest = assignment_at(sharing.assignments, min(settled.values()))
    needed = sharing.assignments[sharing.assignments.index(oldest) :]
    return replace(sharing, settled=settled, missed=missed, assignments=needed)


def compare_orders(sharing: Sharing, active: Sequence[Participant], *, is_synchronous: bool, is_lone: bool) -> Sharing:
    """Return the sharing with the seeds that scripts need to get the run's order of samples.

    ``is_lone``: whether one script has made all steps whole, and so had no other to agree with.
    """
    first = min(active, key=lambda one: one.machine in sharing.returned)
    if (leading := first.report.data.reading) is None:
        return sharing
    # Scripts that have made every step together need no regular epochs to be at the same place.
    are_in_lockstep = is_synchronous and not (sharing.returned or first.report.data.has_other_data)
    recipe = first.report.data.recipe
    compares_inputs = is_synchronous and recipe.micro_batches > 1 and not recipe.framework
    is_comparable = are_in_lockstep or compares_inputs or leading.is_regular or recipe.counts_steps
    epochs = {}
    differ = False
    had_other_data = sharing.had_other_data or not (is_comparable or is_lone)
    for one in active:
        if (own := one.report.data.reading) is None or one.global_step != first.global_step:
            continue
        has_other_order = bool(own.order and leading.order) and own.order != leading.order
        had_other_data |= has_other_order or own.position != leading.position
        epochs[one.machine] = own.epoch
        differ |= has_other_order
    seeds = {}
    if leading.seed is not None:
        reseeded = _find_reseeded(active, epochs, differ=differ)
        seeds = {machine: (epoch, leading.seed) for machine, epoch in reseeded.items()}
    steps = first.report.data.steps_per_epoch
    samples = leading.size / steps if steps and leading.unit == "samples" else 0.0
    epoch = leading.epoch + leading.position / leading.size if leading.size else None
    return replace(sharing, seeds=seeds, had_other_data=had_other_data, samples=samples, epoch=epoch)


def _find_reseeded(active: Sequence[Participant], epochs: dict[int, int], *, differ: bool) -> dict[int, int]:
    """Return the machines that need the run's seed, each with the epoch whose order it replaces.

    If the orders ``differ``, all need it. Scripts can shuffle with their own generator only if all do.
    """
    keeping = {one.machine for one in active if one.report.data.keeps_orders and one.machine in epochs}
    if differ:
        return epochs
    return dict.fromkeys(sorted(keeping), _NO_EPOCH) if len(keeping) < len(epochs) else {}


def count(final: Status | None, state: RunState, *, is_synchronous: bool) -> StepTally:
    """Return the tally at the end. ``final`` is the machine with the final model, if a script has finished."""
    if final is None:
        return StepTally(state.global_step - state.sharing.first, state.sharing.missed)
    if is_synchronous and not state.of(final.machine).is_behind:
        # If the others have trained on after its end, what their steps lack is not missing from its model.
        later = state.sharing.work(final.machine or 0, final.global_step, state.all_reduce.short_step)
        pending = state.sharing.pending_steps if final.global_step == state.global_step else 0
        return StepTally(final.global_step - state.sharing.first, max(0.0, state.sharing.missed - later) + pending)
    # The model lacks what the others have trained since its script last got the weights.
    sharing = (final.state_of_script or state).sharing
    others = (sharing.work(m, step, final.global_step) for m, step in sharing.settled.items() if m != final.machine)
    return StepTally(final.global_step - sharing.first, sharing.missed + sum(others))
