"""Line charts as SVG, for pages without scripts and for pictures. The page of a run draws its own in the browser."""

from __future__ import annotations

import html
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

COLOURS: Final = ("#4f7fe0", "#e8a02f", "#dc5a55", "#52a8a0", "#5aa64b", "#d873b0", "#9a6bd8", "#8a8f98")
_LEFT, _TOP, _BOTTOM, _HEAD, _MARGIN = 56, 8, 32, 28, 12
_MOST_TICKS: Final = 6
type _Range = tuple[float, float]
type _Place = Callable[[float], float]


class Line(NamedTuple):
    """Points (x, y). A point that the axes cannot show, such as NaN, interrupts the line."""

    name: str
    points: Sequence[tuple[float, float]]
    colour: str = COLOURS[0]
    is_dashed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Axis:
    """An axis.

    Attributes:
        label: returns the text for a value.
        includes: values that it covers beside those of the lines.
        unit: if not 0, ticks are whole multiples of it.
    """

    label: Callable[[float], str] = lambda value: f"{value:,.4g}" if abs(value) < 1000 else f"{value:,.0f}"
    is_logarithmic: bool = False
    includes: Sequence[float] = ()
    unit: float = 0

    def shows(self, value: float) -> bool:
        return math.isfinite(value) and (value > 0 or not self.is_logarithmic)

    def fit(self, values: Iterable[float]) -> tuple[Callable[[float], float], list[float]]:
        """Return a function that gives the place of a value from 0 to 1, and the values of the ticks."""
        scale: Callable[[float], float] = math.log if self.is_logarithmic else float
        shown = [*values, *self.includes]
        low, high = min(shown), max(shown)
        is_wide = self.is_logarithmic and high >= 10 * low
        ticks = _logarithmic_ticks(low, high) if is_wide else _even_ticks(low, high, self.unit)
        return lambda value: (scale(value) - scale(low)) / (scale(high) - scale(low) or 1.0), ticks


def _round_numbers(low: float, high: float) -> list[float]:
    """Return 1, 2 and 5 times the powers of ten, from ``low`` to ``high``."""
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    return [x for power in powers for digit in (1, 2, 5) if low <= (x := float(f"{digit}e{power}")) <= high]


def _logarithmic_ticks(low: float, high: float) -> list[float]:
    """Return round numbers, or only some powers of ten.

    >>> _logarithmic_ticks(0.15, 2.3), _logarithmic_ticks(0.003, 40)
    ([0.2, 0.5, 1.0, 2.0], [0.01, 0.1, 1.0, 10.0])
    """
    ticks = _round_numbers(low, high)
    powers = [x for x in ticks if f"{x:e}".startswith("1")]
    return ticks if len(ticks) <= _MOST_TICKS else powers[:: math.ceil(len(powers) / _MOST_TICKS)]


def _even_ticks(low: float, high: float, unit: float) -> list[float]:
    """Return the multiples of a round step.

    >>> _even_ticks(0, 2.9, 0), _even_ticks(0, 167, 24), _even_ticks(7, 7, 0)
    ([0.0, 1.0, 2.0], [0.0, 48.0, 96.0, 144.0], [7])
    """
    if math.isclose(low, high):
        return [low]
    least = max(unit, (high - low) / (_MOST_TICKS - 1)) / (unit or 1)
    step = _round_numbers(least, 3 * least)[0] * (unit or 1)
    return [step * i for i in range(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)]


@dataclass(frozen=True, slots=True)
class Chart:
    """Lines with common axes. ``title`` is what a screen reader says, and the heading in a :func:`picture`.

    Attributes:
        shaded: ranges of x that have a gray background.
    """

    title: str
    lines: Sequence[Line]
    x: Axis = Axis()
    y: Axis = Axis()
    shaded: Sequence[_Range] = ()

    def svg(self, width: int, height: int) -> str:
        """Return an SVG element for a page with the common style sheet."""
        return _svg(self.title, width, height, self.draw(width, height))

    def draw(self, width: int, height: int) -> Iterator[str]:
        """Yield the elements of the chart."""
        points = [point for line in self.lines for point in line.points if self._shows(point)]
        if not points:
            yield f'<text x="{_LEFT}" y="{height // 2}">no values were recorded</text>'
            return
        (across, x_ticks), (up, y_ticks) = self.x.fit(x for x, _ in points), self.y.fit(y for _, y in points)

        def x_of(value: float) -> float:
            return _LEFT + (width - _LEFT) * across(value)

        def y_of(value: float) -> float:
            return height - _BOTTOM - (height - _BOTTOM - _TOP) * up(value)

        for value in y_ticks:
            yield f'<path d="M{_LEFT} {y_of(value):.1f}H{width}" stroke="#8a8f98" stroke-opacity=".3"/>'
            yield _text(_LEFT - 6, y_of(value) + 4, "end", self.y.label(value))
        yield from _shades(self.shaded, x_of, height)
        yield from _x_labels(self.x, x_ticks, x_of, width, height)
        for line in self.lines:
            style = (
                f'fill="none" stroke="{line.colour}" stroke-width="1.8"' + ' stroke-dasharray="5 4"' * line.is_dashed
            )
            for is_shown, part in groupby(line.points, self._shows):
                if is_shown:
                    path = " ".join(f"{x_of(x):.1f},{y_of(y):.1f}" for x, y in part)
                    yield f'<polyline points="{path}" {style}><title>{html.escape(line.name)}</title></polyline>'

    def _shows(self, point: tuple[float, float]) -> bool:
        return self.x.shows(point[0]) and self.y.shows(point[1])


