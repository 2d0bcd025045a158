"""Tells sums from means, and finds how much a slice's loss counts.

``sum / len(x)`` and ``sum / BATCH_SIZE`` look alike in a whole batch. So each step compares the factors of its terms
with those of the tested batch: one that has followed the number of items makes a mean.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from .terms import Term

_TOLERANCE: Final = 1e-6


@dataclass(frozen=True)
class Weights:
    """How a loss depends on the size of its slice.

    Attributes:
        powers: for each term, how often it is divided by that size: 1 for a mean, 0 for a sum.
        count: what all terms are divided by, up to a constant; None if there is no such number.
        follows_samples: whether all that they are divided by is in proportion to the samples.
        has_other_size: whether its size is not that of the given samples.
        doubt: why no weight gives the loss of the whole batch, if so.
    """

    powers: tuple[int, ...]
    count: float | None
    follows_samples: bool
    has_other_size: bool
    doubt: str


class Reference:
    """The terms of a tested batch, and what later ones have shown about their factors."""

    def __init__(self, terms: list[Term], samples: int) -> None:
        self._terms = [_TermReference(term, samples) for term in terms]
        self.has_sums = any(len(term.counts) != 1 for term in terms)

    @property
    def has_plain_means(self) -> bool:
        """Whether each term has been a mean to which all samples contribute equally."""
        return not (self.has_sums or any(term.is_masked for term in self._terms))

    def compare(self, terms: list[Term], samples: int, *, is_padded: bool) -> Weights:
        """Return the weights of a batch. ``is_padded``: whether its loader's samples change their shape."""
        pairs = list(zip(self._terms, terms, strict=True))
        found = [known.find_divisors(term, samples) for known, term in pairs]
        powers = tuple(sum(one.power for one in divisors) for divisors in found)
        follows_samples = all(one.follows_samples for divisors in found for one in divisors)
        count = _find_common_count(found)
        has_other_size = any(known.has_other_size(term, samples) for known, term in pairs)
        doubts = {
            "its loss includes padding, whose length follows the slice": has_other_size and is_padded,
            "the terms of its loss are divided by different counts": count is None and not follows_samples,
            "its loss is a sum whose size does not follow its batch": has_other_size and count is None,
            "its loss is a sum with a factor that changes": any(known.has_unknown_factor for known in self._terms),
            "its loss has one term both as a sum and as a mean": _has_conflict(terms, powers),
        }
        doubt = next((text for text, holds in doubts.items() if holds), "")
        return Weights(powers, count, follows_samples, has_other_size, doubt)


def _find_common_count(found: list[list[_Divisor]]) -> float | None:
    if not found or any([one.power for one in divisors] != [1] for divisors in found):
        return None
    first, *others = (divisors[0] for divisors in found)
    return first.value if all(map(first.is_proportional, others)) else None


def _has_conflict(terms: list[Term], powers: tuple[int, ...]) -> bool:
    nodes = [term.node for term in terms]
    return len(set(zip(nodes, powers, strict=True))) > len(set(nodes))


@dataclass(frozen=True)
class _Divisor:
    """A number that grows with the batch, and its value in the tested one. With ``power`` -1 it multiplies."""

    value: float
    tested: float
    follows_samples: bool
    power: int = 1

    def is_proportional(self, other: _Divisor) -> bool:
        return _is_close(self.value * other.tested, other.value * self.tested)


class _TermReference:
    def __init__(self, term: Term, samples: int) -> None:
        self._samples = samples
        self._size = term.size
        self._items = term.items
        self._counts = term.counts
        self._factors = term.factors
        self.is_masked = term.is_masked
        self.has_unknown_factor = False
        self._powers: dict[int, int] = {}  # By the index of a factor that follows the size of the batch.

    def has_other_size(self, term: Term, samples: int) -> bool:
        """Return whether all elements count, and a sample has more or fewer of them than in the tested batch."""
        return not self.is_masked and term.size * self._samples != self._size * samples

    def find_divisors(self, term: Term, samples: int) -> list[_Divisor]:
        found = [(value, tested, 1) for value, tested in zip(term.counts, self._counts, strict=True)]
        self.is_masked |= term.is_masked
        has_changed = False
        for index, (factor, tested) in enumerate(zip(term.factors, self._factors, strict=True)):
            if power := self._find_power(index, term, samples):
                found.append((factor and factor**-power, tested**-power, power))
            else:
                has_changed |= not _is_close(factor, tested)
        self.has_unknown_factor = has_changed and sum(power for *_, power in found) != 1  # (a mean may have a schedule)
        return [
            _Divisor(value, tested, _is_close(value * self._samples, tested * samples), power)
            for value, tested, power in found
        ]

    def _find_power(self, index: int, term: Term, samples: int) -> int:
        factor = term.factors[index]
        tested = self._factors[index]
        if not (factor and tested) or _is_close(factor, tested):
            return self._powers.get(index, 0)
        for power in (1, -1):
            growth = (tested / factor) ** power
            if _is_close(growth * self._samples, samples) or _is_close(growth * self._items, term.items):
                self._powers[index] = power
                return power
        return 0


def _is_close(a: float, b: float) -> bool:
    return math.isclose(a, b, rel_tol=_TOLERANCE)
