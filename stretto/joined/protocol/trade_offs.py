"""When a run gives up machines, or with ``--fastest`` the script's model, to save time. Forecasts do the same."""

from __future__ import annotations

from typing import Final

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.recipes import Recipe

LONG_TRAINING: Final = 100_000
"""A prediction for a run of unknown length is for so many steps."""
_LEAST_SAVED_SECONDS: Final = 60.0
_LEAST_STEPS_LEFT: Final = 100
_FEW_SECONDS: Final = 5.0
_LEAST_GAIN: Final = 1.03
"""A tie goes to one machine, which sends nothing and has the script's own batches."""
_CLEAR_GAIN: Final = 1.2
_RESTART_SECONDS: Final = 20.0
_SHORT_TRAINING: Final = 2000
"""Fewer steps than these cannot be divided without much harm."""
_OWN_MODEL_SECONDS: Final = 600.0
_GAIN_OF_TURNS: Final = 1.5
_ENDLESS_EPOCH: Final = 1_000_000
"""A loop whose epoch has this many steps ends by its own count."""


def expect_steps_left(
    steps_made: int, last_step: int | None, epoch_end: int = 0, *, least: int = _LEAST_STEPS_LEFT
) -> int:
    """Return how long a training goes on. One of unknown length is taken to last as long again as it has so far.

    So it has lost at most about a minute when the default gives up its model. It also finishes its present epoch.

    >>> expect_steps_left(2, 40), expect_steps_left(2, None), expect_steps_left(5000, None)
    (38, 100, 5000)
    """
    if last_step and last_step >= steps_made:
        return last_step - steps_made
    return max(least, steps_made, epoch_end - steps_made)


def count_steps_in_epoch(data: DataState) -> int:
    """Return the steps that are left of a script's epoch; 0 if that is not known."""
    if data.reading is None or not data.reading.size or data.steps_per_epoch >= _ENDLESS_EPOCH:
        return 0
    return round(data.steps_per_epoch * (1 - data.reading.position / data.reading.size))


def is_worth_another_model(saved_per_step: float, steps_left: float) -> bool:
    """Return whether saving these seconds in each step justifies rounding or local steps."""
    return saved_per_step * steps_left >= _LEAST_SAVED_SECONDS


def needs_its_steps(recipe: Recipe) -> bool:
    """Return whether divided epochs are known to harm this training much, or not to end it sooner."""
    return bool(0 < recipe.steps < _SHORT_TRAINING or recipe.last_step or recipe.checkpoint or recipe.generates)


def may_divide_epochs(data: DataState, machines: int) -> bool:
    """Return whether divided epochs are good advice for a training whose shared steps are too slow."""
    has_epochs = data.is_divided and data.steps_per_epoch < _ENDLESS_EPOCH
    return has_epochs and not needs_its_steps(data.recipe) and data.recipe.micro_batches < machines


def prefers_one_machine(alone: float, shared: float, steps_left: float) -> bool:
    """Return whether one machine should train alone, given the seconds of a step.

    >>> prefers_one_machine(0.1, 0.12, 1000), prefers_one_machine(0.1, 0.12, 100), prefers_one_machine(0.1, 0.09, 1e6)
    (True, False, False)
    """
    return (shared - alone / _LEAST_GAIN) * steps_left >= _FEW_SECONDS


def is_worth_timing(shared: float, steps_left: float) -> bool:
    """Return whether any time of a whole step could make one machine the better choice."""
    return prefers_one_machine(0.0, shared, steps_left)


def is_clear_gain(alone: float, shared: float) -> bool:
    return alone >= _CLEAR_GAIN * shared


def is_worth_calling_spares(alone: float, shared: float, steps_left: float, copy_seconds: float) -> bool:
    """Their scripts must start, and the trainer waits ``copy_seconds`` while they get its state."""
    return is_clear_gain(alone, shared) and (alone - shared) * steps_left >= _RESTART_SECONDS + copy_seconds


def find_first_turn(step_seconds: float, last_step: int | None) -> int | None:
    """Return the steps for which ``--fastest`` keeps the script's model; None if it does so to the end.

    >>> find_first_turn(0.1, None), find_first_turn(2.0, 5000), find_first_turn(2.0, 1500)
    (2000, 300, None)
    """
    if last_step and last_step <= _SHORT_TRAINING:
        return None
    return min(_SHORT_TRAINING, round(_OWN_MODEL_SECONDS / step_seconds))


def is_fast_enough_for_turns(otherwise: float, with_turns: float) -> bool:
    return otherwise >= _GAIN_OF_TURNS * with_turns


def prefers_turns(otherwise: float, with_turns: float, steps_left: float) -> bool:
    """Return whether the machines should take turns, given the seconds of a step."""
    saves_enough = is_worth_another_model(otherwise - with_turns, steps_left)
    return saves_enough and is_fast_enough_for_turns(otherwise, with_turns)
