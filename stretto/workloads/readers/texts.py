"""Reads texts and their labels from tables, or from folders of text files."""

from __future__ import annotations

import ast
import re
import statistics
import unicodedata
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.readers import text_folders
from stretto.workloads.readers.choices import NONE, Choices, Role, log_use, simplify
from stretto.workloads.readers.files import counted, decode, read_bytes, read_text, shorten
from stretto.workloads.readers.parts import DEV, TEST, TRAIN, find_tables, may_have_tables, table_to_predict
from stretto.workloads.readers.spaced_columns import parse_spaced
from stretto.workloads.readers.table import Table, make_table
from stretto.workloads.readers.text_layout import Layout, Part

TEXT: Final = Role(
    "text",
    (
        *("text", "sentence", "question", "review", "comment", "message", "utterance", "content", "body", "tweet"),
        *("query", "document", "description", "phrase", "input"),
    ),
    without=("id", "index", "number", "date", "time", "count", "length", "language", "author", "url", "link"),
)
_TITLE: Final = replace(TEXT, usual=("title", "headline"))
"""Has the texts if no other column does."""
LABEL: Final = Role(
    "label",
    (
        *("label", "category", "class", "intent", "target", "sentiment", "topic", "tag", "type", "polarity"),
        *("stars", "rating", "score", "overall", "output"),
    ),
)
ROLES: Final = (TEXT.name, LABEL.name, TRAIN, TEST)
_TOTAL: Final = re.compile(
    r"(grand |sub ?)?totals?( rows| count)?|sum|summe|gesamt(ergebnis)?|total g[eé]n[eé]ral|totale|итого"
    r"|[合总總総小共] ?[计計]|計|[总總総][数數和]|(.+ )?(汇总|[彙匯加]總|合計|集計|요약)|총? ?합 ?계|[총소] ?계"
)
"""How spreadsheets and people name a row of totals. In a subtotal, Excel puts the name of the group first."""
_LARGE_CLASS: Final = 10
"""Beside classes with this many rows, one with a single row is suspect."""


@dataclass(frozen=True, slots=True)
class LabeledTexts:
    """Texts with one label each. ``name``: that of their first file."""

    name: str
    texts: list[str]
    labels: list[str]


def read(path: Path, choices: Choices = NONE) -> tuple[LabeledTexts, LabeledTexts | None, Choices]:
    """Returns the texts for training, those for testing if there are some with labels, and what was chosen.

    Raises:
        DataError: a file cannot be read, or the training data have no column with texts or labels.
    """
    names_columns = any(choices.get(role.name) for role in (TEXT, LABEL))
    folders = None if names_columns and path.is_dir() and may_have_tables(path) else text_folders.find(path, choices)
    if folders is not None and names_columns:
        raise DataError(f"{path} has folders of texts, which have no columns; leave out --use text and --use label")
    try:
        train, test, later = _read_tables(path, choices) if folders is None else _read_folders(folders, choices)
    except DataError as e:
        text_folders.check_is_no_single_class(path, e)
        raise
    classes = choices.trained.get("classes", ())
    spelling = _spellings(train.labels + (test.labels if test else []), classes, train.name)
    train = replace(train, labels=[spelling[name] for name in train.labels])
    if folders is None:
        _warn_of_single_rows(train, classes)
    return train, test and replace(test, labels=[spelling[name] for name in test.labels]), later


def _read_folders(layout: Layout, choices: Choices) -> tuple[LabeledTexts, LabeledTexts | None, Choices]:
    def read_part(part: Part, purpose: str) -> LabeledTexts:
        return LabeledTexts(str(part.folder), *text_folders.read_classes(part, purpose))

    train = read_part(layout.train, "training")
    text_folders.check_classes(layout.train, train.labels)
    return train, read_part(layout.test, "testing") if layout.test else None, choices.after({})


