"""Reads ratings from tables.

If the first row names the columns, they can be in any order. Otherwise they are user, item, rating and, if there is a
fourth one, the time. Users and items are numbers or texts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.readers.choices import NONE, Choices, Role, log_use
from stretto.workloads.readers.files import counted, shorten
from stretto.workloads.readers.numbers import is_number
from stretto.workloads.readers.table import MISSING, Table, numbered

MOST_STARS: Final = 1e6

_IDENTIFIERS: Final = ("id", "ids", "key", "code", "number", "no", "nr", "idx", "index", "name", "title")
"""How the names of columns with users or items end; ``user_age`` has no users."""
_USERS: Final = ("user", "uid", "reviewer", "customer", "member")
_ITEMS: Final = (
    "item",
    "movie",
    "iid",
    "isbn",
    "book",
    "product",
    "song",
    "track",
    "business",
    "asin",
    "film",
    "anime",
)
USER: Final = Role("user", _USERS, endings=(*_IDENTIFIERS, *_USERS))
ITEM: Final = Role("item", _ITEMS, endings=(*_IDENTIFIERS, *_ITEMS))
RATING: Final = Role(
    "rating", ("rating", "stars", "score", "overall"), without=("id", "count", "date", "time", "mean", "average", "avg")
)
_MAX_DISTINCT: Final = 101
"""Ratings have at most this many different whole numbers: 0 to 100."""
_MAX_DISTINCT_FEW: Final = 11
"""Or 0 to 10, if another column has no more different values than this and so could be the ratings."""
_EARLIEST_TIME: Final = 10**8
"""Earliest time of a rating, in seconds since 1970: the year 1973."""
_WHOLE: Final = re.compile(r"[0-9]+(\.0)?")
_ROUNDED: Final = re.compile(r"\d([.,]\d+)?E\+\d+")
"""How spreadsheets write long whole numbers."""
_FEWEST_TEXTS: Final = 10
"""With fewer texts among numbers, or less than 1 %, they are errors, and not names of users or items."""


@dataclass(frozen=True, slots=True)
class Ratings:
    """A set of ratings.

    Attributes:
        pairs: users and items, int64 ``[n, 2]``. Those that occur are numbered from 0, in their order.
        stars: the ratings, float32 ``[n]``.
        users, items: how many there are.
        names: of the users and of the items, as in the file.
        tested: how many ratings at the end are from files for testing.
        chosen: the columns, by role.
    """

    pairs: Tensor
    stars: Tensor
    users: int
    items: int
    names: tuple[Sequence[str], Sequence[str]] = field(default=((), ()), repr=False, compare=False)
    tested: int = field(default=0, repr=False)
    chosen: Mapping[str, str] = field(default_factory=dict, repr=False)


def read(train: Sequence[Table], test: Sequence[Table] = (), choices: Choices = NONE) -> Ratings:
    """Returns the ratings in these tables, in their order.

    Raises:
        DataError: a table has no ratings, or has an invalid line.
    """
    users, items, stars, tested = list[str](), list[str](), list[NDArray[np.float64]](), 0
    for i, table in enumerate((*train, *test)):
        chosen, (some_users, some_items, some_stars) = _read_table(table, choices)
        log_use(
            table.name,
            f"{counted(len(some_stars), 'rating')} for {'training' if i < len(train) else 'testing'}",
            chosen,
        )
        choices = choices if i else choices.after(chosen)
        users, items, stars = users + some_users, items + some_items, [*stars, some_stars]
        tested += len(some_stars) * (i >= len(train))
    (user_names, user_indices), (item_names, item_indices) = _number(users), _number(items)
    pairs = torch.from_numpy(np.stack((user_indices, item_indices), axis=1))
    ratings, names = torch.from_numpy(np.concatenate(stars).astype(np.float32)), (user_names, item_names)
    return Ratings(pairs, ratings, len(user_names), len(item_names), names, tested, choices.saved)


def read_pairs(table: Table, choices: Choices) -> tuple[Table, int, int]:
    """Returns a table with all its rows, and the indices of the users and of the items."""
    if len(table.header) < 2:
        raise DataError(
            f"{table.name}, line {table.first_line}: expected a user and an item, found {table.header[0]!r}"
        )
    table, (user, item) = _arrange(table, choices, (USER, ITEM))
    roles = {numbered(user): USER.name, numbered(item): ITEM.name}
    table = replace(table, header=tuple(roles.get(name, name) for name in table.header))
    log_use(
        table.name,
        f"{counted(len(table.rows), 'pair')}",
        {USER.name: table.header[user], ITEM.name: table.header[item]},
    )
    return table, user, item


def _read_table(
    table: Table, choices: Choices
) -> tuple[dict[str, str], tuple[list[str], list[str], NDArray[np.float64]]]:
    """Returns the names of the columns by role, and the users, items and ratings."""
    roles = USER, ITEM, RATING
    if not any(map(is_number, table.header)):  # (a row without a rating is data, and is left out later)
        table.check_one_header(lambda row: any(is_number(field) or field.casefold() in MISSING for field in row))
    arranged, (user, item, rating) = _arrange(table, choices, roles)
    has_names = len(arranged.rows) == len(table.rows)
    table = arranged.with_data()
    if has_names:  # otherwise a missing number can be a damaged line
        table = _without_missing(table, rating)
    stars = _parse_ratings(table.column(rating), table)
    users, items = _identifiers(table, user, USER.name), _identifiers(table, item, ITEM.name)
    if not has_names and choices.get(RATING.name) is None:
        _check_order(table, set(users), set(items), stars)
    chosen = {role.name: table.header[i] for role, i in zip(roles, (user, item, rating), strict=True)}
    return chosen, (users, items, stars)


def _arrange(table: Table, choices: Choices, roles: Sequence[Role]) -> tuple[Table, list[int]]:
    """Returns the table with its first row as data if that names no columns, and the index of each role."""
    columns = list[int]()
    if choices.has_names(table, *roles) or not _is_data(table, choices):
        for role in roles:
            columns.append(choices.require(table, role, columns))
    else:
        table = table.without_names()
        for usual, role in enumerate(roles):
            fits = choices.are_numbered(role) and len(table.header) > 2
            columns.append(choices.require(table, role) if fits or role.name in choices.named else usual)
        if max(columns) >= len(table.header) or (len(table.header) > 4 and choices.get(USER.name) is None):
            raise DataError(
                f"{table.where(0)}: expected user, item, rating and time, found {shorten(', '.join(table.rows[0]))!r}; "
                "name the columns, such as with --use user=1 --use item=2 --use rating=3"
            )
    if len(set(columns)) < len(columns):
        raise DataError(f"{table.name}: one column has two roles; name each of user, item and rating with --use")
    return table, columns


def _is_data(table: Table, choices: Choices) -> bool:
    """Returns whether the first row is data: it has a number, or a user or an item that was trained."""
    known = {*choices.trained.get("users", ()), *choices.trained.get("items", ())}
    return any(field in known or np.isfinite(_parse_number(field)) for field in table.header)


def _without_missing(table: Table, rating: int) -> Table:
    """Returns the table without the rows that lack a rating, and logs how many these are."""
    kept = table.only(lambda row: row[rating].casefold() not in MISSING)
    if len(kept.rows) == len(table.rows) or not kept.rows:
        return table
    logger.warning("%s: left out %s without a rating", table.name, counted(len(table.rows) - len(kept.rows), "row"))
    return kept


def _identifiers(table: Table, column: int, what: str) -> list[str]:
    """Returns the users or items of a column. They are whole numbers, or all are taken as texts.

    Raises:
        DataError: some are whole numbers and few are not, or a spreadsheet has rounded them.
    """
    values = table.column(column)
    others = {value for value in set(values) if not _WHOLE.fullmatch(value)}
    wrong = [i for i, value in enumerate(values) if value in others] if others else []
    rounded = next((i for i in wrong if _ROUNDED.fullmatch(values[i])), None)
    if rounded is not None:
        raise DataError(
            f"{table.where(rounded)}: the {what} {values[rounded]} may have lost digits in a spreadsheet; show that "
            "column as whole numbers there, and save the file again"
        )
    are_few = len(wrong) < len(values) and len(wrong) < max(_FEWEST_TEXTS, 0.01 * len(values))
    if wrong and (are_few or not all(values)):
        found = values[next((i for i in wrong if not values[i]), wrong[0])]
        raise DataError(
            f"{table.where(values.index(found))}: expected a whole number for the {what}, found {shorten(found)!r}; "
            "correct this row, or remove it"
        )
    return values if wrong else [value.removesuffix(".0") for value in values]


def _number(values: Sequence[str]) -> tuple[list[str], NDArray[np.int64]]:
    """Returns the users or items that occur, in order, and the index of each value among them."""
    known = sorted(set(values))
    if all(map(_WHOLE.fullmatch, known)):
        known.sort(key=lambda name: (len(digits := name.lstrip("0")), digits))
    index = {name: i for i, name in enumerate(known)}
    return known, np.fromiter((index[value] for value in values), np.int64, len(values))


def _parse_ratings(values: Sequence[str], table: Table) -> NDArray[np.float64]:
    """Returns the ratings, which may have a decimal comma."""
    stars = np.fromiter((_parse_number(value) for value in values), np.float64, len(values))
    wrong = ~(np.abs(stars) <= MOST_STARS)
    if wrong.any():
        first = int(wrong.argmax())
        raise DataError(
            f"{table.where(first)}: expected a number for the rating, found {shorten(values[first])!r}; correct this "
            "row, or remove it"
        )
    return stars


def _parse_number(text: str) -> float:
    try:
        return float(text.replace(",", "."))
    except ValueError:
        return float("nan")


def _check_order(table: Table, users: set[str], items: set[str], stars: NDArray[np.float64]) -> None:
    """Checks whether the columns seem to have the usual order, if the file does not name them.

    Raises:
        DataError: they seem to have another order.
    """
    steps, wrong = len(np.unique(stars)), ""
    latest = max((_parse_number(row[3]) for row in table.rows), default=0.0) if len(table.rows[0]) > 3 else 0.0
    most = _MAX_DISTINCT if min(len(users), len(items)) > _MAX_DISTINCT_FEW else _MAX_DISTINCT_FEW
    if steps > most and (stars == stars.round()).all():
        wrong = (
            f"the third column has {steps} different whole numbers up to {stars.max():.0f}, and cannot be the rating"
        )
    elif 0 < latest < _EARLIEST_TIME and all(_parse_number(user) > _EARLIEST_TIME for user in users):
        wrong = "the first column looks like times, and the fourth does not"
    if wrong:
        raise DataError(
            f"{table.name}: {wrong}: the columns must be user, item, rating and time, or be named in the first line, "
            "such as time,user,item,rating"
        )
