"""Finds and joins the numbered parts of a table, such as ``ratings_0.txt`` and ``ratings_1.txt``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from stretto.errors import DataError
from stretto.workloads.readers.numbers import is_number
from stretto.workloads.readers.table import Table

_NUMBER: Final = re.compile(r"(?<!\d)(?<!\b[vV])(?<!_[vV])\d+(?=\.\D*$)")
"""Ends the name of a part. ``v2`` is a version."""


def group_parts(found: Mapping[str, list[Path]]) -> dict[str, list[Path]]:
    """Puts the files whose names differ only by a number under one name, in the order of their numbers."""
    groups = dict[str, list[str]]()
    for name in sorted(found, key=lambda name: (_NUMBER.sub("", name), list(map(int, _NUMBER.findall(name))))):
        groups.setdefault(_NUMBER.sub("*", name), []).append(name)
    return {names[0]: [file for name in names for file in found[name]] for names in sorted(groups.values())}


def are_parts(files: Sequence[Path]) -> bool:
    return len(files) > 1 and len({_NUMBER.sub("*", file.name) for file in files}) == 1


def join_parts(parts: Sequence[Table]) -> Table:
    """Returns one table with the rows of all. The names of the columns are in each part, in the first, or in none.

    Raises:
        DataError: the parts have different columns, or one mostly repeats the others.
    """
    first, *others = parts
    if not others:
        return first
    aligned = [first, *(_align(part, first) for part in others)]
    check_distinct(aligned)
    lines = list[int]()
    files = list[tuple[int, str]]()
    for part in aligned:
        before = max([first.first_line, *lines[-1:]]) if files else 0
        files.append((before, part.name))
        lines += [before + line for line in part.lines]
    rows = [row for part in aligned for row in part.rows]
    values = [row for part in aligned for row in (part.values[1:] if part.values else part.rows)]
    name = f"{first.name} to {Path(others[-1].name).name}"
    typed = first.values and [first.values[0], *values]
    return replace(first, name=name, rows=rows, lines=lines, values=typed, files=tuple(files))


def _align(part: Table, first: Table) -> Table:
    """Returns a part whose rows are all its data, in the columns of the first part."""
    if part.header == first.header:
        return part
    own, wanted = ([name.casefold() for name in table.header] for table in (part, first))
    if sorted(own) == sorted(set(wanted)) and not any(map(is_number, own)):
        order = list(map(own.index, wanted))
        return replace(part, rows=[[row[i] for i in order] for row in part.rows], values=None)
    if len(own) != len(wanted):
        raise DataError(
            f"{part.name} has {len(own)} columns, and {first.name} has {len(wanted)}; give all parts the same "
            "columns, or name one file"
        )
    names = {name for name in part.header if name in first.header and name and not is_number(name)}
    if names.difference(*first.rows, *part.rows):  # (so both first rows are headers)
        raise DataError(
            f"{part.name} has the columns {', '.join(part.header)}, and {first.name} has {', '.join(first.header)}; "
            "give all parts the same columns, or name one file"
        )
    return part.without_names()


def check_distinct(parts: Sequence[Table]) -> None:
    """Joined versions or folds of the same data would have their test rows among those for training."""
    seen = set[tuple[str, ...]]()
    for part in parts:
        rows = {tuple(row) for row in part.rows if any(row)}
        if 2 * len(rows & seen) > min(len(rows), len(seen)):
            raise DataError(
                f"{part.name} repeats {len(rows & seen):,} rows of the files before it, so these seem to be versions "
                "or folds, and no parts of one table; choose with --use train=NAME --use test=NAME, or join the files"
            )
        seen |= rows
