"""Reads files and their text. They may be compressed with gzip."""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from stretto.errors import DataError
from stretto.workloads.readers import encodings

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

    Raises:
        DataError: see :func:`read_text`. The limit is for all files together.
    """
    contents, size = dict[str, bytes](), 0
    for path in paths:
        contents[str(path)] = read_bytes(path)
        check_size(size := size + len(contents[str(path)]), name)
        _check_is_text(contents[str(path)], str(path))
    return encodings.decode_all(contents)


def decode(content: bytes, name: str) -> str:
    """Returns ``content`` as text. ``name`` is that of the file, for errors.

    Raises:
        DataError: it is no text, or its encoding is not certain.
    """
    _check_is_text(content, name)
    return encodings.decode_all({name: content})[0]


def _check_is_text(content: bytes, name: str) -> None:
    for begin, kind in _FORMATS.items():
        if content.startswith(begin):
            raise DataError(f"{name} is {kind}, not a text file; unpack or export the data as text, such as CSV")


def shorten(text: str, most: int = 40) -> str:
    """Returns the beginning of a text, for error messages."""
    return text if len(text) <= most else text[:most] + "…"


def counted(number: int, noun: str) -> str:
    """Returns a number of things, for messages.

    >>> counted(1, "row"), counted(1200, "row")
    ('1 row', '1,200 rows')
    """
    return f"{number:,} {noun}{'s' * (number != 1)}"
