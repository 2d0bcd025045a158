"""Reads text that is not Unicode, as spreadsheets save it, or names its encoding.

The encodings of East Asia have so much structure that a few lines identify them. Those with one byte for a character
can differ in a single letter, so they are only named.
"""

from __future__ import annotations

import codecs
import re
import shlex
import unicodedata
from collections.abc import Collection
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError

_EAST_ASIAN: Final = {
    "gb18030": ("GB18030", "GBK"),
    "big5": ("CP950", "BIG5-HKSCS"),
    "big5hkscs": ("CP950", "BIG5-HKSCS"),
    "shift_jis": ("CP932",),
    "cp932": ("CP932",),
    "euc_jp": ("EUC-JP",),
    "euc_kr": ("CP949",),
    "cp949": ("CP949",),
}
"""What to read a detected encoding as: first the superset that Windows writes. Python and iconv know these names."""
_COMMON: Final = {
    "GB18030": ("gb2312", b"\xb0", b"\xd8"),
    "GBK": ("gb2312", b"\xb0", b"\xd8"),
    "CP949": ("euc_kr", b"\xb0", b"\xc9"),
    "CP932": ("euc_jp", b"\x8e", b"\xd0"),
    "CP950": ("big5", b"\xa4", b"\xc7"),
    "EUC-JP": ("euc_jp", b"\xa1", b"\xd0"),
}
"""The national standard behind an encoding, and the range in which that has the letters of everyday use."""
_GARBLED: Final = re.compile("[\x80-\u024f\u2010-\u25ff]{4}|[\x80-\x9f\ue000-\uf8ff]")
"""A run of accents and signs, or a character that nobody types."""
_LEAST_CONFIDENCE: Final = 0.2
"""About what five short lines of Chinese reach."""
_FEWEST_BYTES: Final = 40
_SAMPLE_BYTES: Final = 100_000
_IS_UNICODE: Final = (
    r'LC_ALL=C grep -qaP "\x00|^(\xff\xfe|\xfe\xff|\x841\x953)" "$1" || iconv -f UTF-8 -t UTF-8 "$1" >/dev/null 2>&1'
)
"""A shell's test of whether a file has zero bytes or a byte order mark, or is UTF-8."""


def decode_code_page(content: bytes, name: str, at: int) -> str:
    """Returns the text of a file whose byte ``at`` is not UTF-8, and logs its encoding.

    Raises:
        DataError: the encoding is not certain, or is not that of the whole file.
    """
    problem = _describe(content, name, at)
    if _is_partly_utf8(content):
        raise DataError(f"{problem}, unlike other text in the file; correct that line, or save each part as UTF-8")
    encodings, is_certain = _detect(_sample(content))
    detected = _readings(content, encodings)
    if not (detected and is_certain):
        raise DataError(f"{problem}{_advice(name, _plausible_readings(content, detected))}")
    encoding, text = next(iter(detected.items()))
    logger.warning("%s is read as %s; if %r is wrong, save the file as UTF-8", name, encoding, _excerpt(text))
    return text


def advice_for_folder(contents: Collection[bytes], folder: str) -> str:
    """Returns how to convert all these files of a folder; nothing if no encoding fits all of them."""
    content = b"\n".join(contents)
    encodings = _plausible_readings(content, _readings(content, _detect(_sample(content))[0]))
    if not encodings or any(map(_is_partly_utf8, contents)):
        return ""
    previews, condition, encoding = _choice(encodings)
    script = f'{_IS_UNICODE} || {{ iconv -f {encoding} -t UTF-8 "$1" > "$1.new" && mv "$1.new" "$1" || rm "$1.new"; }}'
    return (
        f"they may be {previews}. Save them as UTF-8, or {condition} text is right, convert them all in place:\n"
        f"find -H {shlex.quote(folder)} -type f -iname '[!.]*.txt' -exec sh -c '{script}' sh {{}} \\;"
    )


def _other_lines(content: bytes) -> list[bytes]:
    return [line for line in content.splitlines() if not line.isascii()]


def _sample(content: bytes) -> bytes:
    return b"\n".join(_other_lines(content))[:_SAMPLE_BYTES]


def _is_partly_utf8(content: bytes) -> bool:
    return _is_mostly_utf8(_sample(content)) or any(map(_is_east_asian_utf8, _other_lines(content)))


def _readings(content: bytes, encodings: tuple[str, ...]) -> dict[str, str]:
    """Returns the first of the encodings that fits the whole file, if any, with its text."""
    for encoding in encodings:
        try:
            return {encoding: _decode_gbk(content) if encoding == "GBK" else content.decode(encoding)}
        except UnicodeError:
            continue
    return {}


