"""Words a forecast."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from stretto.joined.forecast.estimates import RunEstimate
from stretto.joined.forecast.profile import ScriptProfile
from stretto.joined.protocol.layout import count_weights
from stretto.joined.protocol.reporting.reasons import explain
from stretto.monitoring.overview import format_bytes
from stretto.monitoring.snapshot import format_duration

_HEADERS: Final = ("machines", "divide", "exchange", "model", "speedup", "time", "traffic", "RAM")
_TEXT_COLUMNS: Final = range(1, 4)
_UNEVEN: Final = 0.3


def describe_script(profile: ScriptProfile) -> str:
    text = f"The script trains {count_weights(profile.slots):,} weights."
    if not profile.step_seconds:
        return text
    span = f"{profile.steps:,} steps take"
    if profile.steps_left:
        span = f"its {'remaining ' * bool(profile.first_step)}{span}"
    elif profile.steps_per_epoch:
        span = "an epoch takes"
    alone = format_duration(profile.seconds)
    pause = f" and the pause after an epoch {profile.pause.seconds:.1f} s" if profile.pause else ""
    return f"{text} A step takes {profile.step_seconds:.3g} s{pause}, so {span} {alone} alone."


def make_table(rows: Sequence[RunEstimate]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(_HEADERS, *map(_list_cells, rows), strict=True)]

    def align(cells: Sequence[str]) -> str:
        padded = (x.ljust(widths[i]) if i in _TEXT_COLUMNS else x.rjust(widths[i]) for i, x in enumerate(cells))
        return "  ".join(padded).rstrip()

    yield f"On a link of {rows[0].network}:"
    yield align(_HEADERS)
    yield from (align(_list_cells(row)) for row in rows)


def _list_cells(row: RunEstimate) -> tuple[str, ...]:
    if row.seconds is None:
        return str(row.machines), row.division, *[""] * (len(_HEADERS) - 2)
    return (
        str(row.machines),
        "-" if row.trains_alone else row.division,
        _name_exchange(row),
        "quantized" if row.model == "rounded" else row.model or "",
        f"{'< ' * row.is_upper_bound}{row.speedup:.1f}",
        format_duration(row.seconds),
        "-" if row.traffic is None else format_bytes(row.traffic),
        f"+{(row.memory or 0) / 1e9:.1f} GB",
    )


def _name_exchange(row: RunEstimate) -> str:
    if row.trains_alone:
        return "one machine trains"
    return f"{row.bits}-bit all-reduce" if row.bits else f"{row.interval} local steps"


def _explain_spares(rows: Sequence[RunEstimate]) -> Iterator[str]:
    if speedups := [row.shared_speedup for row in rows if row.shared_speedup]:
        yield f"Where one machine trains, the others are spares: sharing has a speedup of {max(speedups):.2f} at best."


def _explain_turns(profile: ScriptProfile, rows: Sequence[RunEstimate]) -> Iterator[str]:
    if any(row.has_turns for row in rows):
        yield "With turns, the script keeps its steps, but the model gets fewer and larger updates."
        yield "Not measured: the gradient noise. With too little of it, turns end sooner, but at a higher loss."
    elif profile.turn_obstacle and any(row.trains_alone for row in rows):
        yield f"The machines cannot take turns, since {profile.turn_obstacle}."
    if starts := [row.turns_after for row in rows if row.turns_after]:
        counted = "" if profile.steps_left else " The table is for later steps; --steps N counts all."
        yield f"The forecast lets turns begin after step {min(starts):,}; --divide turns takes them at once.{counted}"


def _warn_of_local_steps(profile: ScriptProfile, rows: Sequence[RunEstimate]) -> Iterator[str]:
    if local := [row for row in rows if row.has_local_steps]:
        can_share = any(profile.division_on(row.machines).allows_all_reduce for row in local)
        has_only_turns = profile.timed_division.has_only_turns and profile.is_default
        options = f"{'--divide turns ' * has_only_turns}--strategy allreduce"
        remedy = f" {options} avoids them." if can_share and profile.gradients else ""
        yield f"With local steps, a run may end worse, above all a short one at a tuned rate.{remedy}"


def _explain_errors(profile: ScriptProfile, rows: Sequence[RunEstimate]) -> Iterator[str]:
    recipe = profile.last.data.recipe
    is_any_refused = any(row.is_refused for row in rows)
    if failed := profile.slices.failed:
        yield f"The script has failed on 1/{1 / failed:.0f} of a batch, as with a fixed batch size; see its output."
    elif is_any_refused and not recipe.generates:
        yield "Divided epochs cannot resume this checkpoint. For more machines, add --divide steps."
    elif is_any_refused:
        yield f"A step has prompts for only {recipe.micro_batches} machines. For more, accumulate more."


def list_caveats(profile: ScriptProfile, rows: Sequence[RunEstimate]) -> Iterator[str]:
    unseen = "start, saving and other pauses" if profile.pause else "start, evaluation and saving"
    yield f"Not measured: the script's {unseen}. Machines are like this one, and reach each other."
    yield from _explain_spares(rows)
    dividing = [row for row in rows if not (row.is_refused or row.divides_nothing or row.trains_alone)]
    divisions = [profile.division_named(row.division) for row in dividing]
    recipe = profile.last.data.recipe
    if any(row.is_upper_bound for row in rows):
        yield "Not measured, where the speedup has <: a smaller batch. On a GPU, it may take almost as long."
    if profile.timed_division.option != "steps" and profile.reason:
        yield f"The steps cannot be shared, since {explain(profile.reason)}."
    yield from _explain_turns(profile, rows)
    yield from _warn_of_local_steps(profile, rows)
    if any(division.shrinks_batches for division in divisions) and profile.has_batch_norm:
        yield "With slices, batch norm sees only a part of each batch, as under DDP."
    if any(division.has_shards for division in divisions) and not recipe.steps:
        yield "Divided epochs gain only if the script ends by epochs. If it ends after N steps, plan with --steps N."
    yield from _explain_errors(profile, rows)
    if any(row.divides_nothing for row in rows):
        yield "Nothing is divided, since shorter epochs would save no steps."
    repeats_most = not recipe.framework and profile.parts.repeated > profile.parts.divided
    if repeats_most:
        yield "Most of a step is spent outside the model, and each machine would repeat that."
    if repeats_most or any(row.divides_nothing for row in rows):
        yield "If the script divides its batches by WORLD_SIZE, stretto torchrun runs it on several machines."
    if profile.parts.spread * recipe.micro_batches > _UNEVEN * profile.parts.divided > 0:
        yield "The micro-batches take uneven times, and each all-reduce waits for the slowest machine."
    if profile.deviation:
        yield f"The model differs even with an all-reduce, since {explain(profile.deviation)}."
    if profile.step_seconds and not profile.is_warm:
        yield "The times are rough: the script came to a save or to the end of an epoch before it was warm."
