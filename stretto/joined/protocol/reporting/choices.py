"""Says why one machine trains alone or the machines take turns, and what would make spares useful."""

from __future__ import annotations

from collections.abc import Sequence

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.reasons import Reason
from stretto.joined.protocol.divisions import TURNS_CAVEAT, can_share_steps
from stretto.joined.protocol.policy.candidates import may_divide_epochs
from stretto.joined.protocol.policy.costs import find_efficiency
from stretto.joined.protocol.policy.values import DivisionDecision
from stretto.joined.protocol.reporting.reasons import since
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant


def describe_choice(name: str, step: int, machines: int, decision: DivisionDecision, obstacle: Reason | None) -> str:
    """Return the line for a machine that trains alone after this step. An ``obstacle`` rules out shared steps."""
    line = f"from step {step + 1:,} on, machine {name} trains alone"
    if machines == 1:
        return f"{line}. After a crash, its script continues from the last save"
    others = "The other machine is a spare" if machines == 2 else "The others are spares"
    if obstacle is not None or not decision.otherwise:
        return f"{line}{since(obstacle)}. {others}"
    alone, shared = map(spell_seconds, (decision.seconds, decision.otherwise))
    verdict = ", which saves too little so far" if decision.otherwise < decision.seconds else ""
    return f"{line}: a step takes {alone} there, and {shared} if shared{verdict}. {others}"


def describe_call(decision: DivisionDecision) -> str:
    line = "the spares start their scripts, to share the steps"
    shared, alone = map(spell_seconds, (decision.seconds, decision.otherwise))
    return f"{line}, which may then take {shared} instead of {alone}" if decision.otherwise else line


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


def advise_sharing(data: DataState, config: RunConfig, decision: DivisionDecision) -> str:
    """Idle machines cost money."""
    if gain := decision.gain_of_fastest:
        return (
            f"With --fastest, a long run could be up to {gain:.1f} times as fast later on, but would train another "
            "model. To change while it trains, stop it, and repeat its command with --resume --fastest"
        )
    if not (data.recipe.turn_obstacle or config.keeps_training):
        if data.turn_harm:
            return f"The machines take no turns, since {data.turn_harm}"
        return "The machines take turns only if that pays and the gradients are noisy enough"
    has_untimed_slices = data.has_batch_norm and not data.pass_seconds and can_share_steps(config, data)
    if 0 < decision.otherwise < decision.seconds or has_untimed_slices:
        return "--divide steps uses all machines"
    advice = "Sharing would need more samples in a step, or a faster network"
    if may_divide_epochs(data, config.machines):
        return f"{advice}; --divide epochs sends far less, but trains another model"
    return advice


def spell_seconds(seconds: float) -> str:
    if seconds >= 100:
        return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"
    return f"{1000 * seconds:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
