"""Reads a pass ahead, so that a machine can train a batch of its cycle sooner or later than the loop would."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..data.lazy_batches import LazyBatch, LazyIterator, load


class BatchWindow:
    """The batches of one pass around the loop's place, by their numbers.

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
