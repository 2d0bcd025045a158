"""Reads text with the tag of each word: one word in a line, in columns, as in CoNLL-2003.

::

    line = word SEPARATOR {column SEPARATOR} tag       separated by tabs or spaces
    tag  = O | B-TYPE | I-TYPE                         such as B-PER

An empty line ends a sentence. Lines with ``-DOCSTART-`` and comments, which begin with ``#``, are left out. Words may
begin with ``#`` too, so such a line is a comment only if it does not have the columns of the others. The tags can be
in any column, and the first column can number the words. The schemes IOB1, IOB2, IOBES and BILOU are read, and types
without prefix; all become IOB2.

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

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.readers.choices import NONE, Choices, log_use
from stretto.workloads.readers.files import counted
from stretto.workloads.readers.table import numbered
from stretto.workloads.readers.words import at_spaces, divide

WORD: Final = "word"
TAG: Final = "tag"
OUTSIDE: Final = "O"
_DOCUMENT: Final = "-DOCSTART-"
_PREFIXED: Final = re.compile(r"([BIESLUM])[-_](.+)")
_KEY_AND_VALUE: Final = re.compile(r"#\s*\S+ = ")
"""A comment of CoNLL-U."""
_NUMBER: Final = re.compile(r"\d+([-.]\d+)?")
"""The number of a word, or of a part or several words, as in CoNLL-U."""
_PHRASE: Final = "NP"
"""The type that shows a column of phrases, not of entities."""
_FEWEST_ROWS: Final = 5
"""Fewer lines of equal length can be text, not columns."""


@dataclass(frozen=True, slots=True)
class Sentence:
    """The words of a sentence and their tags in IOB2."""

    words: tuple[str, ...]
    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Columns:
    """The lines of a file, sentence by sentence. All have the same number of fields.

    Attributes:
        word, tag: the indices of these columns.
        other_tags: those of further columns with tags.
    """

    name: str
    sentences: list[list[_Row]]
    word: int
    tag: int | None = None
    other_tags: Sequence[int] = ()

    def tagged(self, purpose: str) -> list[Sentence]:
        """Returns the sentences with their tags, and logs from which columns they are.

        Raises:
            DataError: a tag is invalid.
        """
        rows = [row for sentence in self.sentences for row in sentence]
        if len(rows[0].fields) < 2:
            raise DataError(f"{self.name}, line {rows[0].number}: {_length_problem(rows[0], 1)}")
        at = len(rows[0].fields) - 1 if self.tag is None else self.tag
        if wrong := _invalid_tags(rows, at):
            raise DataError(
                f"{self.name}, line {wrong[0].number}: expected a tag in column {at + 1}, O, B-TYPE or I-TYPE, found "
                f"{wrong[0].fields[at][:40]!r}; correct it, or name another column with --use tag=NUMBER"
            )
        chosen, others = {WORD: numbered(self.word), TAG: numbered(at)}, list(map(numbered, self.other_tags))
        log_use(self.name, f"{counted(len(self.sentences), 'sentence')} for {purpose}", chosen, others)
        return [
            Sentence(tuple(row.fields[self.word] for row in some), tuple(to_iob2([row.fields[at] for row in some])))
            for some in self.sentences
        ]

    def named_rows(self) -> Iterator[list[dict[str, str]]]:
        """Yields the lines of each sentence by the names of the columns: ``word``, and numbers for the others."""
        names = [WORD if i == self.word else numbered(i) for i in range(len(self.sentences[0][0].fields))]
        for sentence in self.sentences:
            yield [dict(zip(names, row.fields, strict=True)) for row in sentence]


@dataclass(frozen=True, slots=True)
class _Row:
    """A line: its number, from 1, and its columns. A line without columns ends a sentence."""

    number: int
    fields: list[str]
    is_comment_like: bool = False
    may_lack_word: bool = False


def parse(text: str, name: str, choices: Choices = NONE) -> Columns:
    """Returns the columns in ``text``. ``name`` is used in messages.

    >>> parse("EU NNP I-ORG\\nrejects VBZ O\\n\\nPeter NNP I-PER\\n", "eng.train").tagged("training")[1]
    Sentence(words=('Peter',), tags=('B-PER',))

    Raises:
        DataError: there is no sentence, or a line lacks a column.
    """
    rows = _without_comments(list(_rows(text)))
    if not any(row.fields for row in rows):
        raise DataError(f"{name} has no words; expected a word and its tag in each line, such as: Berlin B-LOC")
    width = _most_common_length([row for row in rows if row.fields])
    rows = _without_blank_words(rows, width, name)
    words = [row for row in rows if row.fields]
    for row in words:
        if len(row.fields) != width:
            raise DataError(f"{name}, line {row.number}: {_length_problem(row, width)}")
    with_tags = _columns_with_tags(words)
    tag = _named_column(TAG, choices, width, name)
    tag = _tag_column(words, with_tags, choices) if tag is None else tag
    word = _named_column(WORD, choices, width, name)
    if word is None:
        word = int(tag == 0 or (width > 1 + (tag is not None) and _are_numbered(words)))
    if word == tag or word >= width:
        raise DataError(f"{name}: column {word + 1} cannot have the words; name columns with --use word=N --use tag=N")
    return Columns(name, list(_sentences(rows)), word, tag, [i for i in with_tags if i != tag])


def parse_untagged(text: str, name: str, choices: Choices = NONE) -> Columns:
    """Like :func:`parse`, but ``text`` can also have one sentence in each line."""
    lines = [line for line in re.split(r"\r\n?|\n", text) if line.strip()]
    rows = [row for row in _without_comments(list(_rows(text))) if row.fields]
    if not rows:
        raise DataError(f"{name} is empty; expected one sentence, or one word, in each line")
    if choices.named or (_has_columns(lines, rows) and not _lack_spaces(rows, choices)):
        found = parse(text, name, choices)
        log_use(name, f"{counted(len(found.sentences), 'sentence')}", {WORD: numbered(found.word)})
        return found
    log_use(name, f"{counted(len(lines), 'sentence')}, one in each line")
    words = divide(lines, choices.trained)
    return Columns(name, [[_Row(number, [word]) for word in some] for number, some in enumerate(words, 1)], 0)


def _lack_spaces(rows: list[_Row], choices: Choices) -> bool:
    """Returns whether what looks like a column of words has sentences without spaces. Beside tags it never has."""
    if any(OUTSIDE in row.fields[1:] for row in rows):
        return False
    texts = [" ".join(row.fields) for row in rows]
    divided = zip(texts, divide(texts, choices.trained), strict=True)
    return 2 * sum(_count_foreign(words) > _count_foreign(at_spaces(text)) for text, words in divided) >= len(rows)


def _count_foreign(words: Sequence[str]) -> int:
    """Counts the words that cannot be numbers or tags."""
    return sum(not word.isascii() for word in words)


def _has_columns(lines: Sequence[str], rows: list[_Row]) -> bool:
    """Returns whether each line has a word, not a sentence: alone, with tabs, or with tags or signs behind it.

    Sentences of equal length have words in lower case, or there are few.
    """
    width = _most_common_length(rows)
    usual = [row for row in rows if len(row.fields) == width]
    if 2 * sum("\t" in line.strip() for line in lines) > len(rows) or (width == 1 and len(usual) == len(rows)):
        return True
    if 2 * len(usual) <= len(rows):
        return False
    if any(row.fields[column] == OUTSIDE for column in _columns_with_tags(usual) for row in usual):
        return True
    are_tags = all(row.fields[-1] == row.fields[-1].upper() or _PREFIXED.fullmatch(row.fields[-1]) for row in rows)
    return len(usual) == len(rows) >= _FEWEST_ROWS and are_tags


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
        may_lack_word = re.match(r"[ \t]|\d+\t *\t", line) is not None
        yield _Row(number, [] if fields[:1] == [_DOCUMENT] else fields, line.startswith("#"), may_lack_word)


def _without_comments(rows: list[_Row]) -> list[_Row]:
    others = [row for row in rows if row.fields and not row.is_comment_like]
    if not others:
        return rows
    columns, tags = _most_common_length(others), {row.fields[-1] for row in others}

    def is_comment(row: _Row) -> bool:
        if not row.is_comment_like:
            return False
        if len(row.fields) == columns and not _KEY_AND_VALUE.match(" ".join(row.fields)):
            return row.fields[-1] not in tags and not any(x == OUTSIDE or _PREFIXED.fullmatch(x) for x in row.fields)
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


def _without_blank_words(rows: list[_Row], width: int, name: str) -> list[_Row]:
    """Leaves out the lines whose word is a space, which some tokenizers write."""
    blank = {row.number for row in rows if row.may_lack_word and 0 < len(row.fields) == width - 1}
    if blank:
        logger.warning("%s: left out %s without a word, such as line %d", name, counted(len(blank), "line"), min(blank))
    return [row for row in rows if row.number not in blank]


def _named_column(role: str, choices: Choices, width: int, name: str) -> int | None:
    """Returns the column that the user has named, now or, for the words, in the training."""
    given = choices.get(role) if role == WORD and width > 1 else choices.named.get(role)
    if given is None:
        return None
    number = given.removeprefix("column ")
    if number not in map(str, range(1, width + 1)):
        raise DataError(f"{name} has {width} columns, and none is {given!r}; give a number, such as --use {role}=1")
    return int(number) - 1


def _columns_with_tags(rows: list[_Row]) -> list[int]:
    """Returns the columns in which most lines have a tag. So one wrong tag does not lead to another column."""
    width = len(rows[0].fields)
    return [i for i in range(width) if width > 1 and 2 * len(_invalid_tags(rows, i)) < len(rows)]


def _tag_column(rows: list[_Row], candidates: Sequence[int], choices: Choices) -> int | None:
    """Returns the column of the entities: that of the training, or the last one with entities.

    Columns before it have phrases, as in CoNLL-2003, unless they have the same types. Then the entities are nested, and
    the first column has the outer ones.
    """
    trained = [i for i in candidates if numbered(i) == choices.saved.get(TAG)]
    types = {i: {_split(tag)[1] for tag in {row.fields[i] for row in rows}} - {""} for i in candidates}
    known = set(choices.trained.get("types", ()))
    if trained and not (known and types[trained[0]] and known.isdisjoint(types[trained[0]])):
        return trained[0]
    last = next((i for i in reversed(candidates) if types[i] and _PHRASE not in types[i]), None)
    if last is None:
        return candidates[-1] if candidates else None
    return next(i for i in candidates if types[i] & types[last])


def _invalid_tags(rows: list[_Row], column: int) -> list[_Row]:
    """Returns the rows with an invalid tag. Types without prefix are valid if no tag has one, and most are O."""
    tags = Counter(row.fields[column] for row in rows)
    valid = {tag for tag in tags if _PREFIXED.fullmatch(tag)}
    if tags.most_common(1)[0][0] == OUTSIDE and not valid:
        return []
    return [row for row in rows if row.fields[column] != OUTSIDE and row.fields[column] not in valid]
