"""Says when and why the machines take turns, and what that changes."""

from __future__ import annotations

from collections.abc import Sequence

from stretto.joined.protocol.divisions import TURNS_CAVEAT
from stretto.joined.protocol.policy.costs import find_efficiency
from stretto.joined.protocol.reporting.spares import spell_seconds
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Participant


def describe_turns(state: RunState) -> str:
    """Return the line for turns that begin with the newest assignment, or go on after a resume."""
    start = max(state.global_step + 1, state.sharing.assignments[-1].start)
    line = f"from step {start:,} on, the machines take turns at whole batches"
    decision = state.use.decision
    if not decision.otherwise:
        return f"{line}. {TURNS_CAVEAT}"
    before = spell_seconds(decision.otherwise)
    batches = state.sharing.cycle_length
    worth = batches * find_efficiency(state.use.noise_scale, batches)
    return (
        f"{line}, so a step may take {spell_seconds(decision.seconds)} instead of {before}. By the gradient noise, "
        f"an update of {batches} batches is worth {worth:.1f} steps. {TURNS_CAVEAT}; "
        "a run without --fastest keeps the model"
    )


def describe_end_of_turns(state: RunState, participants: Sequence[Participant]) -> str:
    obstacles = (one.report.data.recipe.turn_obstacle or one.report.data.turn_harm for one in participants)
    waste = "the gradients have too little noise" if state.use.useful_batches == 1 else "those save too little time"
    reason = next(filter(None, obstacles), waste)
    return f"after step {state.global_step:,}, the machines stop taking turns, since {reason}"
