"""Learns from steps and passes which loaders train, and keeps the random streams in step with the epochs."""

from __future__ import annotations

from collections.abc import Callable

from .passes import DataProgress, Pass
from .shards import Seat
from .sources import Source, Sources


def withholds(seat: Seat, source: Source) -> bool:
    """Return whether a divided pass over this source lacks samples."""
    return seat.has_shard or (seat.controller.division.cut is not None and source.trains)


class Watch:
    """The observer that finds out which loaders train, and which evaluate."""

    def __init__(self, seat: Seat, sources: Sources, progress: DataProgress) -> None:
        self._seat = seat
        self._sources = sources
        self._progress = progress

    def on_step(self, on_wrong_guess: Callable[[Source], None]) -> list[Pass]:
        """Return the passes that may have fed this step."""
        self._seat.streams.on_step()
        former = self._progress.leading
        for source in self._sources.on_step(self._progress.open_sources):
            self._progress.forget(source)
            on_wrong_guess(source)
        used = self._progress.on_step()
        if (leading := self._progress.leading) is not None and leading.divided:
            if leading is not former:
                self._seat.streams.on_epoch(leading.order.seed)
            elif leading in used:  # Lightning and Trainer ask for no batch after the last one
                self.pause_after(leading)
        return used

    def on_start(self, current: Pass) -> None:
        """A loader that has never trained and is iterated without gradients serves for evaluation."""
        source = current.source
        if current.has_gradients or self._sources.choice != "auto":
            return
        if current.divided and withholds(self._seat, source):
            return
        if not self._seat.has_shard:
            source.evaluates = not source.trains
        elif self._progress.steps and not source.trains:
            source.evaluates = True
            if source.divided:
                source.divided = False
        elif source.is_in_order and not source.divided:
            source.evaluates = True

    def adopt_seed(self, seed: int | None) -> bool:
        """Give a resumed script the run's orders from the next epoch on. Return whether it had other orders."""
        current = self._progress.leading
        if current is None or current.order.seed in (None, seed):
            return False
        current.order.seed = seed
        current.order.is_epoch = False
        current.order.count_as_epoch(has_ended=current.drew_last)
        self._seat.streams.on_epoch(seed)
        return True

    def leave_own_shuffle(self) -> None:
        """The script's generator gives the machines different orders, so the rest of this one follows from its seed."""
        current = self._progress.leading
        if current is not None and self._seat.streams.may_keep_orders:
            current.order.redraw(None)

    def pause_after(self, current: Pass) -> None:
        if self._progress.may_end_training(current):
            self._seat.streams.pause(self._progress.epoch, current.finished)
