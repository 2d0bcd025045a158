"""When the default gives up the model that the script trains alone, to save time. The forecast has the same rules."""

from __future__ import annotations

from typing import Final

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.recipes import Recipe

_LEAST_SAVED_SECONDS: Final = 60.0
_LEAST_STEPS_LEFT: Final = 100
_LEAST_GAIN_OF_EPOCHS: Final = 1.5
_SHORT_TRAINING: Final = 2000
"""Fewer steps than these cannot be divided without much harm."""
_ENDLESS_EPOCH: Final = 1_000_000
"""A loop whose epoch has this many steps ends by its own count."""


def expect_steps_left(steps_made: int, last_step: int | None) -> int:
    """Return how long a training goes on. One of unknown length is taken to last as long again as it has so far.

    So it has lost at most about a minute when the default gives up its model.

    >>> expect_steps_left(2, 40), expect_steps_left(2, None), expect_steps_left(5000, None)
    (38, 100, 5000)
    """
    if last_step and last_step >= steps_made:
        return last_step - steps_made
    return max(_LEAST_STEPS_LEFT, steps_made)


def is_worth_another_model(saved_per_step: float, steps_left: float) -> bool:
    """Return whether saving these seconds in each step justifies rounding, local steps or divided epochs."""
    return saved_per_step * steps_left >= _LEAST_SAVED_SECONDS


def needs_its_steps(recipe: Recipe) -> bool:
    """Return whether divided epochs are known to harm this training much, or not to end it sooner."""
    return bool(0 < recipe.steps < _SHORT_TRAINING or recipe.last_step or recipe.checkpoint or recipe.generates)


def may_divide_epochs(data: DataState, machines: int) -> bool:
    """Return whether the default considers divided epochs for a training whose steps can be shared."""
    has_epochs = data.is_divided and data.steps_per_epoch < _ENDLESS_EPOCH
    return has_epochs and not needs_its_steps(data.recipe) and data.recipe.micro_batches < machines


def prefers_epochs(shared: float, divided: float, steps_left: float, steps_made: int = 0) -> bool:
    """Return whether divided epochs are enough faster. Both times are for the samples of one step of the script.

    The ``steps_made`` so far must be repeated.

    >>> prefers_epochs(0.3, 0.1, 400), prefers_epochs(0.3, 0.1, 400, steps_made=400)
    (True, False)
    >>> prefers_epochs(0.3, 0.1, 1000), prefers_epochs(0.3, 0.1, 100), prefers_epochs(0.3, 0.25, 100_000)
    (True, False, False)
    """
    saved = (shared - divided) * steps_left - divided * steps_made
    return shared >= _LEAST_GAIN_OF_EPOCHS * divided and saved >= _LEAST_SAVED_SECONDS
