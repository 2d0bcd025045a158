"""Loaders that keep one iterator for all epochs, as those of YOLO and timm do.

Such a loader wraps its batch sampler in an object that repeats it, and yields ``len(batch sampler)`` batches for each
epoch. So the shard must replace the batch sampler inside that wrapper.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from ..shared.unrecorded import unrecorded
from .digests import length_of
from .orders import Order
from .passes import Pass
from .random_streams import common_seed
from .shards import Seat, divide


def find_wrapped(loader: DataLoader[Any], original: object) -> str | None:
    """Return the attribute in which a batch sampler without a length keeps the loader's original one."""
    wrapper = loader.batch_sampler
    if wrapper is original or length_of(wrapper) is not None or not length_of(original):
        return None
    return next((name for name, value in getattr(wrapper, "__dict__", {}).items() if value is original), None)


class EpochShards:
    """A batch sampler whose each use yields the shard of the next epoch.

    Data workers read ahead, and not equally far on all machines. So an order depends only on the number of its epoch.
    """

    def __init__(self, whole: Any, seat: Seat, seed: int, cut: Callable[[Any, Order], Any]) -> None:
        self._own = whole
        if type(whole) is BatchSampler and type(whole.sampler) is RandomSampler and whole.sampler.generator is not None:
            seed = whole.sampler.generator.initial_seed()
            whole = copy.copy(whole)
            whole.sampler = copy.copy(whole.sampler)
            whole.sampler.generator = None
        self._whole = whole
        self._seat = seat
        self._seed = seed
        self._cut = cut
        self._orders: dict[int, Order] = {}
        self._read = self._begun = 0

    def __len__(self) -> int:
        return len(divide(self._whole, self._seat, Order()))

    def __iter__(self) -> Iterator[Any]:
        self._read += 1
        order = self._order_of(self._read)
        whole = self._own if self._seat.streams.are_untouched else self._whole
        batches: Iterable[Any] = self._cut(divide(whole, self._seat, order), order)
        return iter(batches)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_own"), name)

    def begin_epoch(self) -> Order:
        """Return the order of the epoch that the script begins."""
        self._orders.pop(self._begun, None)
        self._begun += 1
        return self._order_of(self._begun)

    def rewind(self) -> None:
        """Forget what was read ahead, because the loader makes a new iterator."""
        self._read = self._begun
        self._orders = {}

    def _order_of(self, epoch: int) -> Order:
        return self._orders.setdefault(epoch, Order(seed=common_seed(self._seed, epoch)))


class EndlessBatches:
    """Cuts the batches of an endless iterator into passes. It has the other attributes of that iterator."""

    def __init__(self, inner: Any, follow: Callable[[Pass | None], Pass], on_batch: Callable[..., None]) -> None:
        self._inner = inner
        self._follow = follow
        self._on_batch = on_batch
        self._pass: Pass | None = None

    def __iter__(self) -> EndlessBatches:
        return self

    @unrecorded
    def __next__(self) -> Any:
        if self._pass is None or self._pass.drew_last:
            self._pass = self._follow(self._pass)
        batch = next(self._inner)
        self._on_batch(self._pass, batch, is_last=self._pass.drawn + 1 == self._pass.length)
        return batch

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_inner"), name)
