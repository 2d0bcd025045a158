"""Reads text as people save it.

Text is UTF-8, or UTF-16 or UTF-32 with or without a byte order mark, and may be compressed with gzip. For other
encodings see :mod:`~stretto.workloads.readers.code_pages`.
"""

from __future__ import annotations

import codecs
import gzip
import re
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from stretto.errors import DataError
from stretto.workloads.readers.code_pages import advice_for_folder, decode_code_page

MOST_BYTES: Final = 1 << 29
"""Largest content of a file, after decompression."""

ZIP: Final = b"PK\x03\x04"
PARQUET: Final = b"PAR1\x15"
_FORMATS: Final = {
    ZIP: "a zip archive or a workbook",
    PARQUET: "a Parquet file",
    b"\xd0\xcf\x11\xe0": "a workbook of the old format xls, or one with a password",
    b"SQLite format 3": "a database of SQLite",
    b"ARROW1": "a file of Arrow",
    b"%PDF-": "a PDF document",
}
"""How files begin that are not text."""
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is its beginning
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (b"\x84\x31\x95\x33", "gb18030"),
)


def read_bytes(path: Path, most: int = MOST_BYTES) -> bytes:
    """Returns the content of a file, decompressed if it is compressed with gzip.

    Raises:
        DataError: the file cannot be read, is damaged, or has more than ``most`` bytes.
    """
    try:
        with path.open("rb") as file:
            compressed = file.read(2) == b"\x1f\x8b"
            if not compressed:
                check_size(path.stat().st_size, str(path), most)
            file.seek(0)
            content = gzip.GzipFile(fileobj=file).read(most + 1) if compressed else file.read(most + 1)
    except (EOFError, zlib.error, gzip.BadGzipFile) as e:
        raise DataError(f"{path} is truncated or damaged: {e}; get it again from where it came") from e
    except OSError as e:
        raise DataError(f"cannot read {path}: {e.strerror}") from e
    check_size(len(content), str(path), most)
    return content


def check_size(size: int, name: str, most: int = MOST_BYTES) -> None:
    """Raises DataError if the content of a file has more than ``most`` bytes."""
    if size > most:
        raise DataError(f"{name} has more than {most:,} bytes of data; give a part of it")


def read_text(path: Path, most: int = MOST_BYTES) -> str:
    """Returns the text in a file. For the errors see :func:`read_bytes` and :func:`decode`."""
    return decode(read_bytes(path, most), str(path))


def read_texts(paths: Iterable[Path], name: str) -> list[str]:
    """Returns the texts in many short files. ``name`` is that of their folder, for messages.

    One such file is too little to tell a code page, so those that are not Unicode are decoded together.

    Raises:
        DataError: see :func:`read_text`. The limit is for all files together.
    """
    contents, size = dict[str, bytes](), 0
    for path in paths:
        contents[str(path)] = read_bytes(path)
        check_size(size := size + len(contents[str(path)]), name)
    texts = {file: decode(content, file) for file, content in contents.items() if not _has_code_page(content)}
    texts |= _decode_together({file: content for file, content in contents.items() if file not in texts}, name)
    return [texts[file] for file in contents]


def _has_code_page(content: bytes) -> bool:
    marks = (*_FORMATS, *(mark for mark, _ in _BYTE_ORDER_MARKS))
    is_utf8 = content.decode(errors="ignore").encode() == content
    return not (is_utf8 or content.startswith(marks) or b"\0" in content)


def _decode_together(contents: Mapping[str, bytes], name: str) -> dict[str, str]:
    """Returns the texts by their files. If no encoding is certain for all, each file must have a certain one."""
    if len(contents) < 2:
        return {file: decode(content, file) for file, content in contents.items()}
    with suppress(DataError):
        texts = decode_code_page(b"\n\0\n".join(contents.values()), name, 0).split("\n\0\n")
        return dict(zip(contents, texts, strict=True))
    try:
        return {file: decode(content, file) for file, content in contents.items()}
    except DataError as e:
        advice = advice_for_folder(contents.values(), name) or f"they need repairs one by one. {e}"
        problem = f"{counted(len(contents), 'file')} are not UTF-8, such as {next(iter(contents))}"
        raise DataError(f"{name}: {problem}; {advice}") from e


def decode(content: bytes, name: str) -> str:
    """Returns ``content`` as text. ``name`` is that of the file, for errors.

    Raises:
        DataError: it is no text, or its encoding is not certain.
    """
    for begin, kind in _FORMATS.items():
        if content.startswith(begin):
            raise DataError(f"{name} is {kind}, not a text file; unpack or export the data as text, such as CSV")
    encoding = next((encoding for mark, encoding in _BYTE_ORDER_MARKS if content.startswith(mark)), None)
    encoding = encoding or _encoding_without_mark(content, name)
    try:
        return content.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as e:
        if encoding != "utf-8":
            raise DataError(f"{name} begins like {encoding.upper()} but is not valid: {e}; save it as UTF-8") from e
        return decode_code_page(content, name, e.start)


def _encoding_without_mark(content: bytes, name: str) -> str:
    """Returns UTF-8, ISO-2022-JP if it has its escapes, or UTF-16 if every other byte is mostly zero."""
    begin = content[:4096]
    if b"\0" not in begin:
        return "iso-2022-jp-ext" if content.isascii() and re.search(rb"\x1b(\$[@B]|\(I)", content) else "utf-8"
    even, odd = (begin[i::2].count(0) / max(1, len(begin) // 2) for i in (0, 1))
    if max(even, odd) > 0.5 and min(even, odd) < 0.1:
        return "utf-16-be" if even > odd else "utf-16-le"
    raise DataError(f"{name} is not a text file: it contains zero bytes; export the data as text, such as CSV")


def shorten(text: str, most: int = 40) -> str:
    """Returns the beginning of a text, for error messages."""
    return text if len(text) <= most else text[:most] + "…"


def counted(number: int, noun: str) -> str:
    """Returns a number of things, for messages.

    >>> counted(1, "row"), counted(1200, "row")
    ('1 row', '1,200 rows')
    """
    return f"{number:,} {noun}{'s' * (number != 1)}"
