"""A page that shows what agents did on a changing network, beside runs with fixed strategies, on one time axis."""

from __future__ import annotations

import html
from collections.abc import Iterator, Sequence
from typing import Final

from stretto.autotune.choices_story import Story, Timeline, describe_rate, in_words
from stretto.monitoring.charts import COLOURS, Axis, Chart, Lanes, Line
from stretto.monitoring.web_server import page_style

_WIDTH: Final = 1120
_LOW, _HIGH, _LANE = 116, 220, 36
"""The heights of a small chart, of a large one, and of the row of a strategy."""
_NETWORK: Final = COLOURS[-1]
_STYLE: Final = (
    "svg { min-width: 50rem; } h2 { margin: .5rem 0 0; } section p { margin: .3rem 0; } th, td { white-space: normal; }"
)


def choices_page(story: Story) -> str:
    """Return the page as HTML that needs no other files."""
    sentences = "".join(f"<li>{html.escape(sentence)}</li>" for sentence in story.sentences())
    return f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,"><title>Agents choose how to synchronize - Stretto</title>
<style>{page_style()} {_STYLE}</style>
<header><h1>Agents choose how to synchronize</h1>
<p id="facts">Each agent is a process that trains a copy of one model on its part of the data. To keep the copies
together, the agents exchange what they have learned over a network. Their strategy says how often, and how exactly.
With {html.escape(story.chosen.strategy)}, they choose it themselves while they train.</p></header>
<main>
<section><ol id="story">{sentences}</ol></section>
<section>{"".join(_panels(story))}</section>
<section><div class="scroll">{_table(story)}</div>
<p class="none">One run each, with the same model, data, steps and network. A lower test loss is better. Rare or
compressed exchanges change what the model learns, so compare the results as well as the times.</p></section>
</main></html>
"""


def _panels(story: Story) -> Iterator[str]:
    own, end = story.chosen, max(run.seconds for run in story.runs)
    time = Axis(label=lambda seconds: f"{seconds:g} s", includes=[0, end])
    shaded = [(story.slow_from, min(story.slow_until, end))]
    estimates = [(review.at, review.rate) for review in own.reviews if review.rate]
    known = [rate for _, rate in (*story.rates, *estimates)]
    rates = Axis(label=_short_rate, is_logarithmic=True, includes=[min(known) / 2, max(known)])
    percent = Axis(label=lambda share: f"{share:.0%}", includes=[0, 1])

    def chart(title: str, lines: Sequence[Line], y: Axis, height: int = _LOW) -> str:
        return _figure(title, Chart(title, lines, time, y, shaded).svg(_WIDTH, height), lines)

    link = Line("the link", _stairs(story.rates, end), _NETWORK)
    yield "<h2>1. What the network did</h2>"
    yield chart("The rate of the link, in bits per second. It is slow in the shaded time.", [link], rates)
    yield "<h2>2. What the agents measured</h2>"
    measured = [link._replace(is_dashed=True), Line("their estimate", _stairs(estimates, own.seconds))]
    yield chart(
        "Its rate at each review. Only an exchange that fills the link shows it, so it can be far off.", measured, rates
    )
    waiting = [Line(story.name(run), run.waiting, color) for run, color in zip(story.runs, COLOURS, strict=False)]
    yield chart("The share of the time that they waited instead of training.", waiting, percent)
    yield "<h2>3. What they chose</h2>"
    lanes = Lanes(
        "The strategy in use. Now and then they try another one, to find out whether it learns more.",
        _lanes(own),
        time,
        shaded,
    )
    yield _figure(lanes.title, lanes.svg(_WIDTH, _LANE))
    yield "<h2>4. What that gained</h2>"
    steps = [Line(story.name(run), run.steps, color) for run, color in zip(story.runs, COLOURS, strict=False)]
    yield chart("The steps trained so far. A steeper line is a faster training.", steps, Axis(includes=[0]), _HIGH)


def _figure(caption: str, svg: str, lines: Sequence[Line] = ()) -> str:
    names = (f'<li><i style="background:{line.colour}"></i>{html.escape(line.name)}</li>' for line in lines)
    key = f'<ul class="key" style="margin:0">{"".join(names)}</ul>' if len(lines) > 1 else ""
    return f'<div class="head"><p class="none">{html.escape(caption)}</p>{key}</div><div class="scroll">{svg}</div>'


def _stairs(changes: Sequence[tuple[float, float]], end: float) -> list[tuple[float, float]]:
    """Return the points of a line that keeps each value until the next one."""
    shown = [(at, value) for at, value in changes if at < end]
    ends = [*(at for at, _ in shown[1:]), end]
    return [(x, value) for (at, value), until in zip(shown, ends, strict=False) for x in (at, until)]


def _lanes(run: Timeline) -> dict[str, list[tuple[float, float]]]:
    lanes = dict[str, list[tuple[float, float]]]()
    for span in run.spans:
        lanes.setdefault(f"{span.strategy}: {in_words(span.strategy)}", []).append((span.begin, span.end))
    return lanes


def _short_rate(bits: float) -> str:
    return describe_rate(bits).removesuffix("bit/s")


def _table(story: Story) -> str:
    names = ("seconds", "steps on the slow link", "test loss", "test accuracy")
    heads = "".join(f'<th scope="col" class="n">{name}</th>' for name in names)
    rows = "".join(_row(story, run) for run in story.runs)
    return f'<table><thead><tr><th scope="col">run</th>{heads}</tr></thead><tbody>{rows}</tbody></table>'


def _row(story: Story, run: Timeline) -> str:
    name = story.name(run) + ("" if run is story.chosen else f" ({in_words(run.strategy)})")
    cells = f"{run.seconds:.1f}", f"{story.slow_steps(run):,.0f}", f"{run.loss:.3f}", f"{run.accuracy:.1%}"
    return f'<tr><th scope="row">{html.escape(name)}</th>' + "".join(f'<td class="n">{x}</td>' for x in cells) + "</tr>"
