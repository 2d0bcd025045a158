"""Draws the results of ``time_to_loss.py`` at 1 Gbit/s as the bar chart of the README."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final
from xml.sax.saxutils import escape

_WIDTH: Final = 720
_LEFT: Final = 230
_FULL_BAR: Final = 300
"""The length of the bar of the script alone."""
_LONGEST_BAR: Final = 420
_ROW: Final = 18
_COLORS: Final = {"--fastest": "#0969da", "stretto": "#80ccff"}
_GRAY: Final = "#afb8c1"

Times = Mapping[str, Mapping[str, float]]
"""By training and by system: the time to the loss, as a part of the time alone."""


def _draw_rows(times: Times) -> Iterator[str]:
    for training, systems in times.items():
        yield f'<text x="10" y="13" font-weight="bold">{escape(training)}</text>'
        for system, part in systems.items():
            color = next((color for word, color in _COLORS.items() if word in system), _GRAY)
            length = min(_LONGEST_BAR, round(part * _FULL_BAR))
            cut = " (cut off)" if part * _FULL_BAR > _LONGEST_BAR else ""
            yield (
                f'<text x="{_LEFT - 8}" y="13" text-anchor="end">{escape(system)}</text>'
                f'<rect x="{_LEFT}" y="2" width="{length}" height="14" fill="{color}"/>'
                f'<text x="{_LEFT + 6}" y="13" fill="{"#fff" if "--fastest" in system else "#1f2328"}">'
                f"{part:.0%}{cut}</text>"
            )


def draw(title: str, times: Times) -> str:
    """Return the text of an SVG file."""
    rows = [f'<g transform="translate(0 {_ROW * place})">{row}</g>' for place, row in enumerate(_draw_rows(times), 2)]
    height = _ROW * (len(rows) + 3)
    alone = _LEFT + _FULL_BAR
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" font-family="sans-serif" '
        'font-size="12" fill="#1f2328">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="10" y="20" font-size="14">{escape(title)}</text>',
        *rows,
        f'<path d="M{alone} {2 * _ROW}V{height - _ROW}" stroke="#1f2328" stroke-dasharray="3"/>',
        f'<text x="{alone}" y="{height - 4}" text-anchor="middle">the script alone</text>',
        "</svg>",
    ]
    return "\n".join(lines) + "\n"
