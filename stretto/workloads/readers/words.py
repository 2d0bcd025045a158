"""Divides sentences into words as the training data of a tagger were divided, also in scripts without spaces."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final

_DIVISION: Final = "division"
"""The key in the metadata of a model."""
_UNSPACED: Final = (
    "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Burmese, Khmer
    "\u3005-\u3007\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff\uff66-\uff9f\U00020000-\U0003ffff"  # Chinese, Japanese
)
_HAS_UNSPACED: Final = re.compile(f"[{_UNSPACED}]")
_HAS_GAP: Final = re.compile(rf"[{_UNSPACED}]\s+(?:[{_UNSPACED}]|[^\w\s])")
"""A space that ordinary writing lacks, unlike those around Latin words."""
_MOST_WORDS: Final = 30_000
_LONGEST: Final = 20
"""Characters of a known word."""
_MEAN_LENGTH: Final = 3
"""Words of Chinese and Japanese have at most this many characters on average, and clauses have more."""


def describe_division(words: Iterable[str]) -> dict[str, Any]:
    """Returns metadata that say how a text was divided into these words."""
    counts = Counter(words)
    spaced = Counter({word: n for word, n in counts.items() if word.isalnum() and not _HAS_UNSPACED.search(word)})
    single = sum(n for word, n in spaced.items() if len(word) == 1)
    known = [word for word, _ in counts.most_common() if len(word) > 1 and _HAS_UNSPACED.search(word)]
    return {_DIVISION: {"by_character": single > 0.9 * spaced.total(), "words": known[:_MOST_WORDS]}}


def divide(lines: Sequence[str], metadata: Mapping[str, Any]) -> list[list[str]]:
    """Returns the words of each line. Without spaces, a word is the longest one that was trained, or one character.

    >>> divide(["他在上海用iPhone。"], describe_division(["上海", "IBM"]))
    [['他', '在', '上海', '用', 'iPhone', '。']]
    """
    spaced = list(map(at_spaces, lines))
    # The vocabulary of a model of an earlier version shows its division. A pretrained one has none.
    if _DIVISION not in metadata and "words" not in metadata and _are_short(spaced):
        return spaced
    division = metadata.get(_DIVISION) or describe_division(metadata.get("words", ()))[_DIVISION]
    known = set(division["words"])
    has_spaces = 2 * sum(len(line.split()) > 1 for line in lines) > len(lines)
    most_are_divided = bool(known) and (_are_divided(spaced, known) or (has_spaces and _are_short(spaced)))
    piece = re.compile(r"\S") if division["by_character"] else _word_pattern(_UNSPACED)

    def words_of(line: str, given: list[str]) -> list[str]:
        if _is_line_divided(line, given, known, most_are_divided=most_are_divided):
            return given
        return [word for part in line.split() for word in _longest_matches(piece.findall(part), known)]

    return list(map(words_of, lines, spaced, strict=False))


def _is_line_divided(line: str, words: Sequence[str], known: Collection[str], *, most_are_divided: bool) -> bool:
    """A file can mix both kinds of lines, so the others decide only about one that could be divided."""
    if _HAS_GAP.search(line):
        return most_are_divided or (bool(known) and _are_divided([words], known))
    return most_are_divided and all(word in known or _are_short([[word]]) for word in words)


def at_spaces(line: str) -> list[str]:
    """Returns the signs in a line, and the words between spaces and signs."""
    return _word_pattern("").findall(line)


@cache
def _word_pattern(singles: str) -> re.Pattern[str]:
    """Matches a word, a sign, or one of ``singles``. For Python, accents and the vowels of Hindi are no letters."""
    marks = "".join(c for c in map(chr, range(1 << 16)) if unicodedata.category(c).startswith("M"))
    letters = rf"(?:[^\W{singles}][{marks}]*)+"
    return re.compile(rf"{letters}(?:[-.']{letters})*|\S")


def _are_divided(sentences: Sequence[Sequence[str]], known: Collection[str]) -> bool:
    """Returns whether someone has already put spaces between the words."""
    words = [word for sentence in sentences for word in sentence if _HAS_UNSPACED.search(word)]
    return 2 * sum(len(word) == 1 or word in known for word in words) > len(words)


def _are_short(sentences: Sequence[Sequence[str]]) -> bool:
    """Returns whether the pieces between spaces and signs are as short as words."""
    words = [word for sentence in sentences for word in sentence if _HAS_UNSPACED.search(word)]
    return sum(map(len, words)) <= _MEAN_LENGTH * len(words)


def _longest_matches(pieces: Sequence[str], known: Collection[str]) -> Iterator[str]:
    begin = 0
    while begin < len(pieces):
        ends = range(min(len(pieces), begin + _LONGEST), begin + 1, -1)
        end = next((end for end in ends if "".join(pieces[begin:end]) in known), begin + 1)
        yield "".join(pieces[begin:end])
        begin = end
