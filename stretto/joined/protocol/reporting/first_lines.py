"""The first line of a run: how the machines divide it, and which model that trains."""

from __future__ import annotations

from collections.abc import Iterator

from stretto.core.user_messages import Detail
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.rates import full_factor, has_default_factor
from stretto.joined.protocol.reporting.reasons import explain
from stretto.joined.protocol.reporting.sync_modes import describe_sync_mode, summarize_sync_mode
from stretto.joined.protocol.run_state import RunConfig


def describe_start(plan: Plan, config: RunConfig, weights: int) -> Iterator[Detail | str]:
    """Yield that line, its details, and any warning."""
    division = division_of(config)
    if plan.state.use.trainer is not None:
        yield Detail(f"one machine trains {weights:,} weights. After a crash, its script continues from the last save")
        return
    first = plan.participants[0].report
    words = division.describe(first)
    present = len(plan.participants)
    machines = f"{present} of {config.machines} machines" if present < config.machines else f"{present} machines"
    makes_fewer_steps = first.data.is_divided and division.has_shards and not plan.state.last_step
    factor = describe_factor(config, makes_fewer_steps=makes_fewer_steps, max_shortening=first.data.max_shortening)
    model = ""
    if (deviation := find_first_deviation(plan, config)) is not None:
        verb = "may" if deviation.is_doubt else "will"
        model = f", but the model {verb} not be that of one machine: {explain(deviation)}"
    elif division.allows_all_reduce:
        model = f" and {summarize_sync_mode(plan.state, config)}"
    yield _join("; ", _join(". ", f"{machines} {words.work}{model}", words.caveat), factor)

    strategy = "" if config.is_default else f", with {config.strategy}"
    mode = describe_sync_mode(plan.state, config) if division.allows_all_reduce and deviation is None else ""
    summary = _join("; ", f"{machines} train {weights:,} weights together{strategy}", mode)
    yield Detail(_join(". ", summary, words.detail))
    if words.warning:
        yield words.warning


def find_first_deviation(plan: Plan, config: RunConfig) -> Reason | None:
    """Return why an all-reduce will not train the script's own model, if the first steps have shown that."""
    if not plan.is_exact or plan.state.use.trainer is not None:
        return None
    found = [plan.state.all_reduce.deviation, *(one.report.deviation for one in plan.participants)]
    if division_of(config).shrinks_batches and plan.participants[0].report.data.recipe.slices_batch_norm:
        found.append(because(Cause.SLICED_BATCH_NORM))
    return next(filter(None, found), None)


def _join(separator: str, *parts: str) -> str:
    return separator.join(filter(None, parts))


def describe_factor(config: RunConfig, *, makes_fewer_steps: bool, max_shortening: int = 0) -> str:
    """Describe the factor on the learning rates; nothing if they stay as they are."""
    options = config.options
    if options.lr_factor not in (None, 1):
        return f"all learning rates are multiplied by {options.lr_factor:g}"
    if max_shortening == 1 or not has_default_factor(options, is_divided=makes_fewer_steps):
        return ""
    shares = config.all_shares
    factor = full_factor(shares, max_shortening)
    return f"optimizers like Adam get {factor:.3g} times their rate"
