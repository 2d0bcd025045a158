"""The division that follows from a script's recipe."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from .reasons import Cause, Reason, because
from .recipes import BATCHES, EPOCHS, SLICES, TURNS, Recipe


class Choice(NamedTuple):
    division: str
    reason: Reason | None = None

    @property
    def obstacle(self) -> Reason | None:
        """The reason, if it speaks against shared steps."""
        return None if self.division in (SLICES, BATCHES) else self.reason


def choose(wanted: str, recipe: Recipe, machines: int) -> Choice:
    """Return the division for a complete recipe. ``wanted`` is the value of ``--divide``, or a fixed division."""
    has_one_for_each = recipe.micro_batches >= machines
    if wanted == "steps":
        has_only_micro_batches = not recipe.framework and recipe.micro_batches > 1 and recipe.slices == 1
        return Choice(BATCHES if has_one_for_each or has_only_micro_batches or not recipe.can_slice else SLICES)
    if wanted != "auto":
        return Choice(wanted)
    if recipe.checkpoint == "divided":
        return Choice(EPOCHS, because(Cause.DIVIDED_CHECKPOINT))
    has_slices = recipe.can_slice and recipe.slices > 1
    if has_slices and recipe.is_mean and not (has_one_for_each or recipe.loss_obstacle):
        return Choice(SLICES, because(Cause.SEPARABLE_LOSS))
    if has_one_for_each or recipe.micro_batches > 1:
        cause = Cause.HAS_PROMPTS if recipe.generates else Cause.ACCUMULATES
        return Choice(BATCHES, because(cause, recipe.framework or "the script", recipe.micro_batches))
    # A loop that only lacks filled slices keeps its model. Without turns, one machine trains it.
    whole_steps = EPOCHS if recipe.turn_obstacle and not (has_slices and recipe.is_mean) else TURNS
    if recipe.loss_obstacle:
        return Choice(whole_steps, because(Cause.INSEPARABLE_LOSS, recipe.loss_obstacle))
    return Choice(whole_steps, because(Cause.UNKNOWN_LOSS if has_slices else Cause.NO_SLICES))


def choose_at_start(wanted: str, recipe: Recipe, machines: int) -> str:
    """Return the division of the first steps, which show the rest of the recipe.

    These steps are shared unless that is ruled out already. Batches stay whole until the loss is known.
    """
    at_best = replace(recipe, is_mean=True, slices=recipe.slices if recipe.batch_size else machines)
    if recipe.ranks == 1 and not recipe.generates:
        at_best = replace(at_best, turn_obstacle="")
    division = choose(wanted, at_best, machines).division
    return BATCHES if division == SLICES and not recipe.is_mean else division
