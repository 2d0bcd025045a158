"""When a rank tests its loss."""

from __future__ import annotations

from typing import Final

_STEPS: Final = 2
"""The length of a test. Its second step shows what the script carries from batch to batch."""
_PASSES: Final = 8
"""A test ends sooner in a loop that accumulates."""
_PATIENCE: Final = 20
"""So many steps are traced while a new formula is awaited, as that of a GAN's generator or of a lazy penalty."""
_REPEATS: Final = frozenset(2**power for power in range(6, 32))
"""The test is repeated after these steps, since a model may change beneath the same formula."""
TESTED_STEPS: Final = frozenset(step + 1 + number for step in _REPEATS for number in range(_STEPS))


class Schedule:
    """The steps that are left of the present test.

    Attributes:
        passes: the backward passes that it has seen.
        awaits_formula: whether it lasts until a loss with a new formula recurs.
        is_postponed: whether the latest batch does not suit it.
        holds_slices: whether the batches must stay whole until it ends.
    """

    def __init__(self) -> None:
        self._steps_left = _STEPS
        self._has_missed_formula = False
        self.passes = 0
        self.awaits_formula = False
        self.is_postponed = False
        self.holds_slices = False

    @property
    def is_due(self) -> bool:
        return self._steps_left > 0

    @property
    def has_enough_passes(self) -> bool:
        return self.passes >= _PASSES and not self.awaits_formula

    def request(self, steps: int = _STEPS) -> None:
        self._steps_left = max(self._steps_left, steps)

    def request_regular(self, step: int) -> None:
        if step in _REPEATS:
            self.request()

    def postpone(self, is_postponed: bool, *, holds_slices: bool) -> None:
        self.is_postponed = is_postponed and self.is_due
        self.holds_slices |= self.is_postponed and holds_slices

    def count_pass(self) -> None:
        self.passes += 1

    def count_step(self) -> bool:
        """Return whether it was the last one."""
        self._steps_left -= not self.is_postponed
        return not self.is_due

    def await_formula(self) -> None:
        if not (self.awaits_formula or self._has_missed_formula):
            self.awaits_formula = True
            self._steps_left = _PATIENCE

    def on_new_formula(self) -> None:
        if self.awaits_formula:
            self.awaits_formula = False
            self._steps_left = 1

    def end(self) -> None:
        self._has_missed_formula |= self.awaits_formula
        self._steps_left = self.passes = 0
        self.awaits_formula = self.is_postponed = self.holds_slices = False
