"""Reads hourly time series from tables with a column of times.

The times can be in any usual format, in one column or in two, for the date and for the time of day. The last column
with numbers is the series. Rows can be in any order. Hours without a value are missing. One hour a year may occur
twice, as when daylight saving time ends; then its mean is taken. Numbers can have a decimal comma and separated
thousands, as spreadsheets write them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from stretto.errors import DataError
from stretto.workloads.files import MISSING, Table, shorten

HOUR: Final = timedelta(hours=1)
_DAYS: Final = (
    *("%Y-%m-%d", "%Y/%m/%d", "%Y%m%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y"),
    *("%d.%m.%y", "%d/%m/%y", "%m/%d/%y"),
    *("%d %b %Y", "%d %B %Y", "%d-%b-%Y", "%b %d, %Y", "%B %d, %Y"),
)
_TIMES: Final = (" %H:%M", " %H:%M:%S", " %H.%M.%S", " %I:%M %p", " %I:%M:%S %p", " %H", "%H", "")
_TIME_NAMES: Final = ("timestamp", "datetime", "date time", "time", "date", "ds", "dteday")
_HOUR_NAMES: Final = ("hour", "hr", "time", "uhrzeit", "stunde", "heure", "hora", "ora")
_THOUSANDS: Final = {
    ",": re.compile(r"[-+]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?"),
    ".": re.compile(r"[-+]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?"),
}
_GAP: Final = re.compile(r"(?<=\d)[\s'\u2019](?=\d{3})")
"""Separates thousands in French and Swiss numbers."""
_EARLIEST_SECOND: Final = 10**8
"""Smaller numbers are not seconds since 1970."""

_FEWEST: Final = 0.5
"""Share of the rows that need a number, and of the hours that need a value."""


@dataclass(frozen=True, slots=True)
class Series:
    """Values of consecutive hours, float64; missing ones are NaN.

    Attributes:
        name: that of the column.
        begin: the first hour.
    """

    name: str
    begin: datetime
    values: NDArray[np.float64]

    def time(self, hour: int) -> datetime:
        return self.begin + hour * HOUR


def hourly(table: Table, name: str | None = None) -> Series:
    """Returns the series in a table.

    Args:
        name: that of its column. By default it is the last column with numbers.

    Raises:
        DataError: the table has no times or numbers, an invalid one, or another interval than an hour.
    """
    if any(next(_parsers(text), None) for text in table.header):  # the first row has data, not names
        header = tuple(f"column {i}" for i in range(1, len(table.header) + 1))
        table = replace(table, header=header, rows=table.all_rows(), lines=[table.first_line, *table.lines])
    columns, texts = _time_columns(table)
    times = _parse_times(texts, table)
    name, values = _values(table, columns, name)
    order = sorted(range(len(times)), key=times.__getitem__)
    steps = Counter(after - before for before, after in pairwise(times[i] for i in order) if after > before)
    usual = steps.most_common(1)[0][0] if steps else timedelta(0)
    if usual != HOUR:
        raise DataError(f"{table.name}: most rows are {usual / HOUR:g} hours apart; give one row for each hour")
    begin = times[order[0]]
    hours = (times[order[-1]] - begin) // HOUR + 1
    if hours * _FEWEST > len(times):
        raise DataError(f"{table.name} has {len(times):,} rows for {hours:,} hours; give a part without long gaps")
    total, count, repeated = np.zeros(hours), np.zeros(hours), 0
    for i in order:
        hour, rest = divmod(times[i] - begin, HOUR)
        if rest:
            raise DataError(f"{table.where(i)}: {times[i]} is not a whole number of hours after {begin}")
        repeated += bool(count[hour])
        if repeated > 1 + hours // 8760:
            raise DataError(f"{table.where(i)}: {times[i]} occurs again; give one series, with one row for each hour")
        if not np.isnan(values[i]):
            total[hour] += values[i]
            count[hour] += 1
    with np.errstate(invalid="ignore"):
        return Series(name, begin, total / count)


def _time_columns(table: Table) -> tuple[set[int], list[str]]:
    """Returns the indices of the columns with the times, and the times as text. Columns with usual names come first."""
    named = table.find(_TIME_NAMES)
    for column in sorted(range(len(table.header)), key=lambda column: column != named):
        texts = [row[column] for row in table.rows]
        if next(_parsers(texts[0]), None) is None:
            continue
        hour = table.find(_HOUR_NAMES)
        if hour is None or hour == column or not _has_only_dates(texts):
            return {column}, texts
        return {column, hour}, [
            f"{text} {row[hour].removesuffix('.0')}" for text, row in zip(texts, table.rows, strict=True)
        ]
    found = shorten(", ".join(table.rows[0]))
    raise DataError(
        f"{table.where(0)}: no column has a time such as 2024-01-31 13:00, found {found}; write the times like that"
    )


def _has_only_dates(texts: Sequence[str]) -> bool:
    return len(set(texts)) < len(texts) and not any(":" in text for text in texts[:100])


def _parsers(text: str) -> Iterator[Callable[[str], datetime]]:
    """Yields the functions that parse ``text`` as a time."""
    formats = (day + time for day in _DAYS for time in _TIMES)
    for parse in (_parse_iso, _parse_seconds, *(_strptime(form) for form in formats)):
        try:
            parse(text)
        except (ValueError, OverflowError):
            continue
        yield parse


def _strptime(form: str) -> Callable[[str], datetime]:
    return lambda text: datetime.strptime(text, form)


def _parse_iso(text: str) -> datetime:
    if text.isdecimal():
        raise ValueError("a number is no time in ISO format")
    time = datetime.fromisoformat(text)
    return time if time.tzinfo is None else time.astimezone(UTC).replace(tzinfo=None)


def _parse_seconds(text: str) -> datetime:
    """Parses seconds or milliseconds since 1970."""
    seconds = float(text)
    if not seconds >= _EARLIEST_SECOND:
        raise ValueError("too small for seconds since 1970")
    return datetime.fromtimestamp(seconds / (1000 if seconds > 1e11 else 1), UTC).replace(tzinfo=None)


def _parse_times(texts: Sequence[str], table: Table) -> list[datetime]:
    """Parses all times in the same format.

    Of several possible ones, such as with day or month first, the right one gives the most steps of an hour.
    """
    found, furthest = list[list[datetime]](), 0
    for parse in _parsers(texts[0]):
        times = list[datetime]()
        try:
            times.extend(map(parse, texts))
        except (ValueError, OverflowError):
            furthest = max(furthest, len(times))
        else:
            found.append(times)
    if not found:
        raise DataError(
            f"{table.where(furthest)}: expected a time in the format of the first one, {texts[0]!r}, "
            f"found {shorten(texts[furthest])!r}"
        )
    return max(found, key=lambda times: sum(abs(after - before) == HOUR for before, after in pairwise(times)))


def _values(table: Table, times: Collection[int], name: str | None) -> tuple[str, list[float]]:
    """Returns the name and the values of the series: the column ``name``, or the last one with numbers."""
    columns = [column for column in range(len(table.header)) if column not in times and _has_numbers(table, column)]
    if not columns:
        raise DataError(f"{table.name}: no column beside the time has numbers")
    named = [column for column in columns if table.header[column] == name]
    if name is not None and not named and len(columns) > 1:
        raise DataError(f"{table.name}, line {table.first_line}: no column with numbers is named {name!r}")
    column = (named or columns)[-1]
    name, texts = table.header[column], [_GAP.sub("", row[column]) for row in table.rows]
    thousands = _thousands_separator([text for text in texts if any(map(str.isdigit, text))])
    if thousands is None:
        i = next(i for i, text in enumerate(texts) if "," in text or "." in text)
        raise DataError(
            f"{table.where(i)}: {texts[i]} in column {name!r} can mean two numbers; do not separate thousands"
        )
    values = [_number(text, thousands) for text in texts]
    for i, (text, value) in enumerate(zip(texts, values, strict=True)):
        if value is None and text.casefold() not in MISSING:
            raise DataError(
                f"{table.where(i)}: expected a number in column {name!r}, found {shorten(text)!r}; correct this row, "
                "or leave the field empty"
            )
    return name, [float("nan") if value is None else value for value in values]


def _has_numbers(table: Table, column: int) -> bool:
    """Returns whether most fields of a column are numbers, in any notation."""
    texts = [_GAP.sub("", row[column]) for row in table.rows]
    numbers = sum(
        _number(text) is not None or any(pattern.fullmatch(text) for pattern in _THOUSANDS.values()) for text in texts
    )
    return numbers > _FEWEST * len(texts)


def _thousands_separator(numbers: Sequence[str]) -> str | None:
    """Returns the sign that separates thousands, which is empty if none does, and None if that is not clear.

    If it is a point, as in German, some numbers have a decimal comma, or are below 1.000 and have no point.
    """
    found = []
    for sign, pattern in _THOUSANDS.items():
        signed = [text for text in numbers if sign in text]
        if signed and all(map(pattern.fullmatch, signed)):
            found.append((sign, signed))
    if not found:
        return ""
    sign, signed = found[0]
    if len(found) > 1:
        return None
    if any(len(re.findall("[,.]", text)) > 1 or (sign not in text and re.search("[,.]", text)) for text in numbers):
        return sign
    if len(signed) == len(numbers):  # all have three decimals, or are above a thousand
        return "" if sign == "." else None
    # Programs that leave out ".000" also write 1.5 and not 1.500.
    return sign if sign == "," or any(text.endswith("0") for text in signed) else None


def _number(text: str, thousands: str = "") -> float | None:
    """Returns the number in ``text``, or None."""
    try:
        number = float(text.replace(thousands, "").replace(",", "."))
    except ValueError:
        return None
    return number if np.isfinite(number) else None
