"""Finds out whether a script that resumes or restarts comes to the right place in its shard."""

from __future__ import annotations

import os
from collections.abc import Callable

from ..bookmark import Bookmark
from ..passes import DataProgress, Pass
from ..shards import Seat


class ResumeChecks:
    def __init__(
        self, seat: Seat, progress: DataProgress, bookmark: Bookmark, say: Callable[[str], None], *, is_trusted: bool
    ) -> None:
        self._seat = seat
        self._progress = progress
        self._bookmark = bookmark
        self._say = say
        self._is_trusted = is_trusted

    @property
    def is_inside_epoch(self) -> bool:
        has_skipped = self._bookmark.loaded_steps is not None and self._bookmark.skipped_over > 0
        return self._progress.resumed_inside_epoch or has_skipped or self._batches_before_skipping() > 0

    def on_resume(self) -> None:
        if current := self._resumed_by_sampler():
            self._say(
                f"The script resumes with the batch sampler {current.unknown_sampler}. If that skips the batches that "
                f"were trained, multiply their number by {1 / self._seat.interleaving.part}, because it yields "
                "the batches of "
                "all machines. Otherwise this epoch repeats samples."
            )

    def on_step(self) -> None:
        if (current := self._progress.leading) is None or not current.left_out or self._bookmark.loaded_steps:
            return
        self._say(
            "This script leaves out the batches that the run has trained, so it makes fewer steps than it plans. Its "
            "training metrics count the short epochs. If all scripts have restarted, a schedule in steps does not "
            "reach its end, unless it is from torch.optim. To avoid both, let the script resume from checkpoints."
        )

    def find_skipping_sampler(self) -> str:
        """Name a batch sampler that lacks exactly the batches that this machine has trained in the epoch."""
        current = self._progress.leading
        whole = self._batches_before_skipping()
        count = self._seat.interleaving.count
        if current is None or not whole:
            return ""
        trained = (self._bookmark.loaded_steps or 0) * self._progress.batches_per_step % count(whole)
        return current.unknown_sampler if count(whole - trained) == current.length else ""

    def _resumed_by_sampler(self) -> Pass | None:
        current = self._progress.leading
        if current is None or current.skipped or current.restored or self._bookmark.loaded_steps is None:
            return None
        return current if current.divided and current.unknown_sampler and self._seat.has_shard else None

    def _batches_before_skipping(self) -> int:
        """If a resumed batch sampler yields fewer batches than its dataset fills, return the latter number; else 0."""
        current = self._resumed_by_sampler()
        if current is None or self._is_trusted or not (current.source.size and current.order.batch_size):
            return 0
        whole = -(-current.source.size // (current.order.batch_size * int(os.environ.get("WORLD_SIZE", "1"))))
        return whole if current.length and current.length < self._seat.interleaving.count(whole) - 1 else 0
