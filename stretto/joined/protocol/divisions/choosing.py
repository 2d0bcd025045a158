"""Fixes the division of a run by what its scripts have shown in their first steps, and explains it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from stretto.errors import Disagreement, UsageError
from stretto.hooks.data_messages import DataState
from stretto.hooks.shared.recipes import BATCHES, EPOCHS, Choice, choose
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Participant

_LONG_WARM_UP: Final = 0.2
_REMEDY: Final = "--divide steps keeps the recipe"


def settle_division(config: RunConfig, participants: Sequence[Participant]) -> Choice:
    """Return the division of the run.

    Raises:
        StrettoError: the user has asked for shared steps, and these scripts cannot share them.
    """
    wanted, first = config.division or config.options.divide, participants[0]
    choices = [choose(wanted, one.report.data.recipe, config.machines) for one in participants]
    choice = next((choice for choice in choices if choice.division == EPOCHS), choices[0])
    if choice.division == EPOCHS:
        return choice
    recipe = first.report.data.recipe
    if (other := next((one for one in participants if one.report.data.recipe.shape != recipe.shape), None)) is not None:
        problem = (
            f"machine {first.machine} has {recipe.shape}, and machine {other.machine} has "
            f"{other.report.data.recipe.shape}"
        )
        if config.options.divide == "auto":
            return Choice(EPOCHS, problem)
        raise Disagreement(f"{problem}, so they cannot share their steps; make them equal, or use --divide epochs")
    if wanted == "auto" and not recipe.checkpoint and any(map(_resumes_divided_epochs, participants)):
        return Choice(EPOCHS, "the scripts resume in a folder whose last run did so")
    if recipe.micro_batches * recipe.slices < 2:
        raise UsageError(
            "the machines cannot share the steps of this script. That needs a framework that accumulates batches, or "
            "a DataLoader that draws several samples by index for each batch. Use --divide epochs, with local steps"
        )
    return choice


def _resumes_divided_epochs(one: Participant) -> bool:
    return one.report.former_machines > 1 and (one.report.has_loaded_state or one.report.data.is_resumed_inside_epoch)


def describe_division(choice: Choice, config: RunConfig, first: Participant) -> str:
    """Return the line that says what was chosen and why; nothing if no data is divided."""
    data, why = first.report.data, f", since {choice.reason}" if choice.reason else ""
    if choice.division == EPOCHS:
        if not data.is_divided:
            return ""
        loader = f" of {data.reading.loader}" if data.reading else ""
        return f"the machines divide each epoch{loader}{why}. {_describe_harm(data, config)}"
    if choice.division == BATCHES:
        line = f"the machines share the batches of each step{why}. The script keeps its steps and its learning rates"
    else:
        line = (
            f"the machines share each step by slicing its batches{why}. Slices change batch norm, a mean over "
            "tokens, and a loss that sums or compares samples. On a GPU, a slice may take almost as long as its "
            "batch"
        )
    if data.recipe.micro_batches > 1 and not data.recipe.counts_steps:
        line += ". Its loop gets only this machine's batches, so it must count its steps by sync_gradients"
    if first.report.has_loaded_state and not (data.recipe.checkpoint or first.report.former_machines):
        line += ". If its checkpoint is of a run that has divided epochs, stop, and add --divide epochs"
    return line


def _describe_harm(data: DataState, config: RunConfig) -> str:
    recipe, machines = data.recipe, config.machines
    has_indices = data.reading is not None and (data.reading.unit == "samples" or not recipe.framework)
    can_share = recipe.micro_batches * recipe.slices > 1 or (has_indices and recipe.batch_size > 1)
    where = "" if recipe.framework else " under Trainer, Accelerate or Lightning"
    remedy = _REMEDY if can_share else f"accumulating {machines} batches{where} lets them share steps"
    if recipe.last_step:
        return (
            f"Each script still makes its {recipe.last_step:,} steps, so the training ends no sooner, and sees "
            f"{machines} times the data. Set {-(-recipe.last_step // machines):,} steps instead, or: {remedy}"
        )
    if recipe.steps and (part := recipe.warm_up * machines / recipe.steps) > _LONG_WARM_UP:
        return (
            f"The warm-up then takes {min(1.0, part):.0%} of the training. Set {max(1, recipe.warm_up // machines):,} "
            f"warm-up steps instead, or: {remedy}"
        )
    harm = "Schedules and means that use len(dataset) or fixed steps do not follow"
    return f"{harm}; {remedy}" if config.options.divide == "auto" else harm
