"""Learns which batches of a pass feed which step. Turns need a loop that draws equally many for each."""

from __future__ import annotations

from typing import Any, Final
from weakref import ref

from torch import Tensor

from ..calls.trees import list_tensors
from ..data.passes import Pass

_WATCHED_STEPS: Final = range(1, 5)
_QUEUED: Final = range(2, 9)
"""So many further batches in the first step wait in a queue. More were skipped, as in a resume."""
_FREE_SKIPS: Final = 8
_STEPS_PER_SKIP: Final = 50


class Rhythm:
    """What the draws from one pass have shown. Its second step tells how many batches a step has.

    Attributes:
        per_step: that number; 0 until it is known.
        first_step: the first step for which no batch was drawn before that.
        is_regular: whether each step since has had as many.
    """

    def __init__(self, current: Pass) -> None:
        self._pass = current
        self._step = 0
        self._counts: list[int] = []  # Of the first two steps.
        self._drawn_before_step = 0
        self._watched: list[ref[Tensor]] = []
        self._skips = 0
        self.per_step = 0
        self.first_step = 0
        self.is_regular = True

    def follow(self, step: int, number: int) -> None:
        """Call it whenever the loop draws for this step. ``number`` is that of the loader's next batch."""
        count = self._pass.drawn - self._drawn_before_step
        if step != self._step and count:
            self._drawn_before_step = self._pass.drawn
            if self._counts and not self._pass.drew_last:  # (in its first step, a script may learn its number)
                self.is_regular &= step == self._step + 1 and self.per_step in (0, count)
            self._counts = [*self._counts, count][:2]
        self._step = step
        if len(self._counts) == 2 and self.is_regular and not self.per_step:
            self.per_step = self._counts[1]
            self.first_step = self.find_step(number - 1) + 1

    @property
    def prefetches(self) -> bool:
        """Whether the loop seems to be one batch ahead, as if it copied to its GPU in a side stream."""
        return self.per_step > 0 and self._counts[0] == self.per_step + 1

    @property
    def has_queue(self) -> bool:
        """Whether the loop may hold several batches for later steps."""
        if not self._counts:
            return False
        second = self.per_step or self._pass.drawn - self._drawn_before_step
        return self._counts[0] - second in _QUEUED

    @property
    def has_drawn_all(self) -> bool:
        """Whether the present step has got its batches. A loop that asks for more has skipped one."""
        return self._pass.drawn - self._drawn_before_step >= self.per_step

    def take_back(self) -> None:
        """Do not count the latest batch, which the loop has skipped. A regular loop does that rarely."""
        self._pass.take_back()
        self._skips += 1
        self.is_regular &= self._skips <= _FREE_SKIPS + self._pass.steps // _STEPS_PER_SKIP

    def find_number(self, step: int) -> int:
        """Return that of the first batch of a step."""
        return self._pass.discarded + self._drawn_before_step - self.prefetches + (step - self._step) * self.per_step

    def find_step(self, number: int) -> int:
        return self._step + (number - self.find_number(self._step)) // self.per_step

    def watch(self, batch: Any) -> None:
        """Call it with each batch that the loop gets."""
        if self._pass.steps in _WATCHED_STEPS:
            self._watched += map(ref, list_tensors(batch))

    @property
    def are_batches_kept(self) -> bool:
        """Whether the script still has several old batches, as ``itertools.cycle()`` does."""
        is_known = bool(self._watched) and self._pass.steps > _WATCHED_STEPS.stop + 1
        return is_known and all(x() is not None for x in self._watched)
