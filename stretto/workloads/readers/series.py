"""Reads hourly time series from tables with times.

The last column with numbers is the series. Rows can be in any order. Hours without a value are missing. An hour that is
repeated with the same value counts once. One hour a year may have two values, as when daylight saving time ends; then
their mean is taken.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.readers.choices import NONE, Choices, log_use, named_column
from stretto.workloads.readers.numbers import DECIMAL, has_numbers, is_number, read_numbers
from stretto.workloads.readers.table import Table
from stretto.workloads.readers.times import HOUR, TIME, is_time, read_times

VALUE: Final = "value"
ROLES: Final = (TIME, VALUE, DECIMAL)

_FEWEST: Final = 0.5
"""Share of the hours that need a row."""
_HOURS_A_YEAR: Final = 8760


@dataclass(frozen=True, slots=True)
class Series:
    """Values of consecutive hours, float64; missing ones are NaN.

    Attributes:
        name: that of the column.
        begin: the first hour. If the times have offsets from UTC, it has that of the last one.
        chosen: the columns and the decimal mark, by role.
    """

    name: str
    begin: datetime
    values: NDArray[np.float64]
    chosen: Mapping[str, str] = field(default_factory=dict)

    def time(self, hour: int) -> datetime:
        return self.begin + hour * HOUR

    def without_empty_end(self, file: str) -> Series:
        """Returns the series up to its last value. A message names the ``file`` if that leaves hours out."""
        end = int(np.flatnonzero(~np.isnan(self.values))[-1]) + 1
        if end < len(self.values):
            logger.warning("%s: the last %d hours have no values, and are left out", file, len(self.values) - end)
        return replace(self, values=self.values[:end])


def hourly(table: Table, choices: Choices = NONE) -> Series:
    """Returns the series in a table.

    Raises:
        DataError: the table has no times or numbers, an invalid one, or another interval than an hour.
    """
    table = (table.without_names() if any(map(is_time, table.header)) else table).with_data()
    table.check_one_header(lambda row: any(is_number(field) or is_time(field) for field in row))
    time_columns, times = read_times(table, choices)
    candidates = [i for i in range(len(table.header)) if i not in time_columns and has_numbers(table, i)]
    column = _value_column(table, candidates, choices)
    values, mark = read_numbers(table, column, choices)
    if np.isnan(values).all():
        raise DataError(
            f"{table.name}: the column {table.header[column]!r} has no numbers; name another one with --use"
        )
    begin, by_hour = _by_hour(table, times, values)
    chosen = {TIME: "+".join(table.header[i] for i in time_columns), VALUE: table.header[column]}
    chosen |= {DECIMAL: mark} if mark else {}
    others = [table.header[i] for i in reversed(candidates) if i != column and choices.get(VALUE) is None]
    log_use(table.name, f"{len(by_hour):,} hours", chosen, others)
    return Series(table.header[column], begin, by_hour, chosen)


def _value_column(table: Table, candidates: Sequence[int], choices: Choices) -> int:
    """Returns the column that is named or was trained, or else the last one with numbers."""
    trained = choices.trained.get("name")
    if VALUE in choices.named or trained in table.header:
        return named_column(table, VALUE, choices.named.get(VALUE) or str(trained))
    if not candidates:
        raise DataError(f"{table.name}: no column beside the time has numbers in most rows; name one with --use value=")
    if trained is not None and len(candidates) > 1:
        return named_column(table, VALUE, trained)
    return candidates[-1]


def _by_hour(table: Table, times: Sequence[datetime], values: Sequence[float]) -> tuple[datetime, NDArray[np.float64]]:
    """Returns the first hour, and the value of each hour."""
    order = sorted(range(len(times)), key=times.__getitem__)
    steps = Counter(after - before for before, after in pairwise(times[i] for i in order) if after > before)
    usual = steps.most_common(1)[0][0] if steps else timedelta(0)
    if usual != HOUR:
        raise DataError(f"{table.name}: most rows are {usual / HOUR:g} hours apart; give one row for each hour")
    begin, end = times[order[0]], times[order[-1]]
    hours = (end - begin) // HOUR + 1
    if hours * _FEWEST > len(times):
        raise DataError(f"{table.name} has {len(times):,} rows for {hours:,} hours; give a part without long gaps")
    found, conflicts = dict[int, set[float]](), 0
    for i in order:
        hour, rest = divmod(times[i] - begin, HOUR)
        if rest:
            raise DataError(f"{table.where(i)}: {times[i]} is not a whole number of hours after {begin}")
        if not np.isnan(values[i]) and values[i] not in found.get(hour, ()):
            conflicts += hour in found
            found.setdefault(hour, set()).add(values[i])
        if conflicts > 1 + hours // _HOURS_A_YEAR:
            raise DataError(
                f"{table.where(i)}: {times[i]} occurs again with another value; give one series, with one value for "
                "each hour"
            )
    means = np.full(hours, np.nan)
    means[list(found)] = [sum(some) / len(some) for some in found.values()]
    return begin.astimezone(end.tzinfo) if end.tzinfo else begin, means
