"""The line with which each division introduces itself: what it divides, and what that changes for the script."""

from __future__ import annotations

from typing import Final

from stretto.hooks.data_messages import DataState
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Report

_LONG_WARM_UP: Final = 0.2


def describe_epochs(report: Report, why: str, config: RunConfig) -> str:
    data = report.data
    if not data.is_divided:
        return f"the machines do not share their steps{why}" if why else ""
    loader = f" of {data.reading.loader}" if data.reading else ""
    return f"the machines divide each epoch{loader}{why}. {_describe_harm(data, config)}"


def describe_micro_batches(report: Report, why: str) -> str:
    work = "prompts" if report.data.recipe.generates else "micro-batches"
    line = f"the machines share the {work} of each step{why}. The script keeps its steps and its learning rates"
    return _add_caveats_of_shared_steps(line, report)


def describe_slices(report: Report, why: str) -> str:
    line = f"the machines share each step by slicing its batches{why}"
    if not report.data.recipe.is_mean:
        line += ". Slices change batch norm, a mean over tokens, and a loss that sums or compares samples"
    if not report.data.recipe.counts_steps:
        line += (
            ". The loop counts only this machine's samples, so a training metric that it divides by len(dataset) is "
            "too small, and a schedule by samples too slow"
        )
    line += ". On a GPU, a slice may take almost as long as its batch"
    return _add_caveats_of_shared_steps(line, report)


def _add_caveats_of_shared_steps(line: str, report: Report) -> str:
    recipe = report.data.recipe
    if recipe.micro_batches > 1 and not recipe.framework:
        line += ". Each machine runs the whole loop, and the training metrics that it prints are estimates"
    elif recipe.micro_batches > 1 and not recipe.counts_steps:
        line += ". Its loop gets only this machine's micro-batches, so it must count its steps by sync_gradients"
    if report.has_loaded_state and not (recipe.checkpoint or report.former_machines):
        line += ". If its checkpoint is of a run that has divided epochs, stop, and add --divide epochs"
    elif report.former_machines > 1 and not recipe.counts_steps:
        line += ". If it resumes the last run in this folder, which has divided epochs, stop, and add --divide epochs"
    return line


def _can_slice_batches(data: DataState) -> bool:
    recipe = data.recipe
    has_indices = data.reading is not None and (data.reading.unit == "samples" or not recipe.framework)
    return recipe.can_slice and (recipe.slices > 1 or (has_indices and recipe.batch_size > 1))


def _advise_shared_steps(data: DataState, machines: int) -> str:
    recipe = data.recipe
    can_slice = _can_slice_batches(data)
    if can_slice and recipe.micro_batches < machines and not recipe.is_mean:
        return "--divide steps keeps the steps, and suits a loss that is a mean over independent samples"
    if can_slice or recipe.micro_batches > 1:
        return "--divide steps keeps the recipe"
    where = "" if recipe.framework or recipe.ranks == 1 else " under Trainer, Accelerate or Lightning"
    return f"accumulating {machines} micro-batches{where} lets them share steps"


def _describe_harm(data: DataState, config: RunConfig) -> str:
    recipe = data.recipe
    machines = config.machines
    # The default has tried shared steps already.
    remedy = "" if config.options.divide == "auto" else f", or: {_advise_shared_steps(data, machines)}"
    if recipe.last_step:
        return (
            f"Each script still makes its {recipe.last_step:,} steps, so the training ends no sooner, and sees "
            f"{machines} times the data. Set {-(-recipe.last_step // machines):,} steps instead{remedy}"
        )
    if recipe.steps and (part := recipe.warm_up * machines / recipe.steps) > _LONG_WARM_UP:
        return (
            f"The warm-up then takes {min(1.0, part):.0%} of the training. Set {max(1, recipe.warm_up // machines):,} "
            f"warm-up steps instead{remedy}"
        )
    return "Schedules and means that use len(dataset) or fixed steps do not follow"
