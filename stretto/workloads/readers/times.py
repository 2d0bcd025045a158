"""Reads the times of a table: in any usual format, from one column or from several."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import partial
from itertools import pairwise
from typing import Final

from dateutil import parser

from stretto.errors import DataError
from stretto.workloads.readers.choices import NONE, Choices, Role, named_column, simplify
from stretto.workloads.readers.files import shorten
from stretto.workloads.readers.table import Table

HOUR: Final = timedelta(hours=1)
TIME: Final = "time"
"""The role of the columns. Several are joined with ``+``: a date and an hour, or year, month, day and hour."""

_NAMES: Final = ("timestamp", "datetime", "date time", "time", "date", "ds", "dteday", "datum", "zeit")
_HOUR: Final = Role(TIME, ("hour", "hr", "time", "uhrzeit", "stunde", "heure", "hora", "ora"))
_DATE_PARTS: Final = (("year", "yr", "jahr"), ("month", "mo", "monat"), ("day", "dy", "tag"), _HOUR.usual)
_END_OF_DAY: Final = re.compile(r"(?<=\d[ T])24(?=([:.]00){0,2}($|[Z+-]))")
_REWRITES: Final = (
    (re.compile(r"(^\d{8}(?=\d\d$)|\d(?= )) ?(\d\d?)$"), r"\1 \2:00"),
    (re.compile(r" (\d\d?)\.(\d\d)\.(\d\d)$"), r" \1:\2:\3"),
    (re.compile(r"(GMT|UTC)(?=[-+])"), ""),
)
"""What dateutil does not read, or reads otherwise: an hour alone, ``13.00.00``, and the sign of ``GMT+1``."""
_NUMBER: Final = re.compile(r"[-+]?(?!\d{8}$)\d+([.,]\d+)?")
"""dateutil takes many numbers for dates. Only those like ``20240131`` are."""
_NO_DATE: Final = datetime(4, 1, 1)
"""dateutil takes from it what a text lacks."""
_EARLIEST_SECOND: Final = 10**8
"""Smaller numbers are not seconds since 1970."""
_DAY_ZERO: Final = datetime(1899, 12, 30)
"""Spreadsheets count days from it."""

type _Parse = Callable[[str], datetime]


def is_time(text: str) -> bool:
    return next(_parsers(text, day_numbers=False), None) is not None


def read_times(table: Table, choices: Choices = NONE) -> tuple[list[int], list[datetime]]:
    """Returns the indices of the columns with the times, and the times. Those with an offset from UTC keep it.

    Raises:
        DataError: there is no such column, or a time is invalid.
    """
    columns = _chosen_columns(table, choices) or _find_columns(table)
    times = _parse_all(_joined(table, columns), table)
    odd = next((i for i, time in enumerate(times) if (time.tzinfo is None) != (times[0].tzinfo is None)), None)
    if odd is not None:
        raise DataError(f"{table.where(odd)}: only some times have an offset such as +01:00; give all or none one")
    return columns, times


def _chosen_columns(table: Table, choices: Choices) -> list[int]:
    """Returns the columns that the user has named, or those of the training if the table has them."""
    given = choices.get(TIME) or ""
    names = [given] if given in table.header else given.split("+")
    if TIME not in choices.named and not (given and set(names) <= set(table.header)):
        return []
    if len(names) not in (1, 2, 4):
        raise DataError(f"--use time={given}: name one column, DATE+HOUR, or YEAR+MONTH+DAY+HOUR")
    return [named_column(table, TIME, name) for name in names]


def _find_columns(table: Table) -> list[int]:
    """Returns the columns with the times. Those with usual names come first."""
    header, first = list(map(simplify, table.header)), table.rows[0]
    named = [i for name in _NAMES for i, words in enumerate(header) if name in (words, *words.split())]
    parts = [header.index(found[0]) for names in _DATE_PARTS if (found := [x for x in names if x in header])]
    fitting = [i for i in named if next(_parsers(first[i]), None)]
    if not fitting and len(parts) == len(_DATE_PARTS) and is_time(_joined(table, parts)[0]):
        return parts
    column = next(iter(fitting or [i for i, text in enumerate(first) if is_time(text)]), None)
    if column is None:
        raise DataError(
            f"{table.where(0)}: no column has a time such as 2024-01-31 13:00, found {shorten(', '.join(first))}; "
            "write the times like that, or name their columns with --use time=COLUMN"
        )
    hour = NONE.find(table, _HOUR, [column]) if _has_only_dates(table.column(column)) else None
    return [column] if hour is None else [column, hour]


def _has_only_dates(texts: Sequence[str]) -> bool:
    return len(set(texts)) < len(texts) and not any(":" in _date(text) for text in texts[:100])


def _date(text: str) -> str:
    """Returns a date without the midnight that workbooks add."""
    return text.removesuffix(" 00:00:00")


def _joined(table: Table, columns: Sequence[int]) -> list[str]:
    """Returns the time of each row as one text. An empty hour makes it invalid, and not midnight."""
    if len(columns) == 1:
        return table.column(columns[0])
    fields = ([row[i].removesuffix(".0") for i in columns] for row in table.rows)
    return [f"{_date('-'.join(day))} {hour.zfill(2) if hour else '?'}" for *day, hour in fields]


def _parsers(text: str, *, day_numbers: bool = True) -> Iterator[_Parse]:
    """Yields the functions that parse ``text`` as a time. ``day_numbers`` could be values as well."""
    dates: list[_Parse] = [partial(_parse_date, is_day_first=is_day_first) for is_day_first in (False, True)]
    numbers: list[_Parse] = [_parse_seconds, _parse_day_number] if day_numbers else [_parse_seconds]
    for parse in dates + numbers:
        try:
            _parse(parse, text)
        except ValueError, OverflowError:
            continue
        yield partial(_parse, parse)


def _parse(parse: _Parse, text: str) -> datetime:
    """Also parses hour 24, which ends a day."""
    text, days = _END_OF_DAY.subn("00", text)
    return parse(text) + timedelta(days)


def _parse_date(text: str, *, is_day_first: bool) -> datetime:
    """Parses a date, with or without a time. The name of a time zone other than UTC is ignored."""
    for form, usual in _REWRITES:
        text = form.sub(usual, text)
    if _NUMBER.fullmatch(text):
        raise ValueError("a number is no date")
    with suppress(ValueError):  # (it is faster, and its month always comes first)
        return datetime.fromisoformat(text)
    time: datetime = parser.parse(text, dayfirst=is_day_first, default=_NO_DATE, tzinfos=_time_zone)
    if time.year == _NO_DATE.year:
        raise ValueError("the year is missing")
    return time


def _time_zone(name: str | None, offset: int | None) -> tzinfo | None:
    return None if offset is None else timezone(timedelta(seconds=offset))


def _parse_seconds(text: str) -> datetime:
    """Parses seconds or milliseconds since 1970."""
    seconds = float(text)
    if not _EARLIEST_SECOND <= seconds < 1e14:
        raise ValueError("out of the range of seconds since 1970")
    return datetime.fromtimestamp(seconds / (1000 if seconds > 1e11 else 1), UTC)


def _parse_day_number(text: str) -> datetime:
    """Parses a spreadsheet's number of a day from 1954 to 2119, to the minute."""
    days = float(text.replace(",", "."))
    if not 20_000 <= days <= 80_000:
        raise ValueError("out of the range of day numbers")
    return _DAY_ZERO + timedelta(minutes=round(days * 24 * 60))


def _parse_all(texts: Sequence[str], table: Table) -> list[datetime]:
    """Parses all times in the same way.

    Of several possible ones, such as with day or month first, the right one gives the most steps of an hour.
    """
    found, furthest = list[list[datetime]](), 0
    for parse in _parsers(texts[0]):
        times = list[datetime]()
        try:
            times.extend(map(parse, texts))
        except ValueError, OverflowError:
            furthest = max(furthest, len(times))
        else:
            found.append(times)
    if not found:
        expected = f"in the format of the first one, {texts[0]!r}" if furthest else "such as 2024-01-31 13:00"
        raise DataError(f"{table.where(furthest)}: expected a time {expected}, found {shorten(texts[furthest])!r}")
    return max(found, key=_hourly_steps)


def _hourly_steps(times: Sequence[datetime]) -> int:
    return sum(abs(after - before) == HOUR for before, after in pairwise(x.replace(tzinfo=None) for x in times))