def _read_tables(path: Path, choices: Choices) -> tuple[LabeledTexts, LabeledTexts | None, Choices]:
    parts = find_tables(path, choices, (TRAIN, TEST, DEV))
    table, text, label = _arrange(parts.train[0].with_data(), choices, is_first=True)
    if len(table.header) == 1:
        raise DataError(f"{table.name} has only one column; give one with the texts and one with their labels")
    label = choices.require(table, LABEL, [text]) if label is None else label
    classes = choices.trained.get("classes", ())
    later = choices.after({TEXT.name: table.header[text], LABEL.name: table.header[label]})
    first = _labeled(table, text, label, "training", classes)
    train = _join([first, *(_read_further(x, later, "training", classes) for x in parts.train[1:])])
    if train is None:
        raise DataError(f"{table.name}: no row has both a text and a label; name the columns with --use")
    trained = {*classes, *train.labels}
    test = _join([_read_further(x, later, "testing", trained) for x in parts.test])
    if test is None:
        test = _join([_read_further(x, later, "testing", trained) for x in parts.dev])
    elif parts.dev:
        log_use(parts.dev[0].name, "not used")
    return train, test, later


def read_unlabeled(path: Path, choices: Choices) -> tuple[Table, int]:
    """Returns a table with all its rows, and the index of the texts. A ``.txt`` file can have a text in each line.

    A folder gives a row for each of its ``.txt`` files.
    """
    if path.is_dir():
        rows = [list(row) for row in text_folders.read_all(path).items()]
        log_use(path, counted(len(rows), "text"))
        return Table(str(path), ("file", TEXT.name), rows, list(range(1, len(rows) + 1))), 1
    if spaced := _with_spaces(path, choices):
        table = spaced
    elif path.name.lower().removesuffix(".gz").endswith(".txt") and not _is_table(lines := _lines(path), choices):
        table = make_table(str(path), [(i, [line] if line else []) for i, line in enumerate(lines, 1)], "\n")
    else:
        table = table_to_predict(path, choices, spaces=False)
    table, text, _ = _arrange(table, choices, needs_labels=False)
    log_use(table.name, f"{counted(len(table.rows), 'text')}", {TEXT.name: table.header[text]})
    return table, text


def _with_spaces(path: Path, choices: Choices) -> Table | None:
    """Returns a table with spaces if it names its texts and quotes them. Other spaces are those between words."""
    content = read_bytes(path)
    header = content[:1000].decode("utf-8-sig", "replace").partition("\n")[0]
    is_named = simplify(choices.get(TEXT.name) or TEXT.name) in map(simplify, header.split())
    return parse_spaced(decode(content, str(path)), str(path)) if is_named and b'"' in content else None


def _lines(path: Path) -> list[str]:
    return [line.strip() for line in re.split(r"\r\n?|\n", read_text(path))]


def _is_table(lines: Sequence[str], choices: Choices) -> bool:
    """Returns whether the lines have columns: most have tabs, or the first one has the name of the texts and others."""
    filled = [line for line in lines if line][:50]
    if 2 * sum("\t" in line for line in filled) > len(filled):
        return True
    fields = [simplify(field) for line in filled[:1] for field in re.split(r"[\t;,|]", line)]
    return len(fields) > 1 and not {TEXT.name, simplify(choices.get(TEXT.name) or TEXT.name)}.isdisjoint(fields)


def _arrange(
    table: Table, choices: Choices, *, is_first: bool = False, needs_labels: bool = True
) -> tuple[Table, int, int | None]:
    """Returns the table with its first row as data if that names no columns, and the indices of texts and labels.

    Two columns need no usual names if they have none at all, or if this ``is_first`` file of a training.
    """
    table.check_one_header(lambda row: not _names_both(row))
    lacks_names = _lacks_names(table, choices)
    table = table.without_names() if lacks_names else table
    if len(table.header) == 1:
        return replace(table, header=(TEXT.name,)) if lacks_names else table, 0, None
    label = choices.find(table, LABEL) if needs_labels and choices.get(TEXT.name) is None else None
    text = choices.find(table, TEXT, [label])
    text = choices.find(table, _TITLE, [label]) if text is None else text
    if needs_labels:
        label = choices.find(table, LABEL, [text])
    if len(table.header) == 2 and (is_first or lacks_names):
        if text is None:
            text = 1 - (_with_fewer_values(table) if label is None else label)
        label = 1 - text if label is None else label
    text = choices.require(table, TEXT, [label]) if text is None else text
    if text == label:
        raise DataError(f"{table.name}: {table.header[text]!r} cannot be the text and the label; name both with --use")
    return table, text, label


