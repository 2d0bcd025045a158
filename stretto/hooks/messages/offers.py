"""What the offers of one all-reduce say about their step. Ranks and machine processes judge them by the same rules."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from statistics import median_low
from typing import Final, TypeAlias

from ..shared.seeds import derive_seed
from .gradients import Gradients, Proceed, SumPlan

Offers: TypeAlias = Mapping[int, Gradients]
"""By machine."""

_OUT_OF_LINE: Final = 20.0
_NORM_DECAY: Final = 0.99
_ROUNDING: Final = 1e-4
"""Unlike GPUs may prepare the same inputs with this relative difference."""
_LAST_BITS: Final = 1e-6


def are_ordinary(offers: Offers, plan: SumPlan, usual_norm: float) -> bool:
    """Return whether the machine processes would only count this all-reduce, and let the ranks apply it."""
    if plan.routine is None or any(offer.has_news or offer.checks for offer in offers.values()):
        return False
    found = offers.values()
    if len({(x.global_step, x.ordinal, x.steps, x.count, x.is_whole, x.scaler) for x in found}) > 1:
        return False
    first = next(iter(found))
    if plan.routine.next_check is not None and first.global_step >= plan.routine.next_check:
        return False
    has_usual_passes = first.ordinal < plan.routine.all_reduces == max(offer.all_reduces for offer in found)
    is_covered = add_fractions(offers) == 1 and not list_missing(offers) and is_each_once(offers)
    is_sound = all(math.isfinite(offer.norm) for offer in found) and not find_suspects(offers, usual_norm)
    agree = have_same_inputs(offers) and find_unequal_choice(offers, frozenset()) is None
    return has_usual_passes and is_covered and is_sound and agree


def conclude(summands: Offers, senior: Gradients) -> Proceed:
    """Return what follows from the sum of these offers. ``senior`` has the ``GradScaler`` and the seed that count."""
    denominator = find_denominator(summands)
    return Proceed(
        loss=sum(offer.loss for offer in summands.values()) / denominator,
        scaler=senior.scaler,
        seed=derive_seed(senior.seed, senior.global_step, senior.ordinal),
        factor=(senior.scaler.scale if senior.scaler else 1.0) / denominator,
    )


def list_missing(offers: Offers) -> list[int]:
    """Return the micro-batches that no machine has computed."""
    covered = {index for offer in offers.values() for index in offer.micro_batches}
    return sorted(set(range(min(offer.count for offer in offers.values()))) - covered)


def find_usual_norm(before: float, trusted: Iterable[float]) -> float:
    """Return the largest norm of a trusted contribution lately."""
    return max([before * _NORM_DECAY, *trusted])


def find_suspects(offers: Offers, usual_norm: float) -> list[int]:
    norms = [offer.norm for offer in offers.values() if offer.fraction]
    finite = [norm for norm in norms if math.isfinite(norm)]
    if len(norms) == 1 and len(offers) > 1:  # The last step of an epoch may have work for only one machine.
        limit = _OUT_OF_LINE * usual_norm
    elif finite:
        limit = _OUT_OF_LINE * max(usual_norm, median_low(finite))
    else:
        return []
    return [machine for machine, x in offers.items() if not math.isfinite(x.norm) or 0 < limit < x.norm]


def is_each_once(offers: Offers) -> bool:
    """Return whether the machines agree on the micro-batches of the step, and none of those is there twice."""
    counts = {offer.count for offer in offers.values()}
    units = {offer.tokens is None for offer in offers.values() if offer.fraction}
    if len(counts) > 1 or len(units) > 1:
        return False
    coverage: dict[int, float] = {}
    for offer in offers.values():
        for index in offer.micro_batches:
            coverage[index] = coverage.get(index, 0.0) + offer.fraction * offer.count / len(offer.micro_batches)
    return all(fraction < 1 or math.isclose(fraction, 1) for fraction in coverage.values())


def have_same_inputs(offers: Offers) -> bool:
    """Return whether scripts that each run the whole loop agree on what its micro-batches are."""
    by_source: dict[str, list[tuple[float, ...]]] = {}
    for offer in offers.values():
        if offer.inputs:
            by_source.setdefault(offer.noise_source, []).append(offer.inputs)
    by_micro_batch = (numbers for alike in by_source.values() for numbers in zip(*alike, strict=False))
    return all(max(numbers) - min(numbers) < _ROUNDING for numbers in by_micro_batch)


def find_unequal_choice(offers: Offers, returned: frozenset[int]) -> str | None:
    """Return what scripts with slices have chosen differently, as by their own counts of samples or by their losses.

    A script that has ``returned`` may get its rate only just before its update, so the rounds compare that one.
    """
    for pair in combinations(offers, 2):
        one, other = (offers[machine] for machine in pair)
        if returned.isdisjoint(pair) and _differ(one.rates, other.rates):
            return "learning rates"
        if one.micro_batches == other.micro_batches and _differ(one.factors, other.factors):
            return "factors for their loss"
    return None


def _differ(one: Sequence[float | None], other: Sequence[float | None]) -> bool:
    pairs = zip(one, other, strict=True) if len(one) == len(other) else ()
    return any(a is not None and b is not None and not math.isclose(a, b, rel_tol=_LAST_BITS) for a, b in pairs)


def add_fractions(offers: Offers) -> float:
    fraction = math.fsum(offer.fraction for offer in offers.values())
    return 1.0 if math.isclose(fraction, 1) else fraction


def find_denominator(offers: Offers) -> float:
    """Return what the sum is divided by. If samples are missing, the result is a mean over the others."""
    weighted = (offer for offer in offers.values() if offer.fraction or not offer.count)
    tokens = [offer.tokens for offer in weighted if offer.tokens is not None]
    return (math.fsum(tokens) if tokens else add_fractions(offers)) or 1.0
