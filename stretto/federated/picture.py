"""Draws the results of all rounds as an SVG picture."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from stretto.federated.history import Round
from stretto.monitoring import charts
from stretto.monitoring.charts import Axis, Chart, Line

_WIDTH: Final = 628
_HEIGHT: Final = 220
_ROUNDS: Final = Axis(unit=1)


def picture(history: Sequence[Round]) -> str:
    """Return an SVG with a chart for each result: of the server's tests, and of the clients' own evaluations.

    A dashed line shows the worst tenth of the clients, or two show both ends if it is not known which is worse.
    """
    return charts.picture([*_tests(history), *_metrics(history)], _WIDTH, _HEIGHT)


def _tests(history: Sequence[Round]) -> Iterator[Chart]:
    for name in dict.fromkeys(name for result in history for name in result.test):
        yield Chart(name, [Line(name, [(r.number, r.test[name]) for r in history if name in r.test])], _ROUNDS)


def _metrics(history: Sequence[Round]) -> Iterator[Chart]:
    for name in dict.fromkeys(name for result in history for name in result.metrics):
        spreads = {r.number: r.metrics[name] for r in history if name in r.metrics}
        is_known = not any(math.isnan(spread.worst_tenth) for spread in spreads.values())
        lines = []
        for part in ("mean", "worst_tenth") if is_known else ("mean", "lowest_tenth", "highest_tenth"):
            points = [(number, getattr(spread, part)) for number, spread in spreads.items()]
            known = [point for point in points if not math.isnan(point[1])]
            lines.append(Line(part.replace("_", " "), known, is_dashed=part != "mean"))
        yield Chart(f"{name} of the clients", lines, _ROUNDS)
