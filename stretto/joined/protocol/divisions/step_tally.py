"""Counts the parts of shared steps that the shared weights lack."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from stretto.hooks.shared.deals import deal_at
from stretto.joined.protocol.divisions.tally import warn_of_untrained
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.run_state import Record, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Status, Training


def settle(state: RunState, plan: Plan, survivors: Collection[int | None]) -> Sharing:
    """Return the count after a round. The sums of gradients count their own gaps."""
    sharing, positions = state.sharing, {one.machine: one.position for one in plan.training}
    settled, missed = {}, sharing.missed
    has_sums = plan.is_exact and any(machine in survivors for machine in plan.weights)
    for machine in range(sharing.machines):
        before, own = sharing.settled.get(machine, state.position), state.of(machine)
        if has_sums:
            before = max(before, min(state.sums.step, state.position))
        if machine in plan.weights and machine in survivors:
            settled[machine] = max(before, min(own.reached, positions[machine]))
        else:
            settled[machine] = state.position
            missed += sharing.work(machine, before, state.position)
    oldest = deal_at(sharing.deals, min(settled.values()))
    return replace(sharing, settled=settled, missed=missed, deals=sharing.deals[sharing.deals.index(oldest) :])


def compare_orders(sharing: Sharing, level: Sequence[Training]) -> Sharing:
    """A script that has resumed without its generators has another order. It gets the run's from its next epoch on."""
    first = min(level, key=lambda one: one.machine in sharing.returned)
    if (leading := first.report.data.reading) is None:
        return sharing
    is_comparable = leading.is_regular or first.report.data.recipe.counts_steps
    seeds, is_rough = {}, sharing.is_rough or not is_comparable
    for one in level:
        if (own := one.report.data.reading) is None or one.position != first.position:
            continue
        has_other_order = bool(own.order and leading.order) and own.order != leading.order
        is_rough |= has_other_order or own.position != leading.position
        if has_other_order and leading.seed is not None:
            seeds[one.machine] = own.epoch, leading.seed
    steps = first.report.data.steps_per_pass
    samples = leading.size / steps if steps and leading.unit == "samples" else 0.0
    epoch = leading.epoch + leading.position / leading.size if leading.size else None
    return replace(sharing, seeds=seeds, is_rough=is_rough, samples=samples, epoch=epoch)


def count(final: Status | None, state: RunState, record: Record) -> tuple[int, float]:
    """Return the steps of the run, and how many steps' worth of their samples the final model lacks."""
    if final is None:
        return state.position - state.sharing.first, state.sharing.missed
    if state.sums_gradients(record) and not state.of(final.machine).is_passing:
        return final.position - state.sharing.first, state.sharing.missed
    sharing = (final.state_of_script or state).sharing
    others = (sharing.work(m, step, final.position) for m, step in sharing.settled.items() if m != final.machine)
    return final.position - sharing.first, sharing.missed + sum(others)


def describe(final: Status | None, state: RunState, record: Record) -> str:
    steps, missed = count(final, state, record)
    line = f"the machines have shared {steps:,} steps"
    if missed:
        samples = f"about {missed * state.sharing.samples:,.0f} samples, or " if state.sharing.samples else ""
        line += f", and have missed {samples}{missed / max(1, steps):.2%} of the work"
    if state.sharing.is_rough:
        return f"{line}. Their scripts were not always at the same place in the data, so some samples replaced others"
    return line if missed else f"{line}, and have missed no sample"


def warn(final: Status | None, state: RunState, record: Record) -> str:
    if final is not None and final.position < state.position:
        return (
            f"the training is incomplete: the script has ended in step {final.position:,}, as by early stopping, while "
            f"it passed through the {state.position:,} steps that the run had made"
        )
    steps, missed = count(final, state, record)
    return warn_of_untrained(missed / max(1, steps), "Train longer to make up for that")
