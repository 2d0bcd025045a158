"""Tells sums from means, and finds how much a slice's loss counts.

``sum / len(x)`` and ``sum / BATCH_SIZE`` look alike in a whole batch. So each step compares the factors of its terms
with those of the batch before: one that has followed the number of items makes a mean.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from ..filling.loop import FilledBatch
from .terms import Term

_TOLERANCE: Final = 1e-6


@dataclass(frozen=True)
class Weights:
    """How a loss depends on the size of its slice.

    Attributes:
        powers: for each term, how often it is divided by that size: 1 for a mean or a penalty, 0 for a sum.
        scales: for each term, the factor that gives it the gradient that it has in a slice that is not filled.
        has_inner_sum: whether the model returns a term that shrinks with its slice.
        count: what all terms are divided by, up to a constant; None if there is no such number.
        follows_samples: whether all that they are divided by is in proportion to the samples.
        has_other_size: whether its size is not that of the given samples.
        factors: all by which the terms are multiplied; None for each that may follow the size of the slice.
        doubt: why no weight gives the loss of the whole batch, if so.
    """

    powers: tuple[int, ...]
    scales: tuple[float, ...]
    has_inner_sum: bool
    count: float | None
    follows_samples: bool
    has_other_size: bool
    factors: tuple[float | None, ...]
    doubt: str


class Reference:
    """The terms of a tested batch, and what later ones have shown about their factors.

    Attributes:
        unchecked: why no comparison vouches for the gradients of slices, as a clause; empty if one does.
    """

    def __init__(self, terms: list[Term], samples: int) -> None:
        self._terms = [_TermReference(term, samples) for term in terms]
        self.has_sums = any(len(term.counts) != 1 for term in terms if not term.is_penalty)
        self.has_inner_terms = any(term.is_in_model for term in terms)
        self.may_have_inner_sum = any(term.is_in_model and not (term.counts or term.factors) for term in terms)
        self.may_have_masks = any(term.may_be_masked and not term.is_in_model for term in terms)
        self.unchecked = "its gradients could not be checked"

    def adopt(self, twin: Reference) -> None:
        """Take what a copy has learned from filled slices about the terms that may see their size."""
        self._terms = [new if new.may_see_slice else old for old, new in zip(self._terms, twin._terms, strict=True)]

    @property
    def is_masked(self) -> bool:
        return any(term.is_masked for term in self._terms)

    @property
    def has_plain_means(self) -> bool:
        """Whether each term has been a mean to which all samples contribute equally."""
        return not (self.has_sums or self.is_masked)

    def compare(
        self, terms: list[Term], samples: int, *, is_padded: bool, filled: FilledBatch | None = None
    ) -> Weights:
        """Return the weights of a batch. ``is_padded``: whether its loader's samples change their shape."""
        pairs = list(zip(self._terms, terms, strict=True))
        size = samples if filled is None else round(samples / filled.fill.fraction)
        rows = [samples if term.is_in_model or term.is_penalty else size for term in terms]
        found = [known.find_divisors(term, count) for (known, term), count in zip(pairs, rows, strict=True)]
        scales: list[float | None] = [1.0] * len(terms)
        for place, (known, term) in enumerate(pairs):
            if filled is not None and rows[place] != samples:
                found[place], scales[place] = known.leave_out_repeats(term, found[place], samples, filled)
        pieces = list(zip(terms, found, strict=True))
        powers = tuple(term.is_penalty + sum(one.power for one in divisors) for term, divisors in pieces)
        follows_samples = all(one.follows_samples for divisors in found for one in divisors)
        divides_penalty = any(divisors for term, divisors in pieces if term.is_penalty)
        count = None if divides_penalty else _find_common_count([some for term, some in pieces if not term.is_penalty])
        has_other_size = any(map(_TermReference.has_other_size, self._terms, terms, rows))
        doubts = {
            "its loss is divided by a count whose tokens cannot be found": None in scales,
            "its loss includes padding, whose length follows the slice": has_other_size and is_padded,
            "the terms of its loss are divided by different counts": count is None and not follows_samples,
            "its loss is a sum whose size does not follow its batch": has_other_size and count is None,
            "its loss is a sum with a factor that changes": any(known.has_unknown_factor for known in self._terms),
            "its loss has one term both as a sum and as a mean": _has_conflict(terms, powers),
        }
        doubt = next((text for text, holds in doubts.items() if holds), "")
        factors = tuple(value for known, term in pairs for value in known.list_free_factors(term))
        has_inner_sum = any(term.is_in_model and power != 1 for term, power in zip(terms, powers, strict=True))
        known_scales = tuple(scale or 1.0 for scale in scales)
        return Weights(powers, known_scales, has_inner_sum, count, follows_samples, has_other_size, factors, doubt)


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
        self._counts = term.counts
        self._factors = [_Factor(value, samples, term.items) for value in term.factors]
        self.is_masked = term.is_masked
        self.may_see_slice = term.is_penalty or term.is_in_model
        self.has_unknown_factor = False

    def has_other_size(self, term: Term, samples: int) -> bool:
        """Return whether all elements count, and a sample has more or fewer of them than in the tested batch."""
        return not self.is_masked and term.size * self._samples != self._size * samples

    def list_free_factors(self, term: Term) -> list[float | None]:
        """Return the factors that machines compare, and None for those that follow the slice or are not finite."""
        pairs = zip(term.factors, self._factors, strict=True)
        return [value if factor.power == 0 and math.isfinite(value) else None for value, factor in pairs]

    def leave_out_repeats(
        self, term: Term, divisors: list[_Divisor], samples: int, filled: FilledBatch
    ) -> tuple[list[_Divisor], float | None]:
        """Return the divisors that a term over filled rows has for the real ones, and its scale, if that is known.

        Sums and means alike then count like a mean over the slice. Only a count of tokens needs a correction.
        """
        self.has_unknown_factor = False  # No factor can follow the size of a slice that the loop does not see.
        fill = filled.fill
        of_samples = [_Divisor(samples, self._samples, follows_samples=True)]
        if len(term.counts) > 1 or not all(one.follows_samples for one in divisors[len(term.counts) :]):
            return of_samples, None
        if not term.counts:
            return of_samples, 1.0
        found = filled.operations.find_share(term.counts[0]) if term.may_be_masked else None
        if found is None and not term.is_masked:  # (class weights may add up to the number of rows by chance)
            found = fill.fraction
        share = fill.fraction if found is None else found
        own = term.counts[0] * share
        follows_samples = _is_close(own * self._samples, divisors[0].tested * samples)
        return [replace(divisors[0], value=own, follows_samples=follows_samples)], found and fill.fraction / found

    def find_divisors(self, term: Term, samples: int) -> list[_Divisor]:
        found = [(value, tested, 1) for value, tested in zip(term.counts, self._counts, strict=True)]
        self.is_masked |= term.is_masked
        has_changed = False
        for value, factor in zip(term.factors, self._factors, strict=True):
            factor.update(value, samples, term.items)
            if factor.power:
                if math.isfinite(value):
                    divisor = value and value**-factor.power
                elif term.is_ragged and not term.items:
                    divisor = 0.0  # All labels of this slice are ignored.
                else:  # It must reach the gradients, so that a GradScaler skips the step.
                    divisor = factor.for_one_sample * samples
                found.append((divisor, factor.for_one_sample * self._samples, factor.power))
            else:
                has_changed |= not _is_close(value, factor.tested)
        may_have_schedule = term.is_penalty or sum(power for *_, power in found) == 1
        self.has_unknown_factor = has_changed and not may_have_schedule
        return [
            _Divisor(value, tested, _is_close(value * self._samples, tested * samples), power)
            for value, tested, power in found
        ]


