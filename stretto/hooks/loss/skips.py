"""Notices a loop that skips all slices, as with ``if len(x) < BATCH_SIZE: continue``. It would never train again."""

from __future__ import annotations

from typing import Final

from ..data.passes import Pass
from ..shared.errors import UsageError
from .batches import Batch

_PATIENCE: Final = 5


class SkippedSlices:
    """Counts the slices until the first one has a backward pass, or a step if the script makes no such passes."""

    def __init__(self) -> None:
        self._drawn = 0
        self._passes: dict[object, Pass] = {}  # That of the first slice of each source.
        self._has_slice = False
        self._calls_backward = False
        self.has_trained = False

    def on_backward(self, batch: Batch) -> None:
        self._calls_backward = True
        self.has_trained |= batch.sliced is not None

    def on_step(self) -> None:
        """A script that gets its gradients from ``autograd.grad()`` makes no backward pass."""
        self.has_trained |= self._has_slice and not self._calls_backward

    def on_batch(self, current: Pass, batch: Batch, micro_batches: int) -> None:
        self._has_slice = batch.sliced is not None
        if self.has_trained or not self._has_slice:
            return
        self._drawn += 1
        first = self._passes.setdefault(current.source, current)
        has_left_loop = first is not current and first.steps > 0 and not first.drew_last
        if has_left_loop or self._drawn > _PATIENCE * micro_batches:
            raise UsageError(
                f"the script has skipped its first {self._drawn - 1} slices, perhaps because they are smaller than its "
                "batch size. Let it train batches of any size, or add --divide turns"
            )