def _decode_gbk(content: bytes) -> str:
    """Windows and iconv have € at byte 0x80, and Python does not. Other invalid bytes fail in ``encode()``."""
    return content.decode("gbk", "surrogateescape").replace("\udc80", "€").encode().decode()


def _plausible_readings(content: bytes, detected: dict[str, str]) -> dict[str, str]:
    """Returns encodings by their previews. A few East Asian words are too little for chardet, so all are tried."""
    common: dict[str, str] = {}
    for encoding in _COMMON:
        text = _readings(content, (encoding,)).get(encoding, "")
        if _has_common_letters(text, encoding):
            common.setdefault(_excerpt(text), encoding)
    if not re.search(rb"[\x80-\xff]{3}", content):  # (a few accents are too little, too)
        detected = detected | _readings(content, ("WINDOWS-1252",))
    guess = {_excerpt(text): encoding for encoding, text in detected.items() if not _GARBLED.search(_excerpt(text))}
    return common | guess if _COMMON.keys().isdisjoint(detected) else guess | common


def _has_common_letters(text: str, encoding: str) -> bool:
    """Returns whether nearly all letters are in everyday use. A wrong encoding gives rare ones, or stray marks."""
    standard, first, end = _COMMON[encoding]
    others = re.sub(r"[\0-\x7f]+", " ", text)[:2000]
    if re.search("[\x80-\x9f\u3099\u309a\ue000-\uf8ff]", unicodedata.normalize("NFKC", others)):
        return False
    codes = [letter.encode(standard, "ignore") for letter in others if letter.isalpha()]
    return sum(first <= code < end for code in codes) > 0.8 * len(codes)


def _detect(sample: bytes) -> tuple[tuple[str, ...], bool]:
    """Returns the encodings to try, and whether they are certain enough to be used."""
    import chardet  # noqa: PLC0415  few files need its models

    samples = dict.fromkeys((sample, _plain_big5(sample), _plain_gbk(sample)))
    guesses = (chardet.detect(x, prefer_superset=True, no_match_encoding=None) for x in samples)
    found = max(guesses, key=lambda guess: guess["confidence"])
    if found["encoding"] is None:
        return (), False
    supersets = _EAST_ASIAN.get(codecs.lookup(found["encoding"]).name, ())
    if not supersets:
        return (found["encoding"].upper(),), False
    is_clear = found["confidence"] >= _LEAST_CONFIDENCE or _is_far_ahead(sample, supersets)
    return supersets, is_clear and sum(byte > 127 for byte in sample) >= _FEWEST_BYTES


def _is_far_ahead(sample: bytes, supersets: tuple[str, ...]) -> bool:
    """Returns whether no other encoding comes close. A table that repeats a few words never has a high confidence."""
    import chardet  # noqa: PLC0415

    own, others = [0.0], [0.0]
    for guess in chardet.detect_all(b" ".join(re.findall(rb"[\x80-\xff][\x40-\xff]*", sample)), ignore_threshold=True):
        is_own = _EAST_ASIAN.get(codecs.lookup(guess["encoding"] or "ascii").name) == supersets
        (own if is_own else others).append(guess["confidence"])
    return max(own) >= max(_LEAST_CONFIDENCE / 2, 5 * max(others))


def _plain_gbk(sample: bytes) -> bytes:
    """Leaves out the € of Windows, with which chardet rules GBK out."""
    plain = sample.decode("gbk", "surrogateescape").replace("\udc80", "").encode("gbk", "surrogateescape")
    return plain if _has_common_letters(plain.decode("gbk", "ignore"), "GBK") else sample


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
    character = f"the character after {before!r}" if before else "the first character"
    return f"{name}, line {line}: {character} is not UTF-8 (byte {content[at]:02x})"


def _advice(name: str, encodings: dict[str, str]) -> str:
    """Returns the end of the error, given encodings by their previews. Only the user can choose among several."""
    if not encodings:
        return ", and no other encoding fits the whole file; save it as UTF-8"
    previews, condition, encoding = _choice(encodings)
    return (
        f"; it may be {previews}. Save the file as UTF-8, or {condition} text is right: "
        f"iconv -f {encoding} -t UTF-8 {shlex.quote(name)} > utf8{Path(name).suffix}"
    )


def _choice(encodings: dict[str, str]) -> tuple[str, str, str]:
    """Returns the previews, the words that ask to choose among them, and the encoding for a command."""
    previews = ", or ".join(f"{encoding}, which gives {preview!r}" for preview, encoding in encodings.items())
    first, *others = encodings.values()
    return (previews, "with the encoding whose", "ENCODING") if others else (previews, "if that", first)


def _excerpt(text: str) -> str:
    """Returns the first words that depend on the encoding."""
    found = re.search(r"\w{0,10}[^\0-\x7f][^\r\n]{0,30}", text)
    return found[0] if found else text[:30]
