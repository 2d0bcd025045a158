"""The last lines of a forecast: the command to run, on several machines or on one."""

from __future__ import annotations

import dataclasses
import string
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from stretto.hooks.settings import ALLREDUCE_BY_BITS
from stretto.joined.forecast.assumed_run import AssumedLink
from stretto.joined.forecast.estimates import RunEstimate, estimate
from stretto.joined.forecast.profile import ScriptProfile
from stretto.joined.protocol.policy.candidates import may_divide_epochs

_WORTH_RENTING: Final = 1.3
_EFFICIENT: Final = 0.6
"""The speedup for each machine, below which fewer machines are advised."""
_WASTEFUL: Final = 0.3
"""Below this one, they are not advised at all."""
_LEAST_SAVING: Final = 60.0
"""Starting the hosts and fetching the result take about so many seconds."""
_MOST_WITH_FEWER_UPDATES: Final = 4
"""On eight machines, local steps have harmed most models, and turns leave an eighth of the updates."""
_LARGER_STEPS: Final = (2, 4, 8, 16)
_MODELS: Final = {
    "same": "with the script's own model",
    "rounded": "with the script's own steps and quantized gradients",
    "may differ": "but slices may change the model",
    "differs": "but they would train another model, which may be worse",
}


class Recommendation(NamedTuple):
    """The advice at the end of a forecast.

    Attributes:
        machines: 0 if the command should run alone.
        options: what ``stretto join`` needs beside the user's own options.
    """

    text: str
    machines: int = 0
    options: tuple[str, ...] = ()

    @property
    def hosts(self) -> str:
        return ",".join(string.ascii_uppercase[: self.machines])


def recommend(profile: ScriptProfile, rows: Sequence[RunEstimate], link: AssumedLink) -> Recommendation:
    """Return the advice for a link. The script's own model is worth more than speed.

    Args:
        rows: the estimates for this link, with the fewest machines first.
    """
    if not profile.step_seconds:
        return Recommendation("No step was timed, since the first one ends an epoch. Plan with more data, or run:")
    if profile.steps_left and profile.seconds < 2 * _LEAST_SAVING:
        return Recommendation("Stay on one machine, since the run is too short to make up for starting others:")
    if best := _find_best([row for row in rows if row.model != "differs"]):
        return Recommendation(_describe(profile, best), best.machines)
    if named := _name_all_reduce(profile, rows, link):
        return named
    best = _find_best([x for x in rows if (x.bits and not x.has_turns) or x.machines <= _MOST_WITH_FEWER_UPDATES])
    stay = f"Stay on one machine, since more would gain little or nothing on a link of {link.name}:"
    accumulation = _find_accumulation(profile, (best or rows[0]).machines, link)
    if best is None:
        return Recommendation("\n".join(filter(None, (accumulation or _find_remedy(profile, rows[0], link), stay))))
    restart = _explain_restart(profile, best)
    text = "\n".join(filter(None, (accumulation, restart, _describe(profile, best))))
    return Recommendation(text, best.machines, ("--divide", "epochs") if restart else ())


def _explain_restart(profile: ScriptProfile, row: RunEstimate) -> str:
    """Return why the default would start the scripts again with divided epochs; empty if it would not."""
    begins_with_epochs = profile.timed_division.has_shards and profile.whole is None
    has_shards = not (row.is_refused or row.divides_nothing) and profile.division_named(row.division).has_shards
    if not profile.is_default or not has_shards or begins_with_epochs:
        return ""
    return f"{row.machines} machines cannot share these steps, so --divide epochs saves a restart."


def _find_remedy(profile: ScriptProfile, row: RunEstimate, link: AssumedLink) -> str:
    """Return what would make the machines of this row useful, if they are spares or take turns too late."""
    if not (row.trains_alone or row.turns_after):
        return ""
    sentences = ["Sharing would need more samples in a step, or a faster network."] if row.shared_speedup else []
    fastest = dataclasses.replace(profile, options=dataclasses.replace(profile.options, fastest=True))
    if profile.options.keeps_training and (best := _find_best([estimate(fastest, row.machines, link)])):
        speedup = _describe_speedup(best)
        sentences.append(f"With --fastest, {row.machines} machines would be {speedup}, but train another model.")
    elif profile.can_take_turns or may_divide_epochs(profile.last.data, row.machines):
        option = "turns" if profile.can_take_turns else "epochs"
        if named := _find_best([estimate(profile.divided_by(option), row.machines, link)]):
            speedup = _describe_speedup(named)
            sentences.append(
                f"With --divide {option}, {row.machines} machines would be {speedup}, but train another model."
            )
    return " ".join(sentences)


def _find_best(rows: Sequence[RunEstimate]) -> RunEstimate | None:
    gaining = [row for row in rows if (row.speedup or 0) >= max(_WORTH_RENTING, _WASTEFUL * row.machines)]
    gaining = [row for row in gaining if row.keeps_training] or gaining
    gaining = [row for row in gaining if not row.is_upper_bound] or gaining
    efficient = [row for row in gaining if (row.speedup or 0) >= _EFFICIENT * row.machines]
    return next(iter(efficient[-1:] or gaining), None)


def _name_all_reduce(profile: ScriptProfile, rows: Sequence[RunEstimate], link: AssumedLink) -> Recommendation | None:
    """The default would give up the script's model. Return the least rounding with which that still comes sooner."""
    counts = [row.machines for row in rows if profile.division_on(row.machines).option == "steps"]
    for strategy in ALLREDUCE_BY_BITS.values() if profile.options.strategy is None else ():
        options = dataclasses.replace(profile.options, strategy=strategy, divide="steps")
        named = (estimate(dataclasses.replace(profile, options=options), machines, link) for machines in counts)
        if best := _find_best([row for row in named if row.keeps_training]):
            rival = "--fastest" if profile.options.fastest else "The default"
            text = f"{rival} would train another model, which --strategy prevents.\n{_describe(profile, best)}"
            return Recommendation(text, best.machines, ("--strategy", strategy))
    return None


def _describe(profile: ScriptProfile, row: RunEstimate) -> str:
    length = "" if profile.steps_left else "In a run of several minutes or more, "
    if length and row.turns_after:
        length = f"After step {row.turns_after:,}, "
    return f"{length}{row.machines} machines would be {_describe_speedup(row)}, {_MODELS[row.model or 'differs']}:"


def _describe_speedup(row: RunEstimate) -> str:
    return f"{'up to' if row.is_upper_bound else 'about'} {row.speedup:.1f} times as fast"


def _find_accumulation(profile: ScriptProfile, machines: int, link: AssumedLink) -> str:
    for factor in _LARGER_STEPS if profile.last.data.recipe.micro_batches > 1 else ():
        row = estimate(_accumulate_more(profile, factor), machines, link)
        if row.keeps_training and (row.speedup or 0) >= max(_WORTH_RENTING, _EFFICIENT * machines):
            return (
                f"With {factor} times as many micro-batches in a step, {machines} machines would be "
                f"{_describe_speedup(row)}. But so large a batch changes the model."
            )
    return ""


def _accumulate_more(profile: ScriptProfile, factor: int) -> ScriptProfile:
    report = profile.last
    recipe = dataclasses.replace(report.data.recipe, micro_batches=factor * report.data.recipe.micro_batches)
    report = replace(report, data=dataclasses.replace(report.data, recipe=recipe))
    seconds = profile.parts.repeated + factor * profile.parts.divided
    return dataclasses.replace(profile, first=report, last=report, step_seconds=seconds)