class _Factor:
    """A number that a term is multiplied by.

    Attributes:
        power: 1 if it divides by the size of the batch, -1 if it multiplies by that, and 0 otherwise. Two adjacent
            batches decide that for good, since a schedule may later pass through any value.
        for_one_sample: what it would divide or multiply a single sample by.
    """

    def __init__(self, value: float, samples: int, items: float) -> None:
        self.tested = value
        self.power: int | None = None
        self.for_one_sample = 1.0
        self._last = (value, samples, items)

    def update(self, value: float, samples: int, items: float) -> None:
        before, samples_before, items_before = self._last
        self._last = (value, samples, items)
        if not all(x and math.isfinite(x) for x in (value, before)):
            return
        growths = [samples / samples_before, *([items / items_before] if items and items_before else [])]
        fitting = [power for power in (1, -1) if any(_is_close((before / value) ** power, one) for one in growths)]
        if self.power and self.power not in fitting:  # It includes a schedule.
            self.for_one_sample = value**-self.power / samples
        if self.power is not None:
            return
        if _is_close(value, before):
            self.power = None if fitting else 0
        elif fitting:
            self.power = fitting[0]
            self.for_one_sample = before**-self.power / samples_before
        elif samples == samples_before:
            self.power = 0


def _is_close(a: float, b: float) -> bool:
    return math.isclose(a, b, rel_tol=_TOLERANCE)
