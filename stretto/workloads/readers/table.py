"""A table, whatever the format of its file."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import date, time
from typing import Any, Final

from stretto.errors import DataError
from stretto.workloads.readers.files import shorten

MISSING: Final = frozenset(("", "na", "n/a", "#n/a", "nan", "null", "none", "-", "?"))
"""What tables have instead of a missing number, in lower case."""
_MOST_HEADER_ROWS: Final = 4

type Record = tuple[int, list[Any]]
"""The number of the line in which a row begins, and the values of its fields."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table of texts.

    Attributes:
        name: that of the file, for messages.
        header: the first row, which usually has the names of the columns.
        rows: the other rows, all as long as the header. Empty rows between them are kept.
        lines: the number of the line in which each row begins.
        first_line: that of the header.
        separator: that of a CSV file.
        values: the header and the rows as values of JSON, if the format has types.
        files: of a table in parts, the lines before each file, and its name. ``lines`` counts through all of them.
    """

    name: str
    header: tuple[str, ...]
    rows: list[list[str]]
    lines: list[int]
    first_line: int = 1
    separator: str = ""
    values: list[list[Any]] | None = None
    files: tuple[tuple[int, str], ...] = ()

    def where(self, row: int) -> str:
        """Returns the file and the line of a row, for messages."""
        line = self.lines[row]
        before, name = next((file for file in reversed(self.files) if file[0] < line), (0, self.name))
        return f"{name}, line {line - before}"

    def column(self, index: int) -> list[str]:
        return [row[index] for row in self.rows]

    def without_names(self) -> Table:
        """Returns the table with its header as the first row of data. The columns are named by their numbers."""
        header = tuple(map(numbered, range(len(self.header))))
        values = self.values and [list(header), *self.values]
        rows, lines = [list(self.header), *self.rows], [self.first_line, *self.lines]
        return replace(self, header=header, rows=rows, lines=lines, values=values)

    def only(self, is_kept: Callable[[list[str]], object]) -> Table:
        """Returns the table with some of its rows."""
        kept = [i for i, row in enumerate(self.rows) if is_kept(row)]
        values = self.values and [self.values[0], *(self.values[1 + i] for i in kept)]
        return replace(self, rows=[self.rows[i] for i in kept], lines=[self.lines[i] for i in kept], values=values)

    def with_data(self) -> Table:
        """Returns the table without its empty rows.

        Raises:
            DataError: it has no others.
        """
        table = self.only(any)
        if not table.rows:
            raise DataError(f"{self.name} has only one row: {shorten(str(list(self.header)))}")
        return table

    def check_one_header(self, is_data: Callable[[list[str]], object]) -> None:
        """Raises DataError if the data begin only after further rows of names or units."""
        if self.rows and not is_data(self.rows[0]) and any(map(is_data, self.rows[1:_MOST_HEADER_ROWS])):
            raise DataError(
                f"{self.where(0)}: {shorten(', '.join(self.rows[0]))!r} looks like units or a second row of names; "
                "keep only one row above the data, with the names of the columns"
            )

    def named_rows(self, reserved: Sequence[str]) -> Iterator[dict[str, Any]]:
        """Yields each row by the names of the columns. A name that is repeated or ``reserved`` gets a number."""
        names = list(reserved)
        for name in self.header:
            alternatives = (f"{name}_{i}" for i in range(2, len(names) + 3))
            names.append(next(x for x in alternatives if x not in names) if name in names else name)
        for row in self.values[1:] if self.values else self.rows:
            yield dict(zip(names[len(reserved) :], row, strict=True))


def numbered(index: int) -> str:
    """Returns the name of a column in a file without names."""
    return f"column {index + 1}"


def make_table(name: str, records: Sequence[Record], separator: str = "") -> Table:
    """Returns the table of these rows, without a title and empty rows above it.

    Args:
        separator: that of a CSV file, whose fields are texts. Other formats have values of any type.

    Raises:
        DataError: all rows are empty, or a row is longer than the header.
    """
    texts = [fields if separator else list(map(as_text, fields)) for _, fields in records]
    first, *others = _filled_rows(texts, name)
    width = _width(texts[first])
    if not separator:  # no separator can be misplaced, so a longer row only has a column without a name
        width = max([width, *(_width(texts[i]) for i in others)])
    # Spreadsheets end CSV with rows of separators alone, but an empty text in quotation marks is a row.
    last = max([first, *others, *(i for i, fields in enumerate(texts) if not separator or fields == [""])])
    # An empty line is a row only where it can be an empty field.
    kept = [i for i in range(first, last + 1) if texts[i] or width == 1]
    for i in kept:
        if _width(texts[i]) > width:
            raise DataError(
                f"{name}, line {records[i][0]}: expected {width} fields separated by "
                f"{SEPARATORS.get(separator, repr(separator))}, found {_width(texts[i])}; put texts that contain the "
                "separator between quotation marks"
            )
    header, *rows = (_fit(texts[i], width, "") for i in kept)
    values = None if separator else [_fit(list(map(_as_json, records[i][1])), width, None) for i in kept]
    return Table(name, tuple(header), rows, [records[i][0] for i in kept[1:]], records[first][0], separator, values)


SEPARATORS: Final = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "vertical bars"}


def _filled_rows(rows: Sequence[list[str]], name: str) -> list[int]:
    """Returns the indices of the rows that are neither empty nor a title."""
    filled = [i for i, fields in enumerate(rows) if any(fields)]
    if not filled:
        raise DataError(f"{name} is empty; give a file with data")
    widths = Counter(_width(rows[i]) for i in filled[:1000])
    if max(widths, key=lambda width: (widths[width], width)) == 1:
        return filled
    return filled[next((at for at, i in enumerate(filled) if not _is_title(rows[i])), -1) :]


def _is_title(fields: list[str]) -> bool:
    """Returns whether a row is a title above the names. With an index, pandas names only the second of two columns."""
    return sum(map(bool, fields)) == 1 and (len(fields) != 2 or not fields[1])


def _width(fields: list[str]) -> int:
    """Returns the number of fields without empty ones at the end, which spreadsheets add."""
    width = len(fields)
    while width and not fields[width - 1]:
        width -= 1
    return width


def _fit(fields: list[Any], width: int, empty: object) -> list[Any]:
    return fields if len(fields) == width else fields[:width] + [empty] * (width - len(fields))


def as_text(value: Any) -> str:
    """Returns a value as CSV has it.

    >>> [as_text(value) for value in (None, float("nan"), " a ", 7, ["é"], date(2024, 1, 31))]
    ['', '', 'a', '7', '["é"]', '2024-01-31']
    """
    value = _as_json(value)
    if value is None:
        return ""
    return value.strip() if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _as_json(value: Any) -> Any:
    if isinstance(value, float):
        return None if math.isnan(value) else value
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, date | time):
        return str(value)
    return value if value is None or isinstance(value, str | int | list | dict) else str(value)
