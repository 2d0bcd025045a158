"""Reads text and tables as people save them, and finds the files for training and testing in a folder.

Text is UTF-8, or UTF-16 or UTF-32 with or without a byte order mark, and may be compressed with gzip. Another encoding
cannot be recognized reliably, so it is an error that says how to convert the file.

A table is CSV with any usual separator, as the standard library's ``csv`` reads it, or JSON: one object in each line,
or a list of objects. Empty rows, a title above the names of the columns, and Excel's line ``sep=;`` are skipped.
"""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import json
import re
import zlib
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from stretto.core.logging import logger
from stretto.errors import DataError

MOST_BYTES: Final = 1 << 29
"""Largest content of a file, after decompression."""

MISSING: Final = frozenset(("", "na", "n/a", "#n/a", "nan", "null", "none", "-", "?"))
"""What tables have instead of a missing number, in lower case."""

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is its beginning
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_SEPARATORS: Final = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "vertical bars"}
_JSON: Final = (".json", ".jsonl", ".ndjson")
_MOST_WORDS: Final = 4
"""Names of columns have no more words."""
_TRAINING: Final = ("train",)
_TESTING: Final = ("testb", "test", "valid", "dev", "val", "eval")
_DEVELOPMENT: Final = ("testa", "valid", "dev", "val")


def read_bytes(path: Path, most: int = MOST_BYTES) -> bytes:
    """Returns the content of a file, decompressed if it is compressed with gzip.

    Raises:
        DataError: the file cannot be read, is damaged, or has more than ``most`` bytes.
    """
    try:
        with path.open("rb") as file:
            compressed = file.read(2) == b"\x1f\x8b"
            file.seek(0)
            content = gzip.GzipFile(fileobj=file).read(most + 1) if compressed else file.read(most + 1)
    except (EOFError, zlib.error, gzip.BadGzipFile) as e:
        raise DataError(f"{path} is truncated or damaged: {e}; get it again from where it came") from e
    except OSError as e:
        raise DataError(f"cannot read {path}: {e.strerror}") from e
    if len(content) > most:
        raise DataError(f"{path} has more than {most:,} bytes; give a part of it")
    return content


def read_text(path: Path, most: int = MOST_BYTES) -> str:
    """Returns the text in a file. For the errors see :func:`read_bytes` and :func:`decode`."""
    return decode(read_bytes(path, most), str(path))


def decode(content: bytes, name: str) -> str:
    """Returns ``content`` as text. ``name`` is that of the file, for errors.

    Raises:
        DataError: it is neither UTF-8 nor UTF-16 nor UTF-32.
    """
    encoding = next((encoding for mark, encoding in _BYTE_ORDER_MARKS if content.startswith(mark)), None)
    encoding = encoding or _encoding_without_mark(content, name)
    try:
        return content.decode(encoding)
    except UnicodeDecodeError as e:
        if encoding != "utf-8":
            raise DataError(f"{name} begins like {encoding.upper()} but is not valid: {e}; save it as UTF-8") from e
        line = content.count(b"\n", 0, e.start) + 1
        before = content[max(0, e.start - 15) : e.start].decode("utf-8", "ignore").rpartition("\n")[2]
        raise DataError(
            f"{name}, line {line}: the character after {before!r} is not UTF-8 (byte {content[e.start]:02x}); save the "
            f"file as UTF-8, or convert it from its encoding, such as: iconv -f WINDOWS-1252 -t UTF-8 {name} > "
            f"utf8{Path(name).suffix}"
        ) from e


