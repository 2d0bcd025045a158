"""Notices a loop that skips all slices, as with ``if len(x) < BATCH_SIZE: continue``. It would never train again."""

from __future__ import annotations

from typing import Final

from ..shared.errors import UsageError
from .batches import Batch

_PATIENCE: Final = 5


class SkippedSlices:
    """Counts the slices until the first one has a backward pass."""

    def __init__(self) -> None:
        self._drawn = 0
        self._has_trained = False

    def on_backward(self, batch: Batch) -> None:
        self._has_trained |= batch.sliced is not None

    def on_batch(self, batch: Batch, micro_batches: int) -> None:
        self._drawn += batch.sliced is not None
        if self._drawn > _PATIENCE * micro_batches and not self._has_trained:
            raise UsageError(
                f"the script has skipped its first {self._drawn - 1} slices, perhaps because they are smaller than its "
                "batch size. Let it train batches of any size, or add --divide epochs"
            )
