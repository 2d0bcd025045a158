"""Draws the results of all rounds as an SVG picture."""

from __future__ import annotations

import html
import math
from collections.abc import Iterator, Sequence
from typing import Final

from stretto.federated.history import Round, Spread
from stretto.monitoring.comparison_page import COLOURS

_WIDTH: Final = 640
_HEIGHT: Final = 200
_LEFT: Final = 64
_GAP: Final = 48

Line = Sequence[tuple[int, float]]
"""A result by the number of the round."""


def picture(history: Sequence[Round]) -> str:
    """Return an SVG with a chart for each result: of the server's tests, and of the clients' own evaluations.

    A dashed line shows the worst tenth of the clients, or two show both ends if it is not known which is worse.
    """
    charts = [(name, [line]) for name, line in _tests(history).items()]
    charts += [(f"{name} of the clients", lines) for name, lines in _metrics(history).items()]
    height = len(charts) * (_HEIGHT + _GAP)
    content = "".join(
        f'<g transform="translate(0 {i * (_HEIGHT + _GAP) + _GAP // 2})">{"".join(_chart(name, lines))}</g>'
        for i, (name, lines) in enumerate(charts)
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {max(height, 1)}" font-family="sans-serif" '
        f'font-size="12" role="img" aria-label="results by round"><rect width="100%" height="100%" fill="white"/>'
        f"{content}</svg>\n"
    )


def _tests(history: Sequence[Round]) -> dict[str, Line]:
    names = dict.fromkeys(name for result in history for name in result.test)
    return {name: [(r.number, r.test[name]) for r in history if name in r.test] for name in names}


def _metrics(history: Sequence[Round]) -> dict[str, list[Line]]:
    names = dict.fromkeys(name for result in history for name in result.metrics)
    return {name: _spread_lines({r.number: r.metrics[name] for r in history if name in r.metrics}) for name in names}


def _spread_lines(spreads: dict[int, Spread]) -> list[Line]:
    is_known = not any(math.isnan(spread.worst_tenth) for spread in spreads.values())
    parts = ("mean", "worst_tenth") if is_known else ("mean", "lowest_tenth", "highest_tenth")
    lines = ([(number, getattr(spread, part)) for number, spread in spreads.items()] for part in parts)
    return [[point for point in line if not math.isnan(point[1])] for line in lines]


def _chart(name: str, lines: Sequence[Line]) -> Iterator[str]:
    """Yield one chart; all lines but the first are dashed."""
    rounds, values = ([point[axis] for line in lines for point in line] for axis in (0, 1))
    first, last, low, high = min(rounds), max(rounds), min(values), max(values)
    across = (_WIDTH - _LEFT - 16) / max(last - first, 1)
    up = (_HEIGHT - 24) / (high - low or 1)
    yield f'<text x="{_LEFT}" y="4" font-weight="bold">{html.escape(name)}</text>'
    for value in dict.fromkeys((low, (low + high) / 2, high)):
        y = _HEIGHT - 8 - up * (value - low)
        yield f'<path d="M{_LEFT} {y:.1f}H{_WIDTH - 16}" stroke="#ddd"/>'
        yield f'<text x="{_LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{value:.4g}</text>'
    for number, anchor in ((first, "start"), (last, "end")):
        x = _LEFT + across * (number - first)
        yield f'<text x="{x:.1f}" y="{_HEIGHT + 8}" text-anchor="{anchor}">{number}</text>'
    for index, line in enumerate(lines):
        style = ' stroke-dasharray="5 4"' if index else ""
        points = " ".join(
            f"{_LEFT + across * (number - first):.1f},{_HEIGHT - 8 - up * (value - low):.1f}" for number, value in line
        )
        yield f'<polyline points="{points}" fill="none" stroke="{COLOURS[0]}" stroke-width="2"{style}/>'
