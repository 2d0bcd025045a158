"""Reads text that is not Unicode, as spreadsheets save it, or names its encoding.

The encodings of East Asia have so much structure that a few lines identify them. Those with one byte for a character
can differ in a single letter, so they are only named.
"""

from __future__ import annotations

import codecs
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError

_EAST_ASIAN: Final = {
    "gb18030": ("GB18030",),
    "big5": ("CP950", "BIG5-HKSCS"),
    "big5hkscs": ("CP950", "BIG5-HKSCS"),
    "shift_jis": ("CP932",),
    "cp932": ("CP932",),
    "euc_jp": ("EUC-JP",),
    "euc_kr": ("CP949",),
    "cp949": ("CP949",),
}
"""What to read a detected encoding as: first the superset that Windows writes. Python and iconv know these names."""
_LEAST_CONFIDENCE: Final = 0.2
"""About what five short lines of Chinese reach."""
_FEWEST_BYTES: Final = 40
_SAMPLE_BYTES: Final = 100_000


def decode_code_page(content: bytes, name: str, at: int) -> str:
    """Returns the text of a file whose byte ``at`` is not UTF-8, and logs its encoding.

    Raises:
        DataError: the encoding is not certain, or is not that of the whole file.
    """
    lines = [line for line in content.splitlines() if not line.isascii()]
    sample = b"\n".join(lines)[:_SAMPLE_BYTES]
    problem = _describe(content, name, at)
    if _is_mostly_utf8(sample) or any(map(_is_east_asian_utf8, lines)):
        raise DataError(f"{problem}, unlike other text in the file; correct that line, or save each part as UTF-8")
    encodings, is_certain = _detect(sample)
    for encoding in encodings:
        with suppress(UnicodeDecodeError):
            text = content.decode(encoding)
            if not is_certain:
                raise DataError(f"{problem}; {_advice(name, encoding, text)}")
            logger.warning("%s is read as %s; if %r is wrong, save the file as UTF-8", name, encoding, _excerpt(text))
            return text
    raise DataError(f"{problem}, and no other encoding fits the whole file; save it as UTF-8")


def _detect(sample: bytes) -> tuple[tuple[str, ...], bool]:
    """Returns the encodings to try, and whether they are certain enough to be used."""
    import chardet  # noqa: PLC0415  few files need its models

    guesses = (chardet.detect(x, prefer_superset=True, no_match_encoding=None) for x in (sample, _plain_big5(sample)))
    found = max(guesses, key=lambda guess: guess["confidence"])
    if found["encoding"] is None:
        return (), False
    supersets = _EAST_ASIAN.get(codecs.lookup(found["encoding"]).name, ())
    is_clear = found["confidence"] >= _LEAST_CONFIDENCE and sum(byte > 127 for byte in sample) >= _FEWEST_BYTES
    return supersets or (found["encoding"].upper(),), bool(supersets) and is_clear


def _plain_big5(sample: bytes) -> bytes:
    """Leaves out what Windows has added to Big5, such as €. With one such character, chardet rules Big5 out."""
    try:
        plain = codecs.getincrementaldecoder("cp950")().decode(sample).encode("big5", "ignore")
    except UnicodeDecodeError:
        return sample
    return sample if plain.isascii() else plain


def _is_mostly_utf8(sample: bytes) -> bool:
    others = [character for character in sample.decode("utf-8", "replace") if not character.isascii()]
    return 3 * others.count("\ufffd") <= len(others)


def _is_east_asian_utf8(line: bytes) -> bool:
    """Returns whether a line is UTF-8, and not by chance. Another encoding might accept it, and garble it."""
    try:
        return re.search("[\u3000-\ud7a3]{4}", line.decode("utf-8")) is not None
    except UnicodeDecodeError:
        return False


def _describe(content: bytes, name: str, at: int) -> str:
    line = content.count(b"\n", 0, at) + 1
    before = content[max(0, at - 15) : at].decode("utf-8", "ignore").rpartition("\n")[2]
    return f"{name}, line {line}: the character after {before!r} is not UTF-8 (byte {content[at]:02x})"


def _advice(name: str, encoding: str, text: str) -> str:
    return (
        f"it may be {encoding}, which gives {_excerpt(text)!r}. Save the file as UTF-8, or if that text is right: "
        f"iconv -f {encoding} -t UTF-8 {shlex.quote(name)} > utf8{Path(name).suffix}"
    )


def _excerpt(text: str) -> str:
    """Returns the first words that depend on the encoding."""
    found = re.search(r"\w{0,10}[^\0-\x7f][^\r\n]{0,30}", text)
    return found[0] if found else text[:30]