def _names_both(row: Sequence[str]) -> bool:
    """Returns whether a row has the word text, or another usual name, beside the word label."""
    fields = set(map(simplify, row))
    return LABEL.name in fields and not fields.isdisjoint(TEXT.usual)


def _lacks_names(table: Table, choices: Choices) -> bool:
    """Returns whether the first row is data. A label shows that, also one that is a usual name, such as question."""
    names_texts, names_labels = choices.has_names(table, TEXT, _TITLE), choices.has_names(table, LABEL)
    if (names_texts and names_labels) or choices.saved.get(TEXT.name) in table.header:
        return False
    if len(table.header) > 1 and _begins_with_label(table, choices):
        return True
    return not (names_texts or names_labels) and (len(table.header) == 1 or choices.are_numbered(TEXT))


def _begins_with_label(table: Table, choices: Choices) -> bool:
    """Returns whether the first row has a class of the training, or a label that other rows have too."""
    if not set(choices.trained.get("classes", ())).isdisjoint(table.header):
        return True
    if choices.named.get(LABEL.name, "").isdecimal():
        label = choices.require(table, LABEL)
    elif len(table.header) == 2:
        label = _with_fewer_values(table)
    else:
        return False
    return table.header[label] != "" and _is_first_label_shared(table, label)


def _is_first_label_shared(table: Table, label: int) -> bool:
    """Copies of the first row may be repeated headers. They count only if the other rows repeat about as often."""
    first = tuple(table.header)
    rows = Counter(tuple(field.lstrip("\ufeff") for field in row) for row in table.rows)
    copies = rows.pop(first, 0)
    if any(row[label] == first[label] for row in rows):
        return True
    if not rows:
        return copies > 0
    sizes = Counter(row[label] for row in rows.elements())
    return rows.total() > len(rows) and 2 * copies >= statistics.median(sizes.values())


def _with_fewer_values(table: Table) -> int:
    """Returns which of two columns has the labels. If both have as many values, that with the shorter ones."""
    return min((1, 0), key=lambda i: (len(values := set(table.column(i))), sum(map(len, values))))


def _read_further(table: Table, choices: Choices, purpose: str, classes: Collection[str]) -> LabeledTexts:
    """Reads a table like the first one. If it has no labels, it is left out, and a message says so."""
    table, text, label = _arrange(table.with_data(), choices)
    if label is None or not any(table.column(label)):
        logger.warning("%s has no labels, so it is not used for %s", table.name, purpose)
        return LabeledTexts(table.name, [], [])
    return _labeled(table, text, label, purpose, classes)


def _labeled(table: Table, text: int, label: int, purpose: str, classes: Collection[str]) -> LabeledTexts:
    """Returns the rows that have a text and a label. ``classes``: those that are already known, which stay."""
    table = _only_samples(table, text, label, classes)
    written = table.column(label)
    labels = {x: x if x in classes else _single_label(x, table, label) for x in dict.fromkeys(written)}
    rows = [(row[text], labels[row[label]]) for row in table.rows if row[text] and labels[row[label]]]
    chosen = {TEXT.name: table.header[text], LABEL.name: table.header[label]}
    log_use(table.name, f"{counted(len(rows), 'text')} for {purpose}", chosen)
    if len(rows) < len(written):
        logger.warning(
            "%s: left out %s without a text or a label", table.name, counted(len(written) - len(rows), "row")
        )
    return LabeledTexts(table.name, [x for x, _ in rows], [y for _, y in rows])


