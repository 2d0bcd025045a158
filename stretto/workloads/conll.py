"""Reads text with the tag of each word: one word in a line, in columns, as in CoNLL-2003.

::

    line = word SEPARATOR {column SEPARATOR} tag       separated by tabs or spaces
    tag  = O | B-TYPE | I-TYPE                         such as B-PER

An empty line ends a sentence. Lines with ``-DOCSTART-`` and comments, which begin with ``#``, are left out. Words may
begin with ``#`` too, so such a line is a comment only if it does not have the columns of the others. The tag can also
be the first column, or the first column can number the words. The schemes IOB1, IOB2, IOBES and BILOU are read, and
types without prefix; all become IOB2.

E. F. Tjong Kim Sang, F. De Meulder: Introduction to the CoNLL-2003 shared task, 2003. What begins an entity is what the
task's program ``conlleval`` counts.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from stretto.errors import DataError

OUTSIDE: Final = "O"
_DOCUMENT: Final = "-DOCSTART-"
_PREFIXED: Final = re.compile(r"([BIESLUM])[-_](.+)")
_KEY_AND_VALUE: Final = re.compile(r"#\s*\S+ = ")
"""A comment of CoNLL-U."""
_NUMBER: Final = re.compile(r"\d+([-.]\d+)?")
"""The number of a word, or of a part or several words, as in CoNLL-U."""
_FEWEST_ROWS: Final = 5
"""Fewer lines of equal length can be text, not columns."""


@dataclass(frozen=True, slots=True)
class Sentence:
    """The words of a sentence and their tags in IOB2."""

    words: tuple[str, ...]
    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Row:
    """A line: its number, from 1, and its columns. None ends a sentence."""

    number: int
    fields: list[str]
    is_comment_like: bool = False


def parse(text: str, name: str) -> list[Sentence]:
    """Returns the sentences in ``text``. ``name`` is used in errors.

    >>> parse("EU NNP I-ORG\\nrejects VBZ O\\n\\nPeter NNP I-PER\\nBlackburn NNP I-PER\\n", "eng.train")[1]
    Sentence(words=('Peter', 'Blackburn'), tags=('B-PER', 'I-PER'))

    Raises:
        DataError: there is no sentence, or a line lacks a column or has an invalid tag.
    """
    rows = _without_comments(list(_rows(text)))
    words = [row for row in rows if row.fields]
    if not words:
        raise DataError(f"{name} has no words; expected a word and its tag in each line, such as: Berlin B-LOC")
    columns = _most_common_length(words)
    for row in words:
        if len(row.fields) != columns or columns < 2:
            raise DataError(f"{name}, line {row.number}: {_length_problem(row, columns)}")
    at = _tag_column(words, name)
    word_at = 1 if at == 0 or (columns > 2 and _are_numbered(words)) else 0
    return [
        Sentence(tuple(row.fields[word_at] for row in rows), tuple(to_iob2([row.fields[at] for row in rows])))
        for rows in _sentences(rows)
    ]


def parse_words(text: str, name: str) -> list[tuple[str, ...]]:
    """Returns the words of each sentence in ``text``, which needs no tags.

    It has one word in a line, in the first column if there are several, or one sentence in a line.
    """
    rows = list(_rows(text))
    lengths = Counter(len(row.fields) for row in rows if row.fields)
    if not lengths:
        raise DataError(f"{name} is empty; expected one sentence, or one word, in each line")
    if set(lengths) == {1} or _has_columns(text, [row.fields for row in rows if row.fields]):
        rows = _without_comments(rows)
        at = int(_are_numbered([row for row in rows if row.fields]))
        return [tuple(row.fields[at] for row in sentence) for sentence in _sentences(rows)]
    return [tuple(re.findall(r"\w+(?:[-.']\w+)*|[^\w\s]", line)) for line in text.splitlines() if line.strip()]


def _has_columns(text: str, rows: Sequence[list[str]]) -> bool:
    """Returns whether each line has a word and its tags, not a sentence: tabs, or capital letters and signs behind it.

    Sentences of equal length have words in lower case, or there are few.
    """
    lines = [line for line in re.split(r"\r\n?|\n", text) if line.strip()]
    if 2 * sum("\t" in line.strip() for line in lines) > len(lines):  # comments have none
        return True
    tags = {row[-1] for row in rows}
    are_tags = all(tag == tag.upper() or _PREFIXED.fullmatch(tag) for tag in tags)
    return len(set(map(len, rows))) == 1 and len(rows) >= _FEWEST_ROWS and are_tags


def to_iob2(tags: Sequence[str]) -> Iterator[str]:
    """Yields the tags of a sentence in IOB2: ``B`` for the first word of an entity, ``I`` for its others.

    >>> list(to_iob2(["I-PER", "I-PER", "B-PER", "O", "I-LOC", "I-ORG"]))
    ['B-PER', 'I-PER', 'B-PER', 'O', 'B-LOC', 'B-ORG']
    """
    before, open_type = "", ""
    for tag in tags:
        prefix, kind = _split(tag)
        if tag == OUTSIDE:
            yield tag
        else:
            begins = prefix in "BSU" or kind != open_type or before in tuple("ESLU")
            yield f"{'B' if begins else 'I'}-{kind}"
        before, open_type = prefix, kind


def _split(tag: str) -> tuple[str, str]:
    """Returns the prefix and the type of a tag; both are empty for ``O``. A type alone has the prefix ``I``."""
    if tag == OUTSIDE:
        return "O", ""
    found = _PREFIXED.fullmatch(tag)
    return (found[1], found[2]) if found else ("I", tag)


def _rows(text: str) -> Iterator[_Row]:
    for number, line in enumerate(text.replace("\r\n", "\n").replace("\r", "\n").split("\n"), 1):
        # str.split() would also divide words at no-break spaces.
        fields = [field.strip(" ") for field in line.split("\t" if "\t" in line.strip("\t ") else " ")]
        fields = [field.strip("\t") for field in fields if field.strip("\t")]
        yield _Row(number, [] if fields[:1] == [_DOCUMENT] else fields, line.startswith("#"))


def _without_comments(rows: list[_Row]) -> list[_Row]:
    others = [row for row in rows if row.fields and not row.is_comment_like]
    if not others:
        return rows
    columns, tags = _most_common_length(others), {row.fields[-1] for row in others}

    def is_comment(row: _Row) -> bool:
        if not row.is_comment_like:
            return False
        if len(row.fields) == columns and not _KEY_AND_VALUE.match(" ".join(row.fields)):
            return row.fields[-1] not in tags and not _PREFIXED.fullmatch(row.fields[-1])
        return len(row.fields) != 1 or " " in row.fields[0] or row.fields[0] == "#"

    return [row for row in rows if not is_comment(row)]


def _sentences(rows: list[_Row]) -> Iterator[list[_Row]]:
    for has_words, sentence in groupby(rows, key=lambda row: bool(row.fields)):
        if has_words:
            yield list(sentence)


def _most_common_length(rows: list[_Row]) -> int:
    return Counter(len(row.fields) for row in rows).most_common(1)[0][0]


def _length_problem(row: _Row, columns: int) -> str:
    if columns < 2:
        return f"expected a word and its tag, separated by a tab or a space, found {' '.join(row.fields)[:40]!r}"
    return f"found {len(row.fields)} columns, the other lines have {columns}; add the missing word or tag"


def _are_numbered(rows: list[_Row]) -> bool:
    """Returns whether the first column numbers the words, which are in the second one."""
    return all(len(row.fields) > 1 and _NUMBER.fullmatch(row.fields[0]) for row in rows)


def _tag_column(rows: list[_Row], name: str) -> int:
    """Returns the column with the tags: the last one, or the first one if only that has valid tags."""
    wrong = _invalid_tag(rows, -1)
    if wrong is None:
        return -1
    if _invalid_tag(rows, 0) is None:
        return 0
    raise DataError(
        f"{name}, line {wrong.number}: expected a tag in the last column, O, B-TYPE or I-TYPE, "
        f"found {wrong.fields[-1][:40]!r}"
    )


def _invalid_tag(rows: list[_Row], column: int) -> _Row | None:
    """Returns the first row with an invalid tag. Types without prefix are valid if no tag has one, and most are O."""
    tags = Counter(row.fields[column] for row in rows)
    if tags.most_common(1)[0][0] == OUTSIDE and not any(map(_PREFIXED.fullmatch, tags)):
        return None
    return next((r for r in rows if r.fields[column] != OUTSIDE and not _PREFIXED.fullmatch(r.fields[column])), None)
