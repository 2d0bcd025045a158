"""Continues turns when no script is left that has begun the present cycle, as after a resume.

Regular rounds lie between two cycles, but a script may save in any step. New scripts lack the gradients and the batches
of the steps before that one.
"""

from __future__ import annotations

import dataclasses

from msgspec.structs import replace

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.assignments import Assignment, assignment_at
from stretto.hooks.shared.cycles import find_cycle
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import Sharing


def count_pending(state: RunState, data: DataState) -> int:
    """Return how many steps up to this round still wait for their cycle's update. With local steps, at most so many."""
    step = state.global_step
    cycle = find_cycle(assignment_at(state.sharing.assignments, step), step)
    ends_epoch = data.reading is not None and data.reading.position == data.reading.size
    own = state.all_reduce
    if step == cycle[-1] or ends_epoch or (own.step in cycle and own.covered_steps > 1):
        return 0
    return max(0, step - max(cycle.start - 1, own.step))


def drop_cycle(sharing: Sharing, step: int) -> Sharing:
    """Count the pending steps as missed. All machines compute the rest of their cycle."""
    if not sharing.pending_steps:
        return sharing
    present = assignment_at(sharing.assignments, step)
    by_start = {assignment.start: assignment for assignment in sharing.assignments}
    if present.turns:
        end = present.round_up(step + 1)
        by_start[step + 1] = Assignment(step + 1, present.fractions, is_whole=True)
        by_start.setdefault(end, dataclasses.replace(present, start=end))
    assignments = tuple(by_start[start] for start in sorted(by_start))
    return replace(sharing, assignments=assignments, missed=sharing.missed + sharing.pending_steps, pending_steps=0)


def drop_turns(sharing: Sharing) -> Sharing:
    """Let all machines compute the steps that were dealt out already."""
    assignments = (dataclasses.replace(x, turns=(), is_whole=True) if x.turns else x for x in sharing.assignments)
    return replace(sharing, assignments=tuple(assignments))
