"""Lets a ``DataLoader`` go through all its indices, and load only the batches that are asked for.

The loader's own iterator still does the loading, with its workers, its ``collate_fn`` and its pinned memory. But it
gets its indices from a queue of requests, and no longer from the sampler.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from torch.utils.data import DataLoader

from ..shared.errors import UsageError

_UNLOADED: Final = object()


def can_defer(loader: DataLoader[Any]) -> bool:
    """Return whether the loader's batches come straight from PyTorch's iterator, in the order of their indices."""
    kind = type(loader)
    is_plain = kind.__iter__ is DataLoader.__iter__ and kind._get_iterator is DataLoader._get_iterator
    return is_plain and (loader.num_workers < 2 or getattr(loader, "in_order", True))


class OwnIndices(list[Any]):
    """Indices that no other machine loads. A data worker that gets some draws its own random numbers from then on."""


@dataclass
class _Request:
    indices: Any
    is_sent: bool = False
    batch: Any = _UNLOADED


class _IndexQueue(deque[Any]):
    """Unlike a sampler, it may have further indices after it has raised ``StopIteration``."""

    def __next__(self) -> Any:
        if not self:
            raise StopIteration
        return self.popleft()


class _Fetcher:
    """Takes the sampler away from an iterator. The workers end when the last reference to this object is gone."""

    def __init__(self, iterator: Any, place: Callable[[Any], Any]) -> None:
        self._iterator = iterator
        self.place = place
        self.sampler: Iterator[Any] = iterator._sampler_iter
        self._queue = iterator._sampler_iter = _IndexQueue()
        self.depth: int = iterator._num_workers and iterator._num_workers * iterator._prefetch_factor
        prefetched = self.depth and iterator._send_idx - iterator._rcvd_idx
        self.pending = deque(_Request(None, is_sent=True) for _ in range(prefetched))

    def send(self, request: _Request) -> None:
        if request.is_sent:
            return
        request.is_sent = True
        self.pending.append(request)
        self._queue.append(request.indices)
        if len(self.pending) <= self.depth:  # (the iterator takes another one with each batch that it returns)
            self._iterator._try_put_index()

    def receive(self, request: _Request) -> Any:
        self.send(request)
        while request.batch is _UNLOADED:
            if self._iterator._sampler_iter is not self._queue:
                raise UsageError(
                    "the script loops over a DataLoader with persistent workers inside another loop over it, and "
                    "both share one iterator. Give the inner loop a loader of its own"
                )
            oldest = self.pending.popleft()
            oldest.is_sent = False  # (if the dataset raises an exception, the request may be repeated)
            oldest.batch = next(self._iterator)
            oldest.is_sent = True
        return request.batch


class LazyBatch:
    """What a framework gets in place of a batch that this machine is not expected to need."""

    def __init__(self, fetcher: _Fetcher, request: _Request) -> None:
        self._fetcher = fetcher
        self._request = request
        self.indices = request.indices

    def prefetch(self) -> None:
        self._fetcher.send(self._request)

    def load(self) -> Any:
        return self._fetcher.place(self._fetcher.receive(self._request))

    def release(self) -> None:
        """Free the loaded batch, which is not needed again."""
        self._request.batch = None


def load(batch: Any) -> Any:
    return batch.load() if isinstance(batch, LazyBatch) else batch


def load_all(batches: list[Any]) -> list[Any]:
    """The workers load them side by side."""
    for batch in batches:
        if isinstance(batch, LazyBatch):
            batch.prefetch()
    return [*map(load, batches)]


class LazyIterator:
    """Yields the rest of a pass, with a :class:`LazyBatch` for each batch that is not wanted.

    Args:
        number: that of the next batch in its pass.
        is_wanted: gets such a number. A wrong answer costs only time.
        find_spacing: at least one in so many batches is wanted, as a rule. The sampler is read that much further ahead.
        place: moves a batch that is loaded later to its device.
    """

    def __init__(
        self,
        iterator: Any,
        number: int,
        is_wanted: Callable[[int], bool],
        find_spacing: Callable[[], int],
        place: Callable[[Any], Any],
    ) -> None:
        self._fetcher = _Fetcher(iterator, place)
        self._is_wanted = is_wanted
        self._ahead = self._fetcher.pending.copy()
        self._find_spacing = find_spacing
        self._number = number
        self._judged = 0  # How many of the batches ahead were sent, or were not wanted.

    def __next__(self) -> Any:
        self._read_ahead(max(0, 1 + self._find_spacing() * self.depth - len(self._ahead)))
        if not self._ahead:
            raise StopIteration
        self._prefetch()
        request = self._ahead.popleft()
        is_wanted = self._is_wanted(self._number)
        self._number += 1
        self._judged = max(0, self._judged - 1)
        return self._fetcher.receive(request) if is_wanted else LazyBatch(self._fetcher, request)

    @property
    def depth(self) -> int:
        """How many batches the workers load ahead."""
        return self._fetcher.depth

    def take_unloaded(self) -> LazyBatch:
        """Return the next batch, and leave it to the caller whether and when that is loaded."""
        request = self._ahead.popleft() if self._ahead else _Request(next(self._fetcher.sampler))
        if isinstance(request.indices, list) and not isinstance(request.indices, OwnIndices):
            request.indices = OwnIndices(request.indices)
        self._number += 1
        self._judged = max(0, self._judged - 1)
        return LazyBatch(self._fetcher, request)

    def reconsider(self) -> None:
        """Other batches may be wanted now."""
        self._judged = 0

    def list_rest(self) -> list[LazyBatch]:
        """Return the batches that it has yet to yield."""
        self._read_ahead(None)
        return [LazyBatch(self._fetcher, request) for request in self._ahead]

    def _read_ahead(self, count: int | None) -> None:
        self._ahead.extend(map(_Request, islice(self._fetcher.sampler, count)))

    def _prefetch(self) -> None:
        fetcher = self._fetcher
        while fetcher.depth and len(fetcher.pending) <= fetcher.depth and self._judged < len(self._ahead):
            if self._is_wanted(self._number + self._judged):
                fetcher.send(self._ahead[self._judged])
            self._judged += 1
