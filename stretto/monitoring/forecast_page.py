"""A page with charts of an hourly forecast and of what came true."""

from __future__ import annotations

import html
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

from stretto.monitoring.charts import COLOURS, Axis, Chart, Line
from stretto.monitoring.web_server import page_style

WIDTH, HEIGHT = 1120, 324
DETAIL = 14 * 24
"""Hours of the first chart."""


def forecast_page(title: str, summary: str, begin: datetime, lines: Mapping[str, Sequence[float]]) -> str:
    """Returns the page as HTML that needs no other files.

    Args:
        begin: the first hour.
        lines: the values of each hour, by the name of the line; NaN if there is none.
    """
    key = "".join(
        f'<li><i style="background:{colour}"></i>{html.escape(name)}</li>'
        for name, colour in zip(lines, COLOURS, strict=False)
    )
    hours = max(map(len, lines.values()))
    latest = {name: values[-DETAIL:] for name, values in lines.items()}
    return f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,"><title>{html.escape(title)} - Stretto</title>
<style>{page_style()}</style>
<header><h1>{html.escape(title)}</h1><p id="facts">{html.escape(summary)}</p></header>
<main>
<section><h2>The last days</h2>{_chart(begin + timedelta(hours=max(0, hours - DETAIL)), latest)}
<ul class="key">{key}</ul></section>
<section><h2>All test data</h2>{_chart(begin, lines)}<ul class="key">{key}</ul></section>
</main></html>
"""


def _chart(begin: datetime, lines: Mapping[str, Sequence[float]]) -> str:
    """Returns the SVG of a chart over time."""
    drawn = [Line(name, list(enumerate(lines[name])), colour) for name, colour in zip(lines, COLOURS, strict=False)]
    days = Axis(label=lambda hours: f"{begin + timedelta(hours=round(hours)):%Y-%m-%d}", includes=[0], unit=24)
    return Chart(" and ".join(lines), drawn, days).svg(WIDTH, HEIGHT)
