"""A run of ``stretto join`` in a terminal."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Final

from rich.console import Group
from rich.table import Table
from rich.text import Text

from stretto.monitoring.overview import Evaluation, Overview, format_bytes
from stretto.monitoring.snapshot import ProgressSnapshot, format_duration

_BARS: Final = "▁▂▃▄▅▆▇█"
_COLUMNS: Final = 40


def describe_training(now: Overview, progress: ProgressSnapshot) -> str:
    if not now.round:
        return "the run has made no step"
    left = "" if now.seconds_left is None else progress.describe_time_left()
    parts = [
        f"step {now.step:,}" + (f" of {now.last_step:,}" if now.last_step else ""),
        progress.describe_epoch(),
        "" if now.trained is None else f"{now.trained:,} {now.unit}",
        left,
        f"{format_duration(now.epoch_seconds)} for each further one" if left and now.epoch_seconds else "",
        "" if now.loss is None else f"training loss {now.loss:.4g}",
        "a loss is not finite" * now.has_nonfinite_loss,
        _describe_evaluation(now.evaluation),
        "" if now.rate is None else f"learning rate {now.rate:.3g}",
    ]
    return ", ".join(filter(None, parts))


def _describe_evaluation(latest: Evaluation | None) -> str:
    if latest is None:
        return ""
    return f"evaluation loss {'not finite' if latest.loss is None else f'{latest.loss:.4g}'} at step {latest.step:,}"


def show_machines(now: Overview) -> Group:
    """Returns the speed of the run, a row for each machine, the result, and the advice."""
    table = Table("machine", "state", box=None, pad_edge=False)
    for name in ("share", "step", f"{now.unit}/s", "waiting", *(["sent"] if now.sent else [])):
        table.add_column(Text(name), justify="right")
    for row in now.machines:
        is_well = row.state not in ("absent", "lost", "failed", "stalled", "unknown")
        state = Text(row.state + ", leads" * (is_well and row.number == now.leader), style="" if is_well else "red")
        waiting = "" if row.waiting is None else f"{row.waiting:.0%}"
        own = "" if row.state == "lost" else _speed(row.speed)
        sent = [format_bytes(row.sent)] if now.sent else []
        table.add_row(Text(row.name), state, f"{row.share:.0%}", f"{row.step:,}", own, waiting, *sent)
    speed = "; overall ".join(filter(None, (f"{_speed(now.speed)} {now.unit}/s lately", now.describe_speedup())))
    below = [now.describe_traffic(), f"spare machines: {now.spares}" if now.spares else "", *now.last_lines, now.advice]
    above = [". ".join(filter(None, now.describe_fidelity())), speed if now.speed else ""]
    return Group(*map(Text, filter(None, above)), table, *map(Text, filter(None, below)))


def draw_loss(points: Sequence[tuple[float, int, float]]) -> str:
    """Returns the curve in one line, between its first and its last value.

    >>> draw_loss([(0, 0, 8.0), (1, 1, 4.0), (2, 2, 1.0)])
    'training loss: 8 █▄▁ 1'
    """
    if len(points) < 2:
        return ""
    size = -(-len(points) // _COLUMNS)
    means = [fmean(loss for *_, loss in points[i : i + size]) for i in range(0, len(points), size)]
    low, span = min(means), max(means) - min(means) or 1.0
    bars = "".join(_BARS[round((mean - low) / span * (len(_BARS) - 1))] for mean in means)
    return f"training loss: {means[0]:.3g} {bars} {means[-1]:.3g}"


def _speed(value: float | None) -> str:
    return "" if value is None else f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
