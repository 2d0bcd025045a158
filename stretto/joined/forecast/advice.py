"""The last lines of a forecast: the command to run, or one change, or to stay on one machine."""

from __future__ import annotations

import dataclasses
import string
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from stretto.joined.forecast.estimates import AssumedLink, RunEstimate, estimate
from stretto.joined.forecast.profile import ScriptProfile
from stretto.joined.protocol.divisions import can_slice_batches

_WORTH_RENTING: Final = 1.3
_EFFICIENT: Final = 0.6
"""The speedup for each machine, below which fewer machines are advised."""
_LEAST_SAVING: Final = 60.0
"""Starting the hosts and fetching the result take about so many seconds."""
_MOST_WITH_LOCAL_STEPS: Final = 4
"""On eight machines, local steps have harmed most models."""
_LARGER_STEPS: Final = (2, 4, 8, 16)


class Recommendation(NamedTuple):
    """The advice at the end of a forecast. ``machines`` is 0 unless the command should run as it is."""

    text: str
    machines: int = 0

    @property
    def hosts(self) -> str:
        return ",".join(string.ascii_uppercase[: self.machines])


def recommend(profile: ScriptProfile, rows: Sequence[RunEstimate], link: AssumedLink) -> Recommendation:
    """Return the advice for a link. The script's own model is worth more than speed.

    Args:
        rows: the estimates for this link, with the fewest machines first.
    """
    if not profile.step_seconds:
        return Recommendation("No step was timed, since the first one ends an epoch. Plan with more data.")
    if 0 < profile.steps_left * profile.step_seconds < 2 * _LEAST_SAVING:
        return Recommendation("Stay on one machine: the training is too short to make up for the start of others.")
    gaining = [row for row in rows if (row.speedup or 0) >= _WORTH_RENTING]
    gaining = [row for row in gaining if row.bits or row.machines <= _MOST_WITH_LOCAL_STEPS]
    if not gaining:
        stay = f"Stay on one machine: on a link of {link.name}, more would gain little or nothing."
        return Recommendation(_find_change(profile, rows[0], link) or stay)
    gaining = [row for row in gaining if row.model != "differs"] or gaining
    gaining = [row for row in gaining if not row.is_upper_bound] or gaining
    best = next((row for row in reversed(gaining) if (row.speedup or 0) >= _EFFICIENT * row.machines), gaining[0])
    if (best.speedup or 0) < _EFFICIENT * best.machines and (change := _find_change(profile, rows[0], link)):
        return Recommendation(change)
    text = f"On a link of {link.name}, {best.machines} machines would be {_describe_speedup(best)}"
    if not profile.steps_left:
        text += " in a training of several minutes or more"
    if best.model != "differs":
        return Recommendation(f"{text}:", best.machines)
    sentences = f"{text}, but the model may be worse.", _find_change(profile, best, link), "To run it unchanged:"
    return Recommendation("\n".join(filter(None, sentences)), best.machines)


def _describe_speedup(row: RunEstimate) -> str:
    return f"{'up to' if row.is_upper_bound else 'about'} {row.speedup:.1f} times as fast"


def _find_change(profile: ScriptProfile, row: RunEstimate, link: AssumedLink) -> str:
    """Return how these machines could gain with an all-reduce; nothing if no change is known."""
    data = profile.last.data
    if row.is_refused or profile.division_on(row.machines).allows_all_reduce:
        return _find_accumulation(profile, row.machines, link)
    if not row.divides_nothing and (row.speedup or 0) < _WORTH_RENTING:
        return ""
    recipe = data.recipe
    has_enough_samples = recipe.micro_batches < row.machines <= recipe.micro_batches * recipe.batch_size
    if recipe.framework and profile.options.divide == "auto" and has_enough_samples:
        return (
            f"To let {row.machines} machines share each step, accumulate {row.machines} smaller micro-batches, and "
            "plan again."
        )
    if can_slice_batches(data) or data.recipe.micro_batches > 1:
        return "To share each step, plan again with --divide steps, if the loss is a mean over independent samples."
    if recipe.framework and profile.options.divide == "auto":
        return f"Accumulate {row.machines} micro-batches, if the training tolerates a larger batch, and plan again."
    return "Stay on one machine: its steps have no batch of a DataLoader to share." * row.divides_nothing


def _find_accumulation(profile: ScriptProfile, machines: int, link: AssumedLink) -> str:
    recipe = profile.last.data.recipe
    for factor in _LARGER_STEPS if recipe.framework else ():
        row = estimate(_accumulate_more(profile, factor), machines, link)
        if row.model != "differs" and (row.speedup or 0) >= max(_WORTH_RENTING, _EFFICIENT * machines):
            return (
                f"Accumulate {factor} times as many micro-batches, if the training tolerates so large a batch: "
                f"{machines} machines then all-reduce on a link of {link.name}, and are {_describe_speedup(row)}."
            )
    return ""


def _accumulate_more(profile: ScriptProfile, factor: int) -> ScriptProfile:
    report = profile.last
    recipe = dataclasses.replace(report.data.recipe, micro_batches=factor * report.data.recipe.micro_batches)
    report = replace(report, data=dataclasses.replace(report.data, recipe=recipe))
    seconds = profile.parts.repeated + factor * profile.parts.divided
    return dataclasses.replace(profile, first=report, last=report, step_seconds=seconds)
