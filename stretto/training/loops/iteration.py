"""Finds the steps and iterations of a script that has no loader, from the steps of its optimizers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from torch.optim import Optimizer

_MAX_STEPS: Final = 100
"""After this many optimizer steps, an optimizer that has made none of them is not waited for any more."""


class Iteration:
    """An iteration ends when each optimizer has made a step, in any order: a GAN's critic may make several.

    Optimizers that step one after the other make one step of the run together. If one of them steps again, so does the
    run.

    Attributes:
        has_ended: whether one has ended since the last exchange of gradients.
    """

    def __init__(self) -> None:
        self._stepped: list[Optimizer] = []
        self._in_step: set[Optimizer] = set()
        self._idle: set[Optimizer] = set()
        self._ends = False
        self.has_ended = False

    def on_optimizer_step(self, optimizer: Optimizer, optimizers: Sequence[Optimizer]) -> bool:
        """One of the optimizers begins a step. Returns whether a step of the run begins with it."""
        begins_step = not self._stepped or optimizer in self._in_step
        self._in_step = {optimizer} if begins_step else self._in_step | {optimizer}
        self._stepped.append(optimizer)
        self._idle.discard(optimizer)
        missing = set(optimizers) - self._idle - set(self._stepped)
        if len(self._stepped) >= _MAX_STEPS:
            self._idle |= missing
        self._ends = missing <= self._idle
        if self._ends:
            self._stepped.clear()
        return begins_step

    def ends_without(self, optimizer: Optimizer) -> bool:
        """Whether the iteration ends with the present step, because this optimizer is not waited for any more."""
        return self._ends and optimizer in self._idle

    def after_optimizer_step(self) -> bool:
        """That step has ended. Returns whether the iteration has."""
        self.has_ended |= self._ends
        return self._ends

    def on_gradients_sent(self) -> None:
        self.has_ended = False