def _encoding_without_mark(content: bytes, name: str) -> str:
    """Returns UTF-8, or UTF-16 if every other byte of the beginning is mostly zero."""
    begin = content[:4096]
    if b"\0" not in begin:
        return "utf-8"
    even, odd = (begin[i::2].count(0) / max(1, len(begin) // 2) for i in (0, 1))
    if max(even, odd) > 0.5 and min(even, odd) < 0.1:
        return "utf-16-be" if even > odd else "utf-16-le"
    raise DataError(f"{name} is not a text file: it contains zero bytes; export the data as text, such as CSV")


@dataclass(frozen=True, slots=True)
class Table:
    """A table of texts.

    Attributes:
        name: that of the file, for errors.
        header: the first row, which usually has the names of the columns.
        rows: the other rows, all as long as the header.
        lines: the number of the line in which each row begins.
        first_line: that of the header.
    """

    name: str
    header: tuple[str, ...]
    rows: list[list[str]]
    lines: list[int]
    first_line: int = 1

    def where(self, row: int) -> str:
        """Returns the file and the line of a row, for errors."""
        return f"{self.name}, line {self.lines[row]}"

    def all_rows(self) -> list[list[str]]:
        """Returns the rows with the header as the first one, for tables without names."""
        return [list(self.header), *self.rows]

    def find(self, names: Collection[str], without: Collection[str] = ()) -> int | None:
        """Returns the index of the column with one of these names, or with one that contains or begins with it.

        Earlier names are preferred. Upper and lower case do not matter. A longer text is no name, but data.

        Args:
            without: words that the other names must not contain, such as ``id``.
        """
        header = [_simplify(name) for name in self.header]
        wanted = list(filter(None, map(_simplify, names)))
        for matches in (str.__eq__, _has_word, str.startswith):
            for name in wanted:
                for i, column in enumerate(header):
                    words = column.split()
                    is_name = len(words) <= _MOST_WORDS and not set(without).intersection(words)
                    if matches(column, name) and (column == name or is_name):
                        return i
        return None

    def column(self, what: str, names: Collection[str], without: Collection[str] = ()) -> list[str]:
        """Returns the column with one of these names. For the arguments see :meth:`find`.

        Raises:
            DataError: there is none. The message asks to call it ``what``.
        """
        index = self.find(names, without)
        if index is None:
            found = ", ".join(repr(shorten(name)) for name in self.header)
            raise DataError(
                f"{self.name}, line {self.first_line}: no column is named {what!r}, found {found}; give one of them "
                "this name in the first line"
            )
        return [row[index] for row in self.rows]


def _simplify(name: str) -> str:
    """Returns the words of a name in lower case.

    >>> [_simplify(name) for name in ("reviewerID", "User-ID", "Book_Title ")]
    ['reviewer id', 'user id', 'book title']
    """
    return " ".join(re.sub(r"[\W_]|(?<=[a-z])(?=[A-Z])", " ", name).casefold().split())


def _has_word(column: str, name: str) -> bool:
    return name in column.split()


def read_table(path: Path, most: int = MOST_BYTES, *, needs_rows: bool = True) -> Table:
    """Reads a table.

    Args:
        needs_rows: the table must have rows below the header.

    Raises:
        DataError: the file cannot be read, has no rows, or has a row with another number of fields.
    """
    return parse_table(read_text(path, most), str(path), needs_rows=needs_rows)


def parse_table(text: str, name: str, *, needs_rows: bool = True) -> Table:
    """Returns the table in ``text``. For the errors see :func:`read_table`.

    >>> parse_table("text;label\\n\\"Hello; you\\";greeting\\n", "x.csv").rows
    [['Hello; you', 'greeting']]
    """
    if text.lstrip()[:1] in ("{", "[") or (text and Path(name).suffix.lower() in _JSON):
        return _parse_json(text, name)
    separator, first = _detect_separator(text)
    records = _records(text, separator, first, name)
    if not records:
        raise DataError(f"{name} is empty; give a file with data")
    widths = Counter(len(_without_empty_end(fields)) for _, fields in records[:1000])
    usual = max(widths, key=lambda width: (widths[width], width))
    while len(records) > 1 and usual > 1 and _is_title(records[0][1]):
        del records[0]
    line, header = records[0]
    header = _without_empty_end(header)
    if len(records) < 2 and needs_rows:
        raise DataError(f"{name} has only one row: {shorten(str(header))}")
    for at, fields in records[1:]:
        _fit(fields, len(header), f"{name}, line {at}", separator)
    return Table(name, tuple(header), [f for _, f in records[1:]], [at for at, _ in records[1:]], line)


def _is_title(fields: list[str]) -> bool:
    """Returns whether a row is a title above the names. With an index, pandas names only the second of two columns."""
    return sum(map(bool, fields)) == 1 and (len(fields) != 2 or not fields[1])


def _detect_separator(text: str) -> tuple[str, int]:
    """Returns the separator that occurs in most of the first lines, and the number of lines to skip.

    If none occurs in at least half of them, there is only one column.
    """
    if text[:4].lower() == "sep=" and text[5:6] in ("\r", "\n"):
        return text[4], 1
    sample = [line for line in text[:100_000].splitlines()[:50] if line.strip()]
    found = {}
    for separator in _SEPARATORS:
        widths = Counter(len(row) for row in csv.reader(sample, delimiter=separator))
        single = widths.pop(1, 0)
        if widths.total() >= max(1, single):
            found[separator] = widths.most_common(1)[0][1]
    return max(found, key=lambda separator: found[separator]) if found else ",", 0


def _records(text: str, separator: str, skipped: int, name: str) -> list[tuple[int, list[str]]]:
    """Returns the rows that are not empty, with the numbers of their first lines."""
    lines = io.StringIO(text, newline="")
    for _ in range(skipped):
        lines.readline()
    limit = csv.field_size_limit(MOST_BYTES)
    reader, found, begin = csv.reader(lines, delimiter=separator, strict=True), [], 1 + skipped
    try:
        for record in reader:
            fields = [field.strip() for field in record]
            if any(fields):
                found.append((begin, fields))
            begin = 1 + skipped + reader.line_num
    except csv.Error as e:
        if separator == "\t":
            return _split_at_tabs(text, skipped)
        raise DataError(
            f'{name}, line {begin}: a quotation mark is not closed, or text follows it ({e}); write "" for a quotation '
            "mark inside of quotation marks"
        ) from e
    finally:
        csv.field_size_limit(limit)
    if separator == "\t" and any("\t" in field and "\n" in field for _, fields in found for field in fields):
        return _split_at_tabs(text, skipped)  # a quotation mark has joined two rows
    return found


def _split_at_tabs(text: str, skipped: int) -> list[tuple[int, list[str]]]:
    """Returns the rows of a table with tabs whose quotation marks have no meaning."""
    lines = re.split(r"\r\n?|\n", text)[skipped:]
    rows = ([field.strip() for field in line.split("\t")] for line in lines)
    return [(i, fields) for i, fields in enumerate(rows, 1 + skipped) if any(fields)]


def _without_empty_end(fields: list[str]) -> list[str]:
    """Returns the fields without empty ones at the end, which spreadsheets add."""
    last = max((i for i, field in enumerate(fields) if field), default=0)
    return fields[: last + 1]


def _fit(fields: list[str], width: int, where: str, separator: str) -> None:
    """Makes a row as long as the header, if only empty fields differ."""
    found = len(_without_empty_end(fields))
    if found > width:
        separators = _SEPARATORS.get(separator, repr(separator))
        raise DataError(
            f"{where}: expected {width} fields separated by {separators}, found {found}; put texts that contain the "
            "separator between quotation marks"
        )
    fields[width:] = []
    fields += [""] * (width - len(fields))


def _parse_json(text: str, name: str) -> Table:
    records = list(_json_objects(text, name))
    if not records:
        raise DataError(f"{name} is empty; give a file with data")
    header = tuple(dict.fromkeys(str(key) for _, record in records for key in record))
    rows = [[_as_text(record.get(key)) for key in header] for _, record in records]
    return Table(name, header, rows, [line for line, _ in records])


def _json_objects(text: str, name: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yields the objects of a list or of the lines, with the numbers of their lines."""
    whole = text.lstrip().startswith("[")
    documents = [(1, text)] if whole else [(i, x) for i, x in enumerate(re.split(r"\r\n?|\n", text), 1) if x.strip()]
    for line, document in documents:
        try:
            found = json.loads(document)
        except (json.JSONDecodeError, RecursionError) as e:
            at = line + getattr(e, "lineno", 1) - 1
            raise DataError(f"{name}, line {at}: not valid JSON: {e}; write one object in each line") from e
        for record in found if whole else [found]:
            if not isinstance(record, dict):
                raise DataError(
                    f"{name}, line {line}: expected an object such as {{...}}, found {shorten(str(record))}"
                )
            yield line, record


def _as_text(value: Any) -> str:
    if value is None:
        return ""
    return value.strip() if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def subfolder(path: Path, *names: str) -> Path:
    """Returns the first of these subfolders of ``path`` that exists, or ``path`` itself."""
    return next((path / name for name in names if (path / name).is_dir()), path)


def find_parts(path: Path, suffixes: Collection[str], ignored: Collection[str] = ()) -> tuple[Path, Path | None]:
    """Returns the files for training and for testing; the latter is None if there is only one file.

    Args:
        path: a file, or a folder with one file or with files whose names contain ``train`` and ``test`` (or ``valid``
            or ``dev``).
        suffixes: endings of the names of such files, as ``.csv``.
        ignored: patterns of names of other files with these endings, as ``glove*.txt``.

    Raises:
        DataError: there are no such files, or it is not clear which one to take.
    """
    if path.is_file():
        return path, None
    if not path.is_dir():
        raise DataError(f"{path} does not exist; --data takes a file or a folder")
    files = [file for file in sorted(path.iterdir()) if _has_suffix(file, suffixes)]
    files = [file for file in files if not any(map(file.match, ignored))]
    if len(files) == 1:
        return files[0], None
    train = [file for file in files if any(word in file.name.lower() for word in _TRAINING)]
    if len(train) == 1:
        rest = [file for file in files if file != train[0]]
        test = [file for word in _TESTING for file in rest if word in file.name.lower()]
        return train[0], test[0] if test else None
    expected = f"one file that ends with {' or '.join(suffixes)}, or files named train and test"
    found = ", ".join(file.name for file in files[:5]) or "none"
    raise DataError(f"{path}: expected {expected}, found {found}; name the file itself")


def find_development(path: Path, suffixes: Collection[str], others: Collection[Path | None]) -> Path | None:
    """Returns the file in a folder that is for choosing the best epoch, if there is one beside the ``others``."""
    files = [file for file in sorted(path.iterdir()) if _has_suffix(file, suffixes)] if path.is_dir() else []
    found = (file for word in _DEVELOPMENT for file in files if word in file.name.lower() and file not in others)
    return next(found, None)


def _has_suffix(file: Path, suffixes: Collection[str]) -> bool:
    return (
        file.is_file()
        and not file.name.startswith(".")
        and file.name.lower().removesuffix(".gz").endswith(tuple(suffixes))
    )


def hold_out(samples: int, share: float = 0.1, seed: int = 0) -> tuple[Tensor, Tensor]:
    """Returns the indices for training and for testing: always the same random ``share`` is for testing, at least one.

    Raises:
        DataError: there are fewer than two samples.
    """
    if samples < 2:
        raise DataError(f"{samples} samples are too few for training and testing; give more")
    order = torch.randperm(samples, generator=torch.Generator().manual_seed(seed))
    test, train = order.tensor_split([max(1, int(share * samples))])
    return train, test


def warn_of_repeated(train: Iterable[Hashable], test: Sequence[Hashable], path: Path, what: str) -> None:
    """Logs a warning if more than one in a hundred samples for testing is also in the training data."""
    known = set(train)
    repeated = sum(sample in known for sample in test)
    if repeated > 0.01 * len(test):
        logger.warning(
            "%s: %d of the %d %s for testing are also in the training data; new ones may be predicted worse",
            path,
            repeated,
            len(test),
            what,
        )


def shorten(text: str, most: int = 40) -> str:
    """Returns the beginning of a text, for error messages."""
    return text if len(text) <= most else text[:most] + "…"
