"""Fixes the division of a run by what its scripts have shown in their first steps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from stretto.errors import Disagreement, UsageError
from stretto.hooks.shared.division_choice import Choice, choose
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.hooks.shared.recipes import EPOCHS, TURNS
from stretto.joined.protocol import data_checks
from stretto.joined.protocol.policy.candidates import needs_its_steps
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Participant

_ROUNDING: Final = 1e-6


def settle_division(config: RunConfig, participants: Sequence[Participant]) -> Choice:
    """Return the division of the run.

    Raises:
        StrettoError: the user has asked for shared steps, and these scripts cannot share them.
    """
    wanted = config.division or config.options.divide
    first = participants[0]
    choices = [choose(wanted, one.report.data.recipe, config.machines) for one in participants]
    choice = min(choices, key=lambda choice: (choice.division != EPOCHS, choice.division != TURNS))
    if wanted == "auto" and not first.report.data.recipe.checkpoint and any(map(_resumes_divided_epochs, participants)):
        return Choice(EPOCHS, because(Cause.DIVIDED_LAST_RUN))
    if choice.division == EPOCHS:
        return choice
    recipe = first.report.data.recipe
    for other in participants:
        shape = other.report.data.recipe.shape
        if shape == recipe.shape:
            continue
        if config.options.divide == "auto":
            return Choice(EPOCHS, because(Cause.UNEQUAL_STEPS, first.machine, recipe.shape, other.machine, shape))
        raise Disagreement(
            f"machine {first.machine} has {recipe.shape}, and machine {other.machine} has {shape}, so they cannot "
            "share their steps; make them equal, or use --divide epochs"
        )
    if config.machines == 1:
        return Choice(choice.division)
    if wanted == "auto" and (cause := _find_obstacle(participants, config.machines)):
        return Choice(EPOCHS, because(cause))
    if choice.division == TURNS:
        if recipe.turn_obstacle and wanted == TURNS and not config.division:
            raise UsageError(f"the machines cannot take turns, since {recipe.turn_obstacle}; leave --divide turns out")
    elif recipe.micro_batches * recipe.slices < 2 and not config.division:
        raise UsageError(
            "the machines cannot share the steps of this script. That needs a loop that accumulates gradients, or "
            "a DataLoader that draws several samples by index for each batch. Use --divide epochs, with local steps"
        )
    return choice


def find_reason_for_one(
    config: RunConfig, choice: Choice, participants: Sequence[Participant], obstacle: Reason | None = None
) -> Reason | None:
    """Return why one machine must train from the first step on; None if the run may follow its ``choice``.

    Divided epochs and local steps train another model, so a run without options takes neither, unless its scripts
    resume them. An ``obstacle`` has kept their first steps from an all-reduce.
    """
    if not config.keeps_training or config.machines == 1 or config.division not in ("", TURNS):
        return None
    if choice.reason is not None and choice.reason.cause in (Cause.DIVIDED_CHECKPOINT, Cause.DIVIDED_LAST_RUN):
        return None
    if any(one.report.hides_gradients for one in participants):
        return because(Cause.HIDDEN_GRADIENTS)
    return choice.reason if choice.division == EPOCHS else obstacle


def _find_obstacle(participants: Sequence[Participant], machines: int) -> Cause | None:
    """Return why shared steps would not train the script's model. A framework's recipe may need them all the same."""
    recipe = participants[0].report.data.recipe
    if recipe.framework and (recipe.micro_batches >= machines or needs_its_steps(recipe)):
        return None
    if any(one.report.hides_gradients for one in participants):
        return Cause.HIDDEN_GRADIENTS
    has_own_data = data_checks.have_generated_data(participants) or _draw_other_batches(participants)
    return Cause.OWN_DATA if has_own_data else None


def _draw_other_batches(participants: Sequence[Participant]) -> bool:
    """Without a loader, no samples were compared. But all machines have computed the first steps."""
    data = participants[0].report.data
    losses = [one.report.loss or 0.0 for one in participants]
    are_equal = math.isclose(min(losses), max(losses), rel_tol=_ROUNDING)
    return data.division == TURNS and not data.is_divided and not are_equal


def _resumes_divided_epochs(one: Participant) -> bool:
    return one.report.former_machines > 1 and (one.report.has_loaded_state or one.report.data.is_resumed_inside_epoch)
