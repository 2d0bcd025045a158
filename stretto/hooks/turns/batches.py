"""Gives the loop this machine's batch in its own turn, and the last one again in any other."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from threading import get_ident
from typing import Any, Final

import torch

from ..data.lazy_batches import LazyBatch, LazyIterator, load
from ..data.passes import Pass
from ..data.rank_data import RankData
from ..data.shards import StreamShard
from ..shared.assignments import Assignment
from ..shared.cycles import LEAST_STEPS, Turn, find_cycle, find_turn
from ..shared.unrecorded import unrecorded
from .kept import Kept
from .rhythm import Rhythm

_MOST_REPLACEMENTS: Final = 3
"""A loop that asks for more in one step does not skip a bad batch, but has changed its rhythm."""


class TurnIterator:
    """The iterator of a pass that may train. It has the other attributes of the loader's own iterator.

    Attributes:
        has_repeated: whether the script has got a batch twice.
    """

    def __init__(self, data: RankData, current: Pass, rhythm: Rhythm, iterator: Any) -> None:
        self._own = iterator.inner if isinstance(iterator, StreamShard) else iterator
        self._controller = data.controller
        self._progress = data.progress
        self._pass = current
        self._rhythm = rhythm
        self._window = BatchWindow(iterator, partial(data.loading.defer, current, current.find_loader(), iterator))
        self._number = 0
        self._replacements = 0  # In this step.
        self._latest: list[tuple[int, Kept]] = []  # The loaded batches of one step, each with its place in the pass.
        self._script_writes = False
        self._prefetched: tuple[Assignment | None, int] = (None, 0)
        self.has_repeated = False

    def __iter__(self) -> TurnIterator:
        return self

    @unrecorded
    def __next__(self) -> Any:
        self._rhythm.follow(self._controller.counter.global_step + 1, self._number)
        if self._has_skipped_batch:
            return self._replace()
        if not self._rhythm.has_drawn_all:
            self._replacements = 0
        batch = self._choose() if self._controller.orders.expects_turns else self._load_next()
        self._number += 1
        return batch

    def __len__(self) -> int:
        return len(self._own)

    def __getattr__(self, name: str) -> Any:
        if "_own" not in vars(self):  # while it is copied
            raise AttributeError(name)
        return getattr(self._own, name)

    def find_turn(self, step: int) -> Turn | None:
        """Return None if all machines compute this step."""
        rhythm = self._rhythm
        assignment = self._controller.orders.find_turns(step)
        if assignment is None or not self._may_take_turns or step < rhythm.first_step:
            return None
        whole = find_cycle(assignment, step)
        last_step = rhythm.find_step(self._window.reach(rhythm.find_number(whole.stop) + 1) - 1)
        if self._controller.training.last_step in whole:
            last_step = min(last_step, self._controller.training.last_step)
        cycle = range(max(whole.start, rhythm.first_step), last_step)
        return find_turn(assignment, self._controller.training.machine, step, cycle) if step in cycle else None

    @property
    def _may_take_turns(self) -> bool:
        current = self._pass
        is_long = current.length is None or current.length >= LEAST_STEPS * self._rhythm.per_step
        trains = current is self._progress.leading and get_ident() == self._progress.stepping_thread
        return trains and is_long and self._rhythm.per_step > 0 and not self._rhythm.has_queue

    @property
    def _has_skipped_batch(self) -> bool:
        """Whether the loop has left a turn without its step. The other machines have not seen that batch."""
        if self._controller.orders.turn is None or self._rhythm.per_step != 1 or not self._rhythm.has_drawn_all:
            return False
        return self._may_take_turns and self._replacements < _MOST_REPLACEMENTS and torch.is_grad_enabled()

    def _replace(self) -> Any:
        """Return a copy of a later batch, which does not count. So all machines still make the same steps."""
        self._replacements += 1
        batch = self._load_copy(self._window.reach(self._number + self._replacements + 1) - 1)
        self._rhythm.take_back()
        return batch

    def _choose(self) -> Any:
        rhythm = self._rhythm
        if rhythm.has_drawn_all or (turn := self.find_turn(step := rhythm.find_step(self._number))) is None:
            return self._keep(self._load_next())
        self._prefetch(step)
        self._window.forget_before(rhythm.find_number(step - turn.length + 1))
        if turn.batch is not None:
            number = self._number + (turn.batch - step) * rhythm.per_step
            return self._keep(self._window.load(number if self._window.has(number) else self._number))
        for number, kept in self._latest:
            if not (self._number - number) % rhythm.per_step and kept.is_intact:
                self.has_repeated = True
                return kept.repeat()
        return self._load_copy(self._number)

    def _load_copy(self, number: int) -> Any:
        """The same batch may yet have its turn here."""
        return self._keep(Kept(self._window.load(number), is_known_to_write=True).repeat())

    def _load_next(self) -> Any:
        batch = self._window.load(self._number)
        self._window.forget_before(self._number + 1)
        return batch

    def _keep(self, batch: Any) -> Any:
        batch = load(batch)
        self._script_writes |= not all(kept.is_intact for _, kept in self._latest)
        self._latest.append((self._number, Kept(batch, is_known_to_write=self._script_writes)))
        del self._latest[: -(self._rhythm.per_step or self._controller.training.recipe.micro_batches)]
        return batch

    def _prefetch(self, step: int) -> None:
        """Keep the loader's workers as busy as they are alone."""
        assignment = self._controller.orders.find_turns(step)
        if assignment is None or not self._window.depth:
            return
        rhythm = self._rhythm
        end = step + 1 + assignment.cycle_length * -(-self._window.depth // rhythm.per_step)
        known, until = self._prefetched
        self._prefetched = assignment, end
        for later in range(max(step, until) if known == assignment else step, end):
            turn = self.find_turn(later)
            if (batch := later if turn is None else turn.batch) is not None:
                for number in range(rhythm.find_number(batch), rhythm.find_number(batch + 1)):
                    self._window.prefetch(number)


class BatchWindow:
    """The batches of one pass around the loop's place, by their numbers.

    It reads ahead, so that a machine can train a batch of its cycle sooner or later than the loop would.

    Args:
        defer: makes the iterator lazy when it is first read ahead. If that returns None, all batches are loaded.
    """

    def __init__(self, iterator: Any, defer: Callable[[int], LazyIterator | None]) -> None:
        self._iterator = iterator
        self._defer: Callable[[int], LazyIterator | None] | None = defer
        self._lazy: LazyIterator | None = None
        self._batches: dict[int, Any] = {}
        self._end = 0
        self._has_ended = False

    @property
    def depth(self) -> int:
        """How many batches the loader's workers load ahead."""
        return 0 if self._lazy is None else self._lazy.depth

    def reach(self, count: int) -> int:
        """Return ``count``, or the length of the pass if that is less."""
        if self._defer is not None:
            self._lazy = self._defer(self._end)
            self._defer = None
        while self._end < count and not self._has_ended:
            try:
                self._batches[self._end] = next(self._iterator) if self._lazy is None else self._lazy.take_unloaded()
                self._end += 1
            except StopIteration:
                self._has_ended = True
        return min(count, self._end)

    def has(self, number: int) -> bool:
        return number in self._batches

    def prefetch(self, number: int) -> None:
        if isinstance(batch := self._batches.get(number), LazyBatch):
            batch.prefetch()

    def load(self, number: int) -> Any:
        """Return a batch of the window, or the one after it.

        Raises:
            StopIteration: the pass has ended before it.
        """
        if number in self._batches:
            try:
                return load(self._batches[number])
            except Exception:
                self._replace(number)
                raise
        if self._has_ended:
            raise StopIteration
        batch = next(self._lazy or self._iterator)
        self._end += 1
        return batch

    def _replace(self, number: int) -> None:
        """A script that catches the error of a batch gets a neighbor next, and so keeps the others' place."""
        if others := [batch for batch in self._batches.values() if batch is not self._batches[number]]:
            self._batches[number] = others[-1]
        else:
            del self._batches[number]

    def forget_before(self, number: int) -> None:
        while self._batches and (oldest := next(iter(self._batches))) < number:
            del self._batches[oldest]
