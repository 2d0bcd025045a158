"""Reads a column of numbers as spreadsheets write them: with a decimal point or comma, and separated thousands."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Final

from stretto.errors import DataError
from stretto.workloads.readers.choices import Choices
from stretto.workloads.readers.files import shorten
from stretto.workloads.readers.table import MISSING, Table

DECIMAL: Final = "decimal"
"""The role of the decimal mark."""
POINT: Final = "point"
COMMA: Final = "comma"
_SIGNS: Final = {POINT: (".", ","), COMMA: (",", ".")}
"""The decimal mark, and the sign that separates thousands."""
_GROUPED: Final = {
    POINT: re.compile(r"[-+]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?"),
    COMMA: re.compile(r"[-+]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?"),
}
_GAP: Final = re.compile(r"(?<=\d)[\s'\u2019](?=\d{3})")
"""Separates thousands in French and Swiss numbers."""


def parse_number(text: str, mark: str) -> float | None:
    """Returns the number in ``text``, or None.

    >>> parse_number("1.234,5", COMMA), parse_number("1,234", POINT), parse_number("1,5", POINT)
    (1234.5, 1234.0, None)
    """
    decimal, thousands = _SIGNS[mark]
    text = _GAP.sub("", text).replace("\u2212", "-")
    if thousands in text and not _GROUPED[mark].fullmatch(text):
        return None
    try:
        number = float(text.replace(thousands, "").replace(decimal, "."))
    except ValueError:
        return None
    return number if math.isfinite(number) else None


def is_number(text: str) -> bool:
    """Returns whether a text is a number, in any notation."""
    return any(parse_number(text, mark) is not None for mark in _SIGNS)


def has_numbers(table: Table, column: int) -> bool:
    """Returns whether most fields of a column are numbers, in any notation."""
    texts = table.column(column)
    numbers = set(filter(is_number, set(texts)))
    return 2 * sum(text in numbers for text in texts) > len(texts)


def read_numbers(table: Table, column: int, choices: Choices) -> tuple[list[float], str | None]:
    """Returns the numbers of a column, NaN for missing ones, and the decimal mark unless all are plain whole numbers.

    Raises:
        DataError: a field is no number, or the numbers allow both marks.
    """
    texts, name = table.column(column), table.header[column]
    marked = [text for text in texts if "." in text or "," in text]
    mark = choices.named.get(DECIMAL) or (_find_mark(table, texts, marked, choices) if marked else POINT)
    if mark is None:
        raise DataError(
            f"{table.where(texts.index(marked[0]))}: {marked[0]} in column {name!r} can mean two numbers; say which "
            "with --use decimal=point or --use decimal=comma"
        )
    if mark not in _SIGNS:
        raise DataError(f"--use decimal={mark}: give {POINT} or {COMMA}")
    values = [parse_number(text, mark) for text in texts]
    for i, (text, value) in enumerate(zip(texts, values, strict=True)):
        if value is None and text.casefold() not in MISSING:
            raise DataError(
                f"{table.where(i)}: expected a number in column {name!r}, found {shorten(text)!r}; correct this row, "
                "or leave the field empty"
            )
    return [math.nan if value is None else value for value in values], mark if marked else None


def _find_mark(table: Table, texts: Sequence[str], marked: Sequence[str], choices: Choices) -> str | None:
    """Returns the decimal mark that fits more of the ``marked`` texts, or None if that is not clear."""
    points, commas = (sum(parse_number(text, mark) is not None for text in marked) for mark in (POINT, COMMA))
    if points != commas or points < len(marked):
        return POINT if points >= commas else COMMA
    # Each has one sign, and three digits after it.
    if table.values is not None and any(isinstance(value, float) for row in table.values for value in row):
        return POINT
    if DECIMAL in choices.saved:
        return choices.saved[DECIMAL]
    has_points, has_commas = (any(sign in text for text in marked) for sign in ".,")
    if has_points and has_commas:
        return None
    if not any(text.lstrip("+-").isdecimal() for text in texts):  # all have three decimals, or are above a thousand
        return POINT if has_points else COMMA if table.separator == ";" else None
    if has_commas:
        return None if table.separator == ";" else POINT
    return COMMA if any(text.endswith("0") for text in marked) else None  # who leaves out .000 also writes 1.5
