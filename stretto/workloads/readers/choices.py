"""Decides which file or column has which role, such as ``test`` or ``label``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.readers.files import shorten
from stretto.workloads.readers.table import Table, numbered

CHOSEN: Final = "chosen"
"""The key of a training's choices in its metadata. Models of earlier versions have none."""

_MOST_WORDS: Final = 4
"""Names of columns have no more words."""


@dataclass(frozen=True, slots=True)
class Role:
    """What a column is needed for.

    Attributes:
        name: as in ``--use NAME=COLUMN``.
        usual: usual names of such a column; earlier ones are preferred.
        without: words that a longer name must not contain, such as ``id`` for texts.
        endings: how a longer name must end, such as ``id`` for users; earlier ones are preferred.
    """

    name: str
    usual: tuple[str, ...]
    without: tuple[str, ...] = ()
    endings: tuple[str, ...] = ("",)


@dataclass(frozen=True, slots=True)
class Choices:
    """What is settled before a file is read.

    Attributes:
        named: what the user has named with ``--use``, by role.
        trained: the metadata of the training whose model predicts or is trained further.
    """

    named: Mapping[str, str] = field(default_factory=dict)
    trained: Mapping[str, Any] = field(default_factory=dict)

    @property
    def saved(self) -> Mapping[str, str]:
        """What the training has chosen, by role."""
        chosen: Mapping[str, str] = self.trained.get(CHOSEN, {})
        return chosen

    def get(self, role: str) -> str | None:
        """Returns what the user has named, or else what the training has chosen."""
        return self.named.get(role, self.saved.get(role))

    def after(self, chosen: Mapping[str, str]) -> Choices:
        """Returns the choices for the further files of a training whose first file has led to ``chosen``."""
        return Choices({}, {**self.trained, CHOSEN: {**self.saved, **self.named, **chosen}})

    def find(self, table: Table, role: Role, taken: Collection[int | None] = ()) -> int | None:
        """Returns the index of the column with this role, or None. Columns that are ``taken`` have other roles.

        Raises:
            DataError: the user has named a column that the table lacks, or several columns have a usual name.
        """
        if role.name in self.named:
            return named_column(table, role.name, self.named[role.name])
        saved = _index(table.header, self.saved[role.name]) if role.name in self.saved else None
        return saved if saved is not None else _usual_column(table, role, taken)

    def require(self, table: Table, role: Role, taken: Collection[int | None] = ()) -> int:
        """Like :meth:`find`, but raises DataError if there is no such column."""
        index = self.find(table, role, taken)
        if index is None:
            raise _lacks(
                table, role.name, role.name if self.are_numbered(role) else self.saved.get(role.name, role.name)
            )
        return index

    def has_names(self, table: Table, *roles: Role) -> bool:
        """Returns whether the first row certainly names the columns: a field is exactly the name for a role."""
        given = (name for role in roles if (name := self.get(role.name)) and not name.isdecimal())
        names = {*map(simplify, given), *(name for role in roles for name in role.usual)}
        return not names.isdisjoint(map(simplify, table.header))

    def are_numbered(self, role: Role) -> bool:
        """Returns whether the training data had no names for their columns."""
        return re.fullmatch(r"column \d+", self.saved.get(role.name, "")) is not None


NONE: Final = Choices()


def named_column(table: Table, role: str, name: str) -> int:
    """Returns the index of the column that the user has named, or has given by its number.

    Raises:
        DataError: there is none.
    """
    index = _index(table.header, name)
    if index is None:
        index = _index([numbered(i) for i in range(len(table.header))], f"column {name.removeprefix('column ')}")
    if index is None:
        raise _lacks(table, role, name)
    return index


def _index(header: Sequence[str], name: str) -> int | None:
    if name in header:
        return header.index(name)
    return next((i for i, other in enumerate(header) if simplify(other) == simplify(name) != ""), None)


def _lacks(table: Table, role: str, name: str) -> DataError:
    return DataError(
        f"{table.name}, line {table.first_line}: no column is named {name!r}, found {_listed(table.header)}; name the "
        f"right one with --use {role}=COLUMN"
    )


def _usual_column(table: Table, role: Role, taken: Collection[int | None]) -> int | None:
    """Returns the first column that is the only one to match a usual name in some way."""
    header = {i: simplify(name) for i, name in enumerate(table.header) if i not in taken}
    several = list[int]()
    for found in _matches(header, role):
        if len(found) == 1:
            return found[0]
        several = several or found
    if several:
        raise DataError(
            f"{table.name}, line {table.first_line}: each of the columns {_listed([table.header[i] for i in several])} "
            f"may be the {role.name}; name the right one with --use {role.name}=COLUMN"
        )
    return None


def _matches(header: Mapping[int, str], role: Role) -> Iterator[list[int]]:
    """Yields the columns that have a usual name, then those that contain it, and then those that begin with it."""

    def where(columns: Mapping[int, str], matches: Callable[[str, str], bool], name: str) -> list[int]:
        return [i for i, column in columns.items() if matches(column, name)]

    yield from (where(header, str.__eq__, name + plural) for plural in ("", "s") for name in role.usual)
    for ending in role.endings:
        longer = {i: column for i, column in header.items() if column.endswith(ending) and _is_name(column, role)}
        for name in role.usual:
            yield where(longer, lambda column, name: column.split()[-1:] == [name], name)  # a review text is a text
            yield where(longer, lambda column, name: name in column.split(), name)
        yield from (where(longer, str.startswith, name) for name in role.usual)


def _is_name(column: str, role: Role) -> bool:
    """Returns whether a field can be a name for the role. A longer text is no name, but data."""
    return len(column.split()) <= _MOST_WORDS and set(role.without).isdisjoint(column.split())


def simplify(name: str) -> str:
    """Returns the words of a name in lower case.

    >>> [simplify(name) for name in ("reviewerID", "User-ID", "Book_Title ")]
    ['reviewer id', 'user id', 'book title']
    """
    return " ".join(re.sub(r"[\W_]|(?<=[a-z])(?=[A-Z])", " ", name).casefold().split())


def _listed(names: Sequence[str], most: int = 20) -> str:
    return ", ".join(repr(shorten(name)) for name in names[:most]) + ", …" * (len(names) > most)


def log_use(name: object, what: str, chosen: Mapping[str, str] | None = None, others: Sequence[str] = ()) -> None:
    """Logs what is read from a file, and from which columns. ``others``: columns that could have been chosen."""
    columns = ", ".join(f"{role}={column!r}" for role, column in (chosen or {}).items())
    advice = f"; --use can name another column, such as {_listed(others, 3)}" if others else ""
    logger.info("%s: %s%s%s", name, what, f" ({columns})" if columns else "", advice)
