"""A page that compares strategies: a table, and their losses over time and over samples."""

from __future__ import annotations

import html
from collections.abc import Sequence
from dataclasses import dataclass, field

from stretto.monitoring.charts import COLOURS, Axis, Chart, Line
from stretto.monitoring.web_server import page_style

WIDTH, HEIGHT = 560, 324
Curve = Sequence[tuple[float, int, float]]


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedRun:
    """One strategy: its results as text, and for each run a curve of (seconds, samples, loss).

    Attributes:
        missed: the number of runs that did not reach their target.
    """

    strategy: str
    accuracy: str = ""
    seconds: str = ""
    samples: str = ""
    sent: str = ""
    ideal: str = ""
    curves: Sequence[Curve] = field(default_factory=list)
    failed: str = ""
    missed: int = 0


def comparison_page(title: str, runs: Sequence[ComparedRun], findings: Sequence[str] = ()) -> str:
    """Return the page as HTML that needs no other files. ``findings``: sentences on what the table shows."""
    sentences = "".join(f"<p>{html.escape(sentence)}</p>" for sentence in findings)
    rows = "".join(_row(run, COLOURS[i % len(COLOURS)]) for i, run in enumerate(runs))
    heads = "".join(
        f'<th scope="col" class="n">{name}</th>'
        for name in ("accuracy, %", "seconds", "samples", "kB a step", "times the ideal")
    )
    return f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,"><title>{html.escape(title)} - Stretto</title>
<style>{page_style()} @media (min-width: 62rem) {{ .half {{ grid-column: span 6; }} }}</style>
<header><h1>{html.escape(title)}</h1></header>
<main>
<section><div class="scroll"><table><thead><tr><th scope="col">strategy</th>{heads}</tr></thead>
<tbody>{rows}</tbody></table></div>{sentences}
<p class="none">Medians over the seeds, with the lowest and highest value in parentheses. The charts have a line for
each seed. The ideal is the same run with a network that takes no time.</p></section>
<section class="half"><h2>Held-out loss over time</h2>{_chart(runs, 0)}</section>
<section class="half"><h2>Held-out loss over samples</h2>{_chart(runs, 1)}</section>
</main></html>
"""


def _row(run: ComparedRun, colour: str) -> str:
    name = f'<th scope="row"><ul class="key" style="margin:0"><li><i style="background:{colour}"></i>'
    missed = f' <span class="word">(runs that missed the target: {run.missed})</span>' if run.missed else ""
    name += f"{html.escape(run.strategy)}{missed}</li></ul></th>"
    if run.failed:
        return f'<tr>{name}<td colspan="5" class="word">{html.escape(run.failed)}</td></tr>'
    cells = (run.accuracy, run.seconds, run.samples, run.sent, run.ideal)
    return f"<tr>{name}" + "".join(f'<td class="n">{cell}</td>' for cell in cells) + "</tr>"


def _chart(runs: Sequence[ComparedRun], x_axis: int) -> str:
    """Return the SVG of a chart over seconds (``x_axis`` 0) or samples (1). The loss has a logarithmic scale."""
    lines = [
        Line(run.strategy, [(point[x_axis], point[2]) for point in curve], COLOURS[i % len(COLOURS)])
        for i, run in enumerate(runs)
        for curve in run.curves
    ]
    x = Axis(label=lambda value: f"{value:,.12g}" + (" s", "")[x_axis], includes=[0])
    title = f"Held-out loss of each strategy over {('time', 'samples')[x_axis]}"
    return Chart(title, lines, x, Axis(is_logarithmic=True)).svg(WIDTH, HEIGHT)
