"""The division that follows from a script's recipe."""

from __future__ import annotations

from typing import Final, NamedTuple

from .reasons import Cause, Reason, because
from .recipes import BATCHES, EPOCHS, SLICES, Recipe

_SHORT_TRAINING: Final = 2000


class Choice(NamedTuple):
    division: str
    reason: Reason | None = None


def choose(wanted: str, recipe: Recipe, machines: int) -> Choice:
    """Return the division. ``wanted`` is the value of ``--divide``, or a division that is fixed already."""
    has_one_for_each = recipe.micro_batches >= machines
    if wanted == "steps":
        return Choice(BATCHES if has_one_for_each or not recipe.can_slice else SLICES)
    if wanted != "auto":
        return Choice(wanted)
    if recipe.checkpoint == "divided":
        return Choice(EPOCHS, because(Cause.DIVIDED_CHECKPOINT))
    if has_one_for_each:
        cause = Cause.HAS_PROMPTS if recipe.generates else Cause.ACCUMULATES
        return Choice(BATCHES, because(cause, recipe.framework, recipe.micro_batches))
    if not recipe.framework:
        return Choice(EPOCHS, because(Cause.NO_FRAMEWORK))
    if not recipe.is_mean:
        return Choice(EPOCHS, because(Cause.UNKNOWN_LOSS, recipe.framework))
    if recipe.micro_batches * recipe.slices < machines:
        return Choice(EPOCHS, because(Cause.FEW_MICRO_BATCHES, recipe.framework))
    if recipe.last_step:
        return Choice(SLICES, because(Cause.ENDS_BY_STEPS))
    if recipe.steps < _SHORT_TRAINING:
        return Choice(SLICES, because(Cause.SHORT_TRAINING))
    if recipe.checkpoint:
        return Choice(SLICES, because(Cause.WHOLE_CHECKPOINT))
    return Choice(EPOCHS, because(Cause.LONG_TRAINING))