def _only_samples(table: Table, text: int, label: int, classes: Collection[str]) -> Table:
    """Leaves out repeated headers and rows of totals, unless other rows show that their label is a class."""
    names = {i: {simplify(table.header[i]), *role.usual} for i, role in ((label, LABEL), (text, TEXT))}

    def is_sample(row: list[str]) -> bool:
        return not (all(simplify(row[i]) in some for i, some in names.items()) or _is_total(row))

    sizes = Counter(row[label] for row in table.rows if is_sample(row))
    real = {*classes, *sizes, *_classes_of_totals(table, label, sizes)}
    if others := [i for i, row in enumerate(table.rows) if row[label] not in real]:
        rows = counted(len(others), "row")
        first = table.where(others[0]).removeprefix(f"{table.name}, ")
        logger.warning("%s: left out %s with totals or the names of columns, such as %s", table.name, rows, first)
    return table.only(lambda row: row[label] in real)


def _classes_of_totals(table: Table, label: int, sizes: Counter[str]) -> list[str]:
    """Returns the labels of totals that are about as common as the other classes, as in the fields of receipts."""
    totals = Counter(row[label] for row in table.rows if row[label] not in sizes and _is_total(row))
    fewest = max(3, statistics.median(sizes.values()) / 4) if sizes else 0
    return [name for name, count in totals.items() if count >= fewest]


def _is_total(row: list[str]) -> bool:
    """Returns whether a row has a word such as Total, and otherwise only numbers, perhaps with a unit."""
    words = [field for field in row if not re.fullmatch(r"\W*([共全計총]? ?\d[\d\W]*\w{0,8})?", field)]
    return len(words) == 1 and _TOTAL.fullmatch(simplify(words[0][:40])) is not None


def _warn_of_single_rows(train: LabeledTexts, classes: Collection[str]) -> None:
    """No list has all words for totals and columns, but such a row is usually alone in its class."""
    sizes = Counter(train.labels)
    single = [name for name, size in sizes.items() if size == 1 and name not in classes]
    if single and statistics.median([size for size in sizes.values() if size > 1] or [0]) >= _LARGE_CLASS:
        logger.warning(
            "%s has %s with only one row, such as %r for the text %r; remove the row if it is a total or a header",
            train.name,
            counted(len(single), "label"),
            shorten(single[0]),
            shorten(train.texts[train.labels.index(single[0])]),
        )


def _single_label(field: str, table: Table, column: int) -> str:
    """Returns the label in a field, which annotation tools write as a list.

    Raises:
        DataError: the list has several labels.
    """
    try:
        labels = ast.literal_eval(field) if re.fullmatch(r"\[.{0,1000}\]", field) else [field]
    except ValueError, SyntaxError, TypeError:
        labels = [field]
    if len(labels) > 1:
        raise DataError(
            f"{table.where(table.column(column).index(field))}: the text has several labels, {shorten(field)}, but the "
            "model predicts one; keep one label for each text"
        )
    return unicodedata.normalize("NFC", str(labels[0]).strip()) if labels else ""


def _join(parts: Sequence[LabeledTexts]) -> LabeledTexts | None:
    texts, labels = [x for part in parts for x in part.texts], [y for part in parts for y in part.labels]
    return LabeledTexts(parts[0].name, texts, labels) if texts else None


def _spellings(labels: Sequence[str], classes: Collection[str], name: str) -> dict[str, str]:
    """Returns the class of each label. Those that differ in case or width are one, in the most common spelling."""
    counted = [label for label, _ in Counter(labels).most_common()]
    usual = {_folded(label): label for label in reversed([*classes, *counted])}
    found = {label: label if label in classes else usual[_folded(label)] for label in counted}
    merged = [f"{shorten(label)!r} as {shorten(other)!r}" for label, other in found.items() if label != other]
    if merged:
        logger.warning(
            "%s: labels that differ only in case or width count as one, such as %s", name, ", ".join(merged[:3])
        )
    return found


def _folded(label: str) -> str:
    """Returns a label in lower case, without the full-width forms that East Asian keyboards type."""
    return re.sub("[\uff01-\uff9f]+", lambda wide: unicodedata.normalize("NFKC", wide[0]), label).casefold()
