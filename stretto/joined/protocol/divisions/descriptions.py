"""The words with which each division introduces itself: what it divides, and what that changes for the script."""

from __future__ import annotations

from typing import Final, NamedTuple

from stretto.hooks.messages.data import DataState
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Report

_LONG_WARM_UP: Final = 0.2
TURNS_CAVEAT: Final = (
    "Each update combines several batches, so there are fewer than alone. The loop's training metrics are estimates"
)


class Introduction(NamedTuple):
    """What a run says about its division. Only the first part is never empty.

    Attributes:
        work: the words after "the machines".
        caveat: the sentence that the user should know most.
        detail: a further sentence, for ``--all-output``.
        warning: a line that asks the user to act.
    """

    work: str
    caveat: str = ""
    detail: str = ""
    warning: str = ""


def describe_epochs(report: Report, config: RunConfig) -> Introduction:
    data = report.data
    if not data.is_divided:
        return Introduction("each train on batches of their own, with local SGD")
    # The default has tried shared steps already, and has said why it gave them up.
    remedy = "" if config.options.divide == "auto" else f" ({_advise_shared_steps(data, config.machines)})"
    return Introduction(
        f"divide each epoch, so the model may end worse than alone{remedy}",
        caveat="Check schedules and averages that use len(dataset) or a fixed step count",
        detail=f"They divide {data.reading.loader}" if data.reading else "",
        warning=_warn_of_fixed_steps(data, config.machines),
    )


def describe_micro_batches(report: Report) -> Introduction:
    work = "prompts" if report.data.recipe.generates else "micro-batches"
    return Introduction(
        f"share the {work} of each step",
        caveat=_describe_accumulation(report),
        detail="The script keeps its steps and its learning rates",
        warning=_warn_of_checkpoint(report),
    )


def describe_slices(report: Report) -> Introduction:
    recipe = report.data.recipe
    counts = "The loop sees only its own slices, so do not decide by its training loss or its count of samples"
    counts = "" if recipe.is_filled else counts
    caveats = [_describe_accumulation(report) if recipe.framework else "", "" if recipe.counts_steps else counts]
    caveat, *others = filter(None, [*caveats, "On a GPU, a slice may take almost as long as its batch"])
    changes = "slices change batch norm, a mean over tokens, and a loss that sums or compares samples"
    warning = "; ".join(filter(None, ["" if recipe.is_mean else changes, _warn_of_checkpoint(report)]))
    return Introduction("slice each batch", caveat, ". ".join(others), warning)


def describe_turns(report: Report) -> Introduction:
    return Introduction(
        "take turns at whole batches",
        caveat=TURNS_CAVEAT,
        detail="The script keeps its steps and its schedule",
        warning=_warn_of_checkpoint(report),
    )


def _describe_accumulation(report: Report) -> str:
    recipe = report.data.recipe
    if recipe.micro_batches > 1 and recipe.framework and not recipe.counts_steps:
        return "The loop sees only its own batches, so count steps by sync_gradients, and do not decide by its loss"
    return ""


def _warn_of_checkpoint(report: Report) -> str:
    recipe = report.data.recipe
    if report.has_loaded_state and not (recipe.checkpoint or report.former_machines):
        return "if the script's checkpoint is of a run that has divided epochs, stop, and add --divide epochs"
    if report.former_machines > 1 and not recipe.counts_steps:
        return "the last run in this folder has divided epochs. If the script resumes it, stop, and add --divide epochs"
    return ""


def _can_slice_batches(data: DataState) -> bool:
    recipe = data.recipe
    has_indices = data.reading is not None and (data.reading.unit == "samples" or not recipe.framework)
    return recipe.can_slice and (recipe.slices > 1 or (has_indices and recipe.batch_size > 1))


def _advise_shared_steps(data: DataState, machines: int) -> str:
    recipe = data.recipe
    can_slice = _can_slice_batches(data)
    if can_slice and recipe.micro_batches < machines and not recipe.is_mean:
        return "--strategy allreduce avoids that if the loss is a mean over independent samples"
    if can_slice or recipe.micro_batches > 1:
        return "--strategy allreduce avoids that"
    where = "" if recipe.framework or recipe.ranks == 1 else " under Trainer, Accelerate or Lightning"
    return f"accumulating {machines} micro-batches{where} lets them share steps"


def _warn_of_fixed_steps(data: DataState, machines: int) -> str:
    recipe = data.recipe
    if recipe.last_step:
        return (
            f"each script still makes its {recipe.last_step:,} steps, so the run ends no sooner, and sees "
            f"{machines} times the data. Set {-(-recipe.last_step // machines):,} steps instead"
        )
    if recipe.steps and (part := recipe.warm_up * machines / recipe.steps) > _LONG_WARM_UP:
        return (
            f"the warm-up now takes {min(1.0, part):.0%} of the run. Set {max(1, recipe.warm_up // machines):,} "
            f"warm-up steps instead"
        )
    return ""
