"""Finds the one change that would save the most time."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from statistics import fmean
from typing import Final

from stretto.joined.protocol import shares
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.run_state import RunConfig
from stretto.monitoring.overview import MachineRow

_WORTH_SAYING: Final = 0.15
_REPLACE: Final = "Replace a lost machine soon, or add a spare in advance, with stretto add or stretto invite"


def advise(
    rows: Sequence[MachineRow],
    *,
    away: float,
    pausing: float,
    is_divided: bool,
    reassigns_work: bool,
    takes_turns: bool = False,
) -> str:
    """Return advice against the largest waste; empty if all are small.

    Args:
        away: the part of the machines' time in which they were lost, or their scripts did not run.
        pausing: the part that scripts have spent beyond their usual steps.
    """
    timed = [row for row in rows if row.waiting is not None and row.share]
    waiting = [row.waiting or 0.0 for row in timed] or [0.0]
    wastes = [
        (away, "machines that were lost or restarting", _REPLACE),
        (pausing, "pauses of the scripts, as for evaluating or saving", "Every machine repeats these, so make fewer"),
        (min(waiting), "exchanges", "They need a faster network, or more free CPU cores"),
    ]
    if timed and not takes_turns:
        slowest = timed[waiting.index(min(waiting))]
        remedy = _suggest_shares(rows) if is_divided else "Give it smaller batches"
        if reassigns_work:
            remedy = "More and smaller micro-batches can be assigned more evenly"
        wastes.append((fmean(waiting) - min(waiting), f"waiting for machine {slowest.name}", remedy))
    part, cause, remedy = max(wastes)
    return f"{part:.0%} of the machines' time went to {cause}. {remedy}" if part >= _WORTH_SAYING else ""


def _suggest_shares(rows: Sequence[MachineRow]) -> str:
    speeds = [row.speed or 0.0 for row in rows]
    if all(speeds) and all(row.share for row in rows):
        sizes = shares.from_speeds(speeds) or (1,) * len(rows)
        if any(abs(size / sum(sizes) / row.share - 1) > 0.05 for size, row in zip(sizes, rows, strict=True)):
            return advise_shares(speeds)
    return "Check what else runs there"


def advise_shares(speeds: Sequence[float]) -> str:
    sizes = ",".join(map(str, shares.from_speeds(speeds) or [1] * len(speeds)))
    return f"Next time use --share {sizes}; with an invitation, give each machine its own value"


def advise_last_step(config: RunConfig, step: int) -> str:
    """Spell the options of the same run with a named last step. ``--steps`` alone would divide the epochs."""
    options = config.options
    values = {
        "--steps": step,
        "--divide": division_of(config).option,
        "--strategy": options.strategy,
        "--data": None if options.data == "auto" else options.data,
        "--lr-factor": options.lr_factor,
    }
    flags = {"--trust-data": options.trusts_data, "--divide-schedule": options.divides_schedule}
    words = [word for name, value in values.items() if value is not None for word in (name, str(value))]
    return shlex.join([*words, *(name for name, is_set in flags.items() if is_set)])
