"""Follows one pass over a loader: what its sampler or its stream draws, and which indices come of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar
from zlib import crc32

from torch.utils.data import DataLoader

from ..data.draws import Drawer, Draws, Place
from ..data.lazy_batches import can_defer
from ..data.random_streams import is_main_thread
from ..data.shards import is_divided_by_samples
from ..data.sources import Source, batch_samplers_of

T = TypeVar("T")
PassPlace: TypeAlias = tuple[int, int]
"""The step after which a pass has begun, and the earlier passes over its source since then."""


class Reading:
    """A pass in this process.

    Attributes:
        is_numbered: whether its batches can be skipped, since each comes with the states of its generators.
        has_pytorchs_sampler: whether its sampler draws only for its first index, and remembers nothing.
        is_in_thread: whether a thread reads it. What the loop draws meanwhile looks like the thread's draws.
        order: the number of batches whose indices were read, and a checksum of those.
    """

    def __init__(self, source: Source, place: PassPlace, draws: Draws, loader: DataLoader[Any]) -> None:
        self.source = source
        self.place = place
        self.is_in_thread = not is_main_thread()
        self.is_numbered = can_defer(loader) and not (source.is_stream or self.is_in_thread)
        self.has_pytorchs_sampler = is_divided_by_samples(batch_samplers_of(loader)[-1])
        self.order = (0, 0)
        self._draws = draws
        self._drawer = Drawer()

    def draw(self, part: int, call: Callable[[], T]) -> T:
        """Return ``call()``, which a replay makes with the same generators."""
        place = Place(self.source.number, *self.place, part)
        before = self._draws.begin(place)
        try:
            return call()
        finally:
            self._draws.end(place, self._drawer, before)

    def add_indices(self, indices: Any) -> None:
        count, checksum = self.order
        plain = indices.tolist() if hasattr(indices, "tolist") else indices
        self.order = count + 1, crc32(ascii(plain).encode(), checksum)
