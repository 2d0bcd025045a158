"""Turns bytes into text. For a file that is not UTF-8, chardet tells the encoding, or the user does."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError

_READ_AS: Final = {
    **{name: name for name in ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be")},
    "gb18030": "gb18030",
    "big5hkscs": "cp950",
    "cp932": "cp932",
    "euc_jis_2004": "euc_jp",
    "iso2022_jp_2": "iso2022_jp_ext",
    "iso2022_jp_ext": "iso2022_jp_ext",
    "cp949": "cp949",
}
"""The encodings that chardet may choose, and the variant of each that people write.

Those with one byte for a character are left out. They accept any bytes, and can differ in a single letter.
"""
_LEAST_CONFIDENCE: Final = 0.07
_LEAD: Final = 3
"""A table that repeats a few words never has a high confidence. So the best guess must be far ahead of the next."""
_FEWEST_BYTES: Final = 10
"""With no more different bytes, as in one or two short labels, even a clear guess may be wrong."""
_MARKED: Final = re.compile(rb"\xff\xfe|\xfe\xff|[^\0]{0,4095}\0|[^\x1b\x80-\xff]*+\x1b(\$[@B]|\(I)")
"""How UTF-16, UTF-32 and ISO-2022-JP begin. Their bytes can be valid UTF-8 too."""
_ASCII_FIELDS: Final = re.compile(rb"[\t\n\r -/][\t\n\r -~]*")
"""Tags, numbers and English words, which would lower chardet's confidence. No match begins inside a character."""
_UTF8_WORD: Final = re.compile(rb"(?:[\xe3-\xed][\x80-\xbf]{2}){4}")
"""Four East Asian characters in UTF-8. GB18030 may accept these bytes too, and garble them."""

_named: ContextVar[str | None] = ContextVar("encoding", default=None)


@contextmanager
def reading_as(encoding: str) -> Iterator[None]:
    """Inside the context, text files that are not Unicode are read in this encoding."""
    token = _named.set(encoding)
    try:
        yield
    finally:
        _named.reset(token)


def decode_all(contents: Mapping[str, bytes]) -> list[str]:
    """Returns the texts of these files, given by name. Those that are not Unicode must share one encoding.

    Raises:
        DataError: a file is no text, or its encoding is not certain or does not fit all of it.
    """
    own = {name: _own_encoding(content, name) for name, content in contents.items()}
    others = {name: content for name, content in contents.items() if own[name] is None}
    shared = _named.get() or (_shared_encoding(others) if others else "")
    return [_decode(content, name, own[name] or shared) for name, content in contents.items()]


def _own_encoding(content: bytes, name: str) -> str | None:
    """Returns the encoding if the file itself shows it."""
    if not _MARKED.match(content):
        return None if _invalid_line(content, "utf-8") else "utf-8"
    if encoding := _detect(content):
        return encoding
    raise DataError(f"{name} is not a text file, or is damaged; export the data as text in UTF-8, such as CSV")


def _shared_encoding(contents: Mapping[str, bytes]) -> str:
    """Returns the encoding of files that are not Unicode, and logs it. One short file may be too little to tell it."""
    (name, first), content = next(iter(contents.items())), b"\n".join(contents.values())
    problem = f"{name}, line {_invalid_line(first, 'utf-8')}: this is not UTF-8"
    if _UTF8_WORD.search(content):
        raise DataError(f"{problem}, unlike other text; correct that line, or save each part as UTF-8")
    words = _ASCII_FIELDS.sub(b"\n", content)
    encoding = _detect(words) if len(set(words)) > _FEWEST_BYTES else None
    if encoding is None:
        raise DataError(
            f"{problem}, and the encoding is not certain; name it, as in --encoding gbk or --encoding cp1252, or save "
            "the text as UTF-8"
        )
    more = f" and {len(contents) - 1:,} more" if len(contents) > 1 else ""
    logger.info("%s%s: read as %s; --encoding can name another encoding", name, more, encoding)
    return encoding


def _detect(content: bytes) -> str | None:
    """Returns the encoding, or None if chardet is unsure."""
    import chardet  # noqa: PLC0415  few files need its models

    best, *others = chardet.detect_all(
        content,
        ignore_threshold=True,
        max_bytes=len(content),
        include_encodings=_READ_AS,
        compat_names=False,
        no_match_encoding=None,
    )
    rival = others[0]["confidence"] if others else 0.0
    is_sure = best["confidence"] > _LEAST_CONFIDENCE + _LEAD * rival
    return _READ_AS.get(best["encoding"] or "") if is_sure else None


def _decode(content: bytes, name: str, encoding: str) -> str:
    try:
        return content.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as e:
        raise DataError(
            f"{name}, line {_invalid_line(content, encoding)}: this is not {encoding} ({e.reason}); correct that line, "
            "name another encoding with --encoding, or save the text as UTF-8"
        ) from e


def _invalid_line(content: bytes, encoding: str) -> int | None:
    """Returns the number of the first line that cannot be decoded."""
    try:
        content.decode(encoding)
    except UnicodeDecodeError as e:
        return content.count(b"\n", 0, e.start) + 1
    return None
