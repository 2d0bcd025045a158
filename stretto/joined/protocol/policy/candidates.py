"""What a run may choose from, given its options and its script."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.recipes import Recipe
from stretto.joined.protocol.policy.constants import (
    EFFICIENCY,
    FIRST_TURN,
    LEAST_STEPS_LEFT,
    MAX_QUANTIZATIONS,
    SHORT_RUN,
)
from stretto.joined.protocol.policy.costs import find_efficiency
from stretto.joined.protocol.policy.values import LEAST_BITS, LOCAL_STEPS, Candidate, Measurements, Permissions, Way

_ENDLESS_EPOCH: Final = 1_000_000
"""A loop whose epoch has this many steps ends by its own count."""


def list_candidates(measured: Measurements, allowed: Permissions) -> list[Candidate]:
    """Return them in the order of how much they change the script's training."""
    ways = [allowed.way] if allowed.way else [way for way in measured.work if _is_allowed(way, measured, allowed)]
    all_bits = [allowed.bits] if allowed.bits else sorted(measured.sizes, reverse=True)
    found = [Candidate(way, bits) for way in sorted(ways) for bits in all_bits]
    if allowed.may_change_model and not allowed.bits:
        awaits_turns = "turns" in measured.work and not 0 < measured.last_step <= SHORT_RUN
        has_better = allowed.way is None and (awaits_turns or measured.suits_epochs)
        found += [Candidate(way, LOCAL_STEPS) for way in ways if way == "turns" or not has_better]
    return found if allowed.way else [Candidate(), *found]


def _is_allowed(way: Way, measured: Measurements, allowed: Permissions) -> bool:
    if way == "turns":
        is_late_enough = measured.has_taken_turns or may_begin_turns(measured)
        return allowed.may_change_model and measured.is_noisy and is_late_enough
    return allowed.may_change_model or measured.is_slice_timed or not measured.slices_batch_norm


def may_begin_turns(measured: Measurements) -> bool:
    return measured.step >= FIRST_TURN and measured.step + measured.steps_left > SHORT_RUN


def count_useful_batches(noise_scale: float, most: int, present: int) -> int:
    """Return how many batches one update may combine. The ``present`` number stays with less noise.

    >>> [count_useful_batches(noise_scale, 8, present=1) for noise_scale in (1.9, 2, 5, 8, 1000)]
    [1, 2, 3, 4, 8]
    >>> count_useful_batches(5, 8, present=4)
    4
    """
    least = {count: EFFICIENCY.stay if count <= present else EFFICIENCY.begin for count in range(1, most + 1)}
    return max(count for count, needed in least.items() if find_efficiency(noise_scale, count) >= needed)


def least_bits(all_reduces: int, *, orthogonalizes: bool) -> int:
    """``all_reduces``: those of a step. With Muon, 4 bits raised the loss of a regression by 30% or more."""
    return 8 if all_reduces > MAX_QUANTIZATIONS or orthogonalizes else LEAST_BITS


def limit_sizes(sizes: Mapping[int, int], least: int) -> dict[int, int]:
    return {bits: size for bits, size in sizes.items() if bits >= least}


def expect_steps_left(step: int, last_step: int | None, left_in_epoch: int = 0) -> int:
    """A run of unknown length is taken to finish its epoch, and to last as long again. That bounds the regret.

    >>> expect_steps_left(2, 40), expect_steps_left(2, None), expect_steps_left(5000, None)
    (38, 100, 5000)
    """
    return last_step - step if last_step and last_step >= step else max(LEAST_STEPS_LEFT, step, left_in_epoch)


def count_steps_in_epoch(data: DataState) -> int:
    """Return the steps that are left of a script's epoch; 0 if that is not known."""
    if data.reading is None or not data.reading.size or data.steps_per_epoch >= _ENDLESS_EPOCH:
        return 0
    return round(data.steps_per_epoch * (1 - data.reading.position / data.reading.size))


def needs_its_steps(recipe: Recipe) -> bool:
    """Return whether divided epochs are known to harm this training much, or not to end it sooner."""
    return bool(0 < recipe.steps < SHORT_RUN or recipe.last_step or recipe.checkpoint or recipe.generates)


def may_divide_epochs(data: DataState, machines: int) -> bool:
    """Return whether divided epochs are good advice for a training whose shared steps are too slow."""
    has_epochs = data.is_divided and data.steps_per_epoch < _ENDLESS_EPOCH
    return has_epochs and not needs_its_steps(data.recipe) and data.recipe.micro_batches < machines
