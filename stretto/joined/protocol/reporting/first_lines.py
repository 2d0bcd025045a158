"""The first lines of a run: how the work is divided, how the machines synchronize, and why."""

from __future__ import annotations

from typing import Final

from stretto.hooks.data_messages import DataState
from stretto.hooks.shared.recipes import BATCHES, EPOCHS, Choice
from stretto.joined.protocol.rates import full_factor, has_default_factor
from stretto.joined.protocol.reporting.reasons import since
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Participant

_LONG_WARM_UP: Final = 0.2


def describe_division(choice: Choice, config: RunConfig, first: Participant) -> str:
    """Return the line that says what was chosen and why; nothing if no data is divided."""
    data = first.report.data
    why = since(choice.reason)
    if choice.division == EPOCHS:
        if not data.is_divided:
            return ""
        loader = f" of {data.reading.loader}" if data.reading else ""
        return f"the machines divide each epoch{loader}{why}. {_describe_harm(data, config)}"
    if choice.division == BATCHES:
        work = "prompts" if data.recipe.generates else "micro-batches"
        line = f"the machines share the {work} of each step{why}. The script keeps its steps and its learning rates"
    else:
        line = f"the machines share each step by slicing its batches{why}"
        if not data.recipe.is_mean:
            line += ". Slices change batch norm, a mean over tokens, and a loss that sums or compares samples"
        line += ". On a GPU, a slice may take almost as long as its batch"
    if data.recipe.micro_batches > 1 and not data.recipe.counts_steps:
        line += ". Its loop gets only this machine's micro-batches, so it must count its steps by sync_gradients"
    if first.report.has_loaded_state and not (data.recipe.checkpoint or first.report.former_machines):
        line += ". If its checkpoint is of a run that has divided epochs, stop, and add --divide epochs"
    return line


def can_slice_batches(data: DataState) -> bool:
    recipe = data.recipe
    has_indices = data.reading is not None and (data.reading.unit == "samples" or not recipe.framework)
    return recipe.can_slice and (recipe.slices > 1 or (has_indices and recipe.batch_size > 1))


def _advise_shared_steps(data: DataState, machines: int) -> str:
    recipe = data.recipe
    can_slice = can_slice_batches(data)
    if can_slice and recipe.micro_batches < machines and not recipe.is_mean:
        return "--divide steps keeps the steps, and suits a loss that is a mean over independent samples"
    if can_slice or recipe.micro_batches > 1:
        return "--divide steps keeps the recipe"
    where = "" if recipe.framework else " under Trainer, Accelerate or Lightning"
    return f"accumulating {machines} micro-batches{where} lets them share steps"


def _describe_harm(data: DataState, config: RunConfig) -> str:
    recipe = data.recipe
    machines = config.machines
    remedy = _advise_shared_steps(data, machines)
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


def describe_factor(config: RunConfig, *, makes_fewer_steps: bool, max_shortening: int = 0) -> str:
    """Return nothing if the learning rates stay as they are."""
    options = config.options
    if options.lr_factor not in (None, 1):
        return f"all learning rates are multiplied by {options.lr_factor:g}"
    if max_shortening == 1 or not has_default_factor(options, is_divided=makes_fewer_steps):
        return ""
    shares = config.all_shares
    factor = full_factor(shares, max_shortening)
    return f"Adam and its relatives get {factor:.3g} times their learning rate (--lr-factor 1 keeps it)"
