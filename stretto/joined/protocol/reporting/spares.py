"""Says why one machine trains alone, and what would make the others useful."""

from __future__ import annotations

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.reasons import Reason
from stretto.joined.protocol.machine_use import Comparison
from stretto.joined.protocol.reporting.reasons import since
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.trade_offs import may_divide_epochs


def describe_choice(name: str, step: int, comparison: Comparison, obstacle: Reason | None = None) -> str:
    """Return the line for a machine that trains alone after this step. An ``obstacle`` rules out shared steps."""
    line = f"from step {step + 1:,} on, machine {name} trains alone"
    if comparison.machines == 1:
        return f"{line}. After a crash, its script continues from the last save"
    others = "The other machine is a spare" if comparison.machines == 2 else "The others are spares"
    if obstacle is not None:
        return f"{line}{since(obstacle)}. {others}"
    alone, shared = map(spell_seconds, (comparison.alone, comparison.shared))
    return f"{line}: a step takes {alone} there, and {shared} if shared. {others}"


def describe_call(comparison: Comparison) -> str:
    line = "the spares start their scripts, to share the steps"
    if not comparison.alone:
        return line
    return (
        f"{line}, which may then take {spell_seconds(comparison.shared)} instead of {spell_seconds(comparison.alone)}"
    )


def advise_sharing(data: DataState, config: RunConfig, comparison: Comparison) -> str:
    """Idle machines cost money."""
    machines = config.machines
    if gain := comparison.gain_of_fastest:
        return (
            f"With --fastest, a long run would be about {gain:.1f} times as fast, but have larger batches. To change "
            "to that, stop the run, and repeat its command with --resume --fastest"
        )
    if not (data.recipe.turn_obstacle or config.keeps_training):
        return "A long training takes turns later if that pays; --divide turns does at once, but trains another model"
    advice = "Sharing would need more samples in a step, or a faster network"
    if may_divide_epochs(data, machines):
        return f"{advice}; --divide epochs sends far less, but trains another model"
    return advice


def spell_seconds(seconds: float) -> str:
    return f"{1000 * seconds:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
