"""Repeats the forward passes of a lost machine, and checks by numbers that repeating gives the same loss.

A recorded call knows its arguments and its module's switches, but no global and no config object. So a takeover first
repeats a pass of this machine. That may be the last of its step, whose globals are still in place, so a few steps also
*rehearse* with all of their passes.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final

from torch import Tensor

from ..calls.module_state import keeping_attributes
from ..calls.tracked import Slot
from ..data.seeded_generators import SeededGenerators
from .forward_state import ForwardState
from .tape import Entry, Tape

_ROUNDING: Final = 1e-5
_SECOND_REHEARSAL: Final = 256
"""A rehearsal costs less than two steps of the script alone. From this step on, their intervals double."""


class RecordedPass:
    """The calls of a micro-batch up to ``backward()``.

    Args:
        value: of the loss, if this machine has computed it.
        has_gradients: false if the loss also has a graph that was not recorded, and is freed.
    """

    def __init__(
        self, state: ForwardState, seed: int, tape: Tape, loss: Slot, value: Tensor | None, *, has_gradients: bool
    ) -> None:
        self._state = state
        self._seed = seed
        self._tape = Tape(tape.entries)
        self._inputs = {held for entry in tape.entries for held in entry.held}
        self._loss = loss
        self._value = value
        self.has_gradients = has_gradients

    def prepare(self) -> bool:
        """Leave out the calls that cannot be repeated, and return whether the loss does without them."""
        self._tape = self._tape.select(self._can_repeat)
        return self._state.can_defer and any(self._loss in entry.outputs for entry in self._tape.entries)

    def _can_repeat(self, entry: Entry) -> bool:
        is_pure = self._state.examples.is_pure(entry.key) if entry.is_pure is None else entry.is_pure
        return is_pure and entry.is_unchanged

    def repeat(self) -> Tensor:
        """Return the loss that the micro-batch has had on its own machine."""
        with self._state.busy(), SeededGenerators(self._state.seeded, self._seed).active():
            return self._tape.recompute(self._loss)

    def lending_inputs(self) -> AbstractContextManager[None]:
        return self._state.parking.borrowing(self._inputs)

    def is_reproduced(self) -> bool:
        """Return whether repeating it gives the same loss. The statistics of batch norm stay as they are."""
        modules = self._tape.list_modules()
        with suppress(Exception), keeping_attributes(modules):  # (with another switch, a size may not fit)
            return self._value is not None and self.repeat().allclose(self._value, _ROUNDING, 0, equal_nan=True)
        return False


def replacing_last(passes: Sequence[RecordedPass | None]) -> AbstractContextManager[None]:
    """The loop's variables still have the inputs of the last pass. Inside, those make room for the inputs of others."""
    return nullcontext() if passes[-1] is None else passes[-1].lending_inputs()


class Rehearsal:
    """Finds out whether the passes of a step can still be repeated at its end."""

    def __init__(self) -> None:
        self._step = 1
        self._has_failed = False
        self.has_succeeded = False

    @property
    def is_due(self) -> bool:
        is_wanted = self._step >= _SECOND_REHEARSAL if self.has_succeeded else not self._has_failed
        return is_wanted and self._step.bit_count() == 1

    def on_step(self, passes: Sequence[RecordedPass | None]) -> None:
        earlier = passes[:-1]  # The script has done nothing since the last one.
        if self.is_due and all(one is not None and one.prepare() for one in earlier):
            with replacing_last(passes):
                self.has_succeeded = all(one.is_reproduced() for one in filter(None, earlier))
            self._has_failed = not self.has_succeeded
        self._step += 1
