"""A run of ``stretto join`` in a terminal."""

from __future__ import annotations

from rich.console import Group
from rich.table import Table
from rich.text import Text

from stretto.monitoring.overview import Overview
from stretto.monitoring.snapshot import ProgressSnapshot, format_duration


def describe_training(now: Overview, progress: ProgressSnapshot) -> str:
    if not now.round:
        return "the training has not begun"
    left = "" if now.seconds_left is None else progress.describe_time_left()
    parts = [
        f"step {now.step:,}" + (f" of {now.last_step:,}" if now.last_step else ""),
        progress.describe_epoch(),
        "" if now.trained is None else f"{now.trained:,} {now.unit}",
        left,
        f"{format_duration(now.epoch_seconds)} for each further one" if left and now.epoch_seconds else "",
        "" if now.loss is None else f"loss in backward() {now.loss:.4g}",
        "a loss is not finite" * now.has_nonfinite_loss,
        "" if now.rate is None else f"learning rate {now.rate:.3g}",
    ]
    return ", ".join(filter(None, parts))


def show_machines(now: Overview) -> Group:
    """Returns the speed of the run, a row for each machine, the result, and the advice."""
    table = Table("machine", "state", box=None, pad_edge=False)
    for name in ("share", "step", f"{now.unit}/s", "waiting"):
        table.add_column(Text(name), justify="right")
    for row in now.machines:
        is_well = row.state not in ("absent", "lost", "failed", "stalled", "unknown")
        state = Text(row.state + ", leads" * (is_well and row.number == now.leader), style="" if is_well else "red")
        waiting = "" if row.waiting is None else f"{row.waiting:.0%}"
        table.add_row(Text(row.name), state, f"{row.share:.0%}", f"{row.step:,}", _speed(row.speed), waiting)
    speed = ", ".join(filter(None, (f"{_speed(now.speed)} {now.unit}/s", now.describe_speedup())))
    below = [f"spare machines: {now.spares}" if now.spares else "", *now.last_lines, now.advice]
    return Group(*([Text(speed)] if now.speed else []), table, *map(Text, filter(None, below)))


def _speed(value: float | None) -> str:
    return "" if value is None else f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
