"""Says in a message what a number of the run counts. "Step" is only for what ``agent.steps`` counts."""

from __future__ import annotations

from stretto.training.position import Position


def step_unit(count: int, position: Position) -> str:
    """Return "step" or "batch" for ``batches_drawn``, ``committed_steps`` or ``saved_steps`` of this position.

    With local steps all three count batches. They exceed ``agent.steps`` if the script accumulates gradients.
    """
    steps = position.run_steps + position.has_uncounted_batches
    return "batch" if count > steps and position.data.ledger is not None else "step"


def name_step(count: int, position: Position) -> str:
    """Return such a number with its unit, as in "batch 1,200"."""
    return f"{step_unit(count, position)} {count:,}"
