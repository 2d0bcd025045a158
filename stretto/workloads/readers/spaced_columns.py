"""Reads tables with spaces between their columns. A field that has spaces is between quotation marks, or is a time."""

from __future__ import annotations

import re
from typing import Final

from stretto.errors import DataError
from stretto.workloads.phases import tracked
from stretto.workloads.readers.table import SEPARATORS, Record, Table, make_table

SPACE: Final = " "
_QUOTED: Final = re.compile(r'"(?:[^"]|"")*"(?!\S)')
_TIME: Final = r"\d+[-./]\w+[-./]\d+ +\d+:\d\S*(?: [AP]M\b)?"
_FIELDS: Final = (re.compile(rf"{_QUOTED.pattern}|{_TIME}|\S+"), re.compile(rf"{_QUOTED.pattern}|\S+"))
"""A date and its hour are one field, unless the header names both."""
_REGULAR: Final = 0.8
"""This share of the first lines must be as wide as the very first. The others are then errors."""


def parse_spaced(text: str, name: str) -> Table | None:
    """Returns the table, or None if the text has another separator or no regular columns.

    Raises:
        DataError: a row has more or fewer fields. Spaces do not show which one is missing.
    """
    field = _find_field([line for line in text[:100_000].splitlines()[:50] if line.strip()])
    if field is None:
        return None
    lines = re.split(r"\r\n?|\n", text)
    rows = (list(map(_unquote, field.findall(line))) for line in tracked(lines, f"reading {name}", len(lines)))
    records = [(line, fields) for line, fields in enumerate(rows, 1) if fields]
    _check_widths(records, name)
    return make_table(name, records, SPACE)


def _find_field(sample: list[str]) -> re.Pattern[str] | None:
    are_separated = [not SEPARATORS.keys().isdisjoint(_QUOTED.sub("", line)) for line in sample]
    if 2 * sum(are_separated) >= len(sample) or are_separated[0]:
        return None
    for field in _FIELDS:
        widths = [len(field.findall(line)) for line in sample]
        if widths[0] > 1 and widths.count(widths[0]) >= _REGULAR * len(widths):
            return field
    return None


def _unquote(field: str) -> str:
    return field[1:-1].replace('""', '"').strip() if _QUOTED.fullmatch(field) else field


def _check_widths(records: list[Record], name: str) -> None:
    width = len(records[0][1])
    for line, fields in records:
        if len(fields) != width:
            raise DataError(
                f"{name}, line {line}: expected {width} fields separated by spaces, found {len(fields)}; put texts "
                'with spaces between quotation marks, and write "" for an empty field'
            )