@dataclass(frozen=True, slots=True)
class Lanes:
    """Rows of bars, each with its name above it. With the same ``x``, they line up with a :class:`Chart`."""

    title: str
    bars: Mapping[str, Sequence[_Range]]
    x: Axis = Axis()
    shaded: Sequence[_Range] = ()

    def svg(self, width: int, row_height: int) -> str:
        """Return an SVG element for a page with the common style sheet."""
        height = row_height * len(self.bars) + _BOTTOM
        across, ticks = self.x.fit(x for ranges in self.bars.values() for ends in ranges for x in ends)

        def x_of(value: float) -> float:
            return _LEFT + (width - _LEFT) * across(value)

        parts = [*_shades(self.shaded, x_of, height), *_x_labels(self.x, ticks, x_of, width, height)]
        for row, (name, ranges) in enumerate(self.bars.items()):
            top = row * row_height
            parts.append(_text(_LEFT, top + 14, "start", name))
            parts += (_box(ends, x_of, top + 19, row_height - 23, f'fill="{COLOURS[0]}"') for ends in ranges)
        return _svg(self.title, width, height, parts)


def _svg(title: str, width: int, height: int, parts: Iterable[str]) -> str:
    return f'<svg viewBox="0 0 {width} {height}" role="img" aria-label="{html.escape(title)}">{"".join(parts)}</svg>'


def _x_labels(axis: Axis, ticks: Iterable[float], x_of: _Place, width: int, height: int) -> Iterator[str]:
    for value in ticks:
        anchor = "end" if x_of(value) > width - 4 * len(axis.label(value)) else "middle"
        yield f'<path d="M{x_of(value):.1f} {height - _BOTTOM}v6" stroke="#8a8f98"/>'
        yield _text(x_of(value), height - 8, anchor, axis.label(value))


def _shades(ranges: Iterable[_Range], x_of: _Place, height: int) -> Iterator[str]:
    return (_box(ends, x_of, 0, height - _BOTTOM, 'fill="#8a8f98" fill-opacity=".16"') for ends in ranges)


def _box(ends: _Range, x_of: _Place, top: float, height: float, style: str) -> str:
    left, right = map(x_of, ends)
    return f'<rect x="{left:.1f}" y="{top}" width="{max(1.0, right - left):.1f}" height="{height}" {style}/>'


def picture(
    charts: Sequence[Chart], width: int, height: int, *, columns: int = 1, has_key: bool = False, note: str = ""
) -> str:
    """Return an SVG file with a grid of charts of this size, the names of the lines if it ``has_key``, and a note."""
    names = {line.name: line.colour for chart in charts for line in chart.lines} if has_key else {}
    parts, left = [], _LEFT
    for name, colour in names.items():
        parts += [f'<path d="M{left} 14h16" stroke="{colour}" stroke-width="2"/>', _text(left + 20, 18, "start", name)]
        left += 36 + 7 * len(name)
    top, wide, tall = _HEAD * has_key, width + _MARGIN, height + _HEAD
    for number, chart in enumerate(charts):
        row, column = divmod(number, columns)
        parts.append(f'<g transform="translate({column * wide} {top + row * tall + _HEAD})">')
        parts += [
            f'<g font-weight="bold">{_text(_LEFT, -6, "start", chart.title)}</g>',
            *chart.draw(width, height),
            "</g>",
        ]
    bottom = top + math.ceil(len(charts) / columns) * tall
    parts += [_text(_LEFT, bottom + 16, "start", note)] * bool(note)
    size = f"{max(left, columns * wide)} {max(1, bottom + _HEAD * bool(note))}"
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {size}" font-family="sans-serif" font-size="12">'
    return "\n".join((head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"))


def _text(x: float, y: float, anchor: str, text: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{html.escape(text)}</text>'
