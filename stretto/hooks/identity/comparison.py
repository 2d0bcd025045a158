"""Compares the record of a script's first steps with that of its first start.

A record is JSON with any of these entries:

    settings    of the optimizers and their schedulers
    datasets    the probes of the training data, as encoded messages
    batch       the measures of the first batch
    steps       for each step, the measures of its ``inputs`` and its ``losses``
    weights, gradients    their measures in the first step
    layout      how the machines and the ranks have divided the first step; empty if that cannot be repeated
    loaded      the steps of a checkpoint that the script has loaded
    platform, is_rough, seeds_itself    what makes the results of two starts differ
    variables, files      the digests of the environment, and of the files that the script has read
    is_excused            whether the user has continued the run with a changed script
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias

from ..encoding import decode
from ..messages.data import Probe
from ..shared.first_steps import list_other_settings
from .measures import Measure, is_close

Record: TypeAlias = dict[str, Any]
_DATA_TOLERANCE: Final = 0.02
_LOSS_TOLERANCE: Final = 0.02
"""For the first step. The second one gets twice as much, since it follows from rounded gradients."""
_GRADIENT_TOLERANCE: Final = 0.02
_ROUGH_GRADIENT_TOLERANCE: Final = 0.2
_DIFFERENT_SAMPLES: Final = 3
"""Fewer samples may differ through a rare augmentation."""


class Weight(IntEnum):
    """What a difference shows."""

    NOTHING = 0
    HINT = 1
    """It counts if something that the script has read differs too."""
    PROOF = 2


class Finding(NamedTuple):
    """One comparison. ``difference`` is a clause, or empty. ``is_of_data`` if equality shows that the data are."""

    difference: str
    weight: Weight
    is_of_data: bool = False


def find_difference(findings: list[Finding], *, has_changed_reads: bool) -> str:
    least = Weight.HINT if has_changed_reads else Weight.PROOF
    return next((one.difference for one in findings if one.difference and one.weight >= least), "")


def weaken(findings: Iterable[Finding]) -> list[Finding]:
    """Return them as hints, for a script that may differ for a harmless reason."""
    return [one._replace(weight=min(one.weight, Weight.HINT)) for one in findings]


def has_same_data(findings: list[Finding]) -> bool:
    return any(one.is_of_data and not one.difference for one in findings)


def compare(first: Record, now: Record, find_random_fields: Callable[[], frozenset[int]]) -> list[Finding]:
    """Return the findings. ``find_random_fields`` tests the script's loaders, and is called only if data differ."""
    if first.get("loaded") != now.get("loaded"):  # The script is at another place of its training.
        return weaken(_compare_datasets(first, now, frozenset()))
    found = list(_compare_all(first, now, frozenset()))
    has_other_data = any(one.is_of_data and one.difference and one.weight for one in found)
    if has_other_data and (random := find_random_fields()):
        found = list(_compare_all(first, now, random))
    return found


def _compare_all(first: Record, now: Record, random: frozenset[int]) -> Iterator[Finding]:
    for difference in list_other_settings(first.get("settings", {}), now.get("settings", {})):
        yield Finding(difference, Weight.PROOF)
    yield from _compare_datasets(first, now, random)
    is_alike = bool(now.get("layout")) and first.get("layout") == now["layout"]
    before, batch = first.get("batch", []), now.get("batch", [])
    if not _are_close(before, batch, _DATA_TOLERANCE):
        before, batch = ([x for at, x in enumerate(fields) if at not in random] for fields in (before, batch))
    if before and batch:
        difference = "" if _are_close(before, batch, _DATA_TOLERANCE) else "its first batch has other samples"
        yield Finding(difference, Weight.PROOF if is_alike else Weight.NOTHING, is_of_data=True)
    yield from _compare_results(first, now, is_repeatable=is_alike and not random)


def _compare_datasets(first: Record, now: Record, random: frozenset[int]) -> Iterator[Finding]:
    for texts in zip(first.get("datasets", ()), now.get("datasets", ()), strict=False):
        one, other = map(decode, texts)
        if not other.may_differ and any(other.samples.values()):
            count = _count_other_samples(one, other)
            weight = Weight.PROOF if count >= _DIFFERENT_SAMPLES else Weight.HINT
            difference = "its dataset has other samples" if count or one.split != other.split else ""
            yield Finding(difference, Weight.NOTHING if random else weight, is_of_data=True)


def _count_other_samples(one: Probe, other: Probe) -> int:
    if one.samples.keys() != other.samples.keys():  # The indices follow from the length.
        return _DIFFERENT_SAMPLES
    pairs = ((fields, other.samples[index]) for index, fields in one.samples.items())
    return sum(not all(_fits(x, b.get(name, x)) for name, x in a.items()) for a, b in pairs)


def _fits(one: Any, other: Any) -> bool:
    return bool(one.form == other.form and one.is_close(other))


def _compare_results(first: Record, now: Record, *, is_repeatable: bool) -> Iterator[Finding]:
    """Another GPU draws other random numbers. In half precision, other rounding also changes generated samples."""
    is_rough = first.get("is_rough") or now.get("is_rough")
    is_other_platform = is_rough and first.get("platform") != now.get("platform")
    is_repeatable &= not (is_other_platform or first.get("seeds_itself") or now.get("seeds_itself"))
    weight = Weight.PROOF if is_repeatable else Weight.NOTHING
    for number, (one, other) in enumerate(zip(first.get("steps", ()), now.get("steps", ()), strict=False), 1):
        if one["inputs"] and other["inputs"]:
            is_same = _are_close(one["inputs"], other["inputs"], _DATA_TOLERANCE)
            yield Finding("" if is_same else "its first steps have other inputs", weight, is_of_data=True)
        if is_repeatable and one["losses"] and other["losses"]:
            is_same = _are_close_losses(one["losses"], other["losses"], number * _LOSS_TOLERANCE)
            yield Finding("" if is_same else "its first steps have other losses", weight, is_of_data=True)
    tolerance = _ROUGH_GRADIENT_TOLERANCE if is_rough else _GRADIENT_TOLERANCE
    for kind, counts in (("weights", not is_other_platform), ("gradients", is_repeatable)):
        if counts and first.get(kind) and now.get(kind) and not _are_close(first[kind], now[kind], tolerance):
            yield Finding(f"its first step has other {kind}", Weight.HINT)


def _are_close(first: list[Measure], now: list[Measure], tolerance: float) -> bool:
    return len(first) == len(now) and all(map(is_close, first, now, [tolerance] * len(now)))


def _are_close_losses(first: list[float], now: list[float], tolerance: float) -> bool:
    """A loss near 0 may be the difference of large terms."""
    pairs = zip(first, now, strict=False)
    return len(first) == len(now) and all(
        math.isclose(a, b, rel_tol=tolerance, abs_tol=tolerance / 4) for a, b in pairs
    )
