"""Where a script is in its machine's shard, and what it leaves out because the run has trained that already.

A pass is shortened only after it has fed a step. By then the script has skipped what it wants to, in whatever way.
"""

from __future__ import annotations

from threading import get_ident
from typing import Final
from weakref import WeakKeyDictionary

from ..messages.data import DataOrder, Reading, Shortfall
from .backlog import find_backlog
from .interleaving import Interleaving
from .passes import DataProgress, Pass

_READ_AHEAD: Final = 3
"""A script may draw this many batches before it needs them. If it draws more for its first step, it skips them."""


class Bookmark:
    """Follows the divided passes that count the epochs.

    Attributes:
        skipped_over: the batches that the script has drawn before those of its first step.
        loaded_steps: those of its checkpoint; None if it has loaded no optimizer.
        left_out_steps: those that the batches would have made which the script did not get.
    """

    def __init__(self, progress: DataProgress, interleaving: Interleaving) -> None:
        self._progress = progress
        self._interleaving = interleaving
        self._pass: Pass | None = None
        self._counted = WeakKeyDictionary[Pass, int]()
        self._passes = self._epoch = self._position = self._trained = self.skipped_over = self.left_out_steps = 0
        self._is_regular = True
        self._order: DataOrder | None = None
        self.loaded_steps: int | None = None

    def on_step(self, used: list[Pass]) -> None:
        current = self._progress.leading
        for other in used:
            if other is not current:
                other.order.indices = ()
        if current is None or not current.divided or current not in used:
            return
        if current is not self._pass:
            self._begin(current)
        self._is_regular &= all(each.source is current.source for each in used if each.divided and not each.finished)
        self._count(current)
        self._shorten()

    def _begin(self, current: Pass) -> None:
        if (former := self._pass) is not None and not former.drew_last:
            self._is_regular &= former.remaining is not None and former.remaining < self._progress.batches_per_step
        if former is not None:
            former.source.backlog = None
            former.order.backlog = None
            former.order.indices = ()
        self._pass = current
        self._epoch = self._progress.epoch
        self._passes += 1

    def _count(self, current: Pass) -> None:
        if self._passes == 1 and current.steps == 2 and not current.drew_last and current.thread == get_ident():
            extra = current.drawn - 2 * self._progress.batches_per_step
            self.skipped_over = extra if extra > _READ_AHEAD else 0
            self._trained -= self.skipped_over * current.stride
        unseen = current.skipped
        if unseen + current.drawn > current.left_out.start:
            unseen += len(current.left_out)
        self._position = _position_after(current, unseen + current.drawn)
        trained = self._position - unseen * current.stride
        self._trained += trained - self._counted.get(current, 0)
        self._counted[current] = trained

    def follow(self, order: DataOrder) -> None:
        self._order = order
        self._shorten()

    @property
    def is_repeating(self) -> bool:
        """Whether the script has yet to reach the place up to which the run has trained this shard."""
        order = self._order
        return order is not None and (self._epoch, self._position) < (order.epoch, order.position)

    def hand_on(self, shortfall: Shortfall | None) -> None:
        """In the last step of an epoch, give the next pass its backlog. All ranks get the same one."""
        current = self._pass
        if current is None or shortfall is None or shortfall.epoch != self._epoch or not self._progress.ends_epoch:
            return
        if current.may_be_shortened and self._is_regular:
            backlog = find_backlog(current.order.indices, current.order.backlog, shortfall, self._interleaving.owners)
            current.source.backlog = backlog if backlog.waits else None

    def _shorten(self) -> None:
        """Leave out whole steps, and never the last one, which exchanges weights. All ranks leave out the same."""
        current = self._pass
        order = self._order
        step = self._progress.batches_per_step
        if current is None or order is None or self._epoch > order.epoch or current.left_out:
            return
        ends = [] if current.length is None else [current.length - current.length % step - step]
        ends += [order.position // current.stride] if self._epoch == order.epoch else []
        first = current.skipped - current.discarded + current.order.cursor.read
        count = (min(ends, default=0) - first) // step * step
        if count > 0 and current.may_be_shortened and current.thread == get_ident():
            current.left_out = range(first, first + count)
            current.order.cursor.to_skip = count
            self.left_out_steps += count // step * self._progress.steps_per_batch

    @property
    def reading(self) -> Reading | None:
        if (current := self._pass) is None:
            return None
        loaded = (self.loaded_steps or 0) * self._progress.batches_per_step
        return Reading(
            loader=str(current.source),
            unit="batches" if current.samples is None else "samples",
            epoch=self._epoch,
            position=self._position,
            size=_position_after(current, current.length) if current.length else self._position * current.drew_last,
            trained=self._trained,
            order="" if current.restored else current.order.first_batch or current.order.digest or "",
            seed=current.order.seed,
            resumes_first_epoch=self._passes == 1 and 0 < loaded <= current.skipped + self.skipped_over,
            is_regular=self._is_regular and not self._progress.has_other_data,
            is_shortened=bool(current.left_out),
            has_backlog=current.order.backlog is not None,
        )


def _position_after(current: Pass, batches: int) -> int:
    position = batches * current.stride
    return position if current.samples is None else min(position, current.samples)
