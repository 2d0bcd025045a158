"""Cuts this machine's slice out of each batch of a shared step, before the samples are loaded.

A loader is sliced only once it is known to train. So a pass that computes statistics or fills a cache gets all samples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from ..step.controller import StepController
from .optional_numpy import HAS_NUMPY, np
from .orders import Order
from .passes import DataProgress, Pass
from .shards import delegate_state
from .sources import Source


class Slices:
    """The slices that this rank's loaders have cut. ``read_ahead``: the most steps by which one has been ahead."""

    def __init__(self, controller: StepController, progress: DataProgress) -> None:
        self._controller = controller
        self._progress = progress
        self._passes: dict[Source, Pass] = {}
        self._sizes: dict[Source, int] = {}
        self.read_ahead = 0

    def on_start(self, current: Pass) -> None:
        self._passes = {source: one for source, one in self._passes.items() if not one.finished}
        self._passes[current.source] = current

    def cut(self, source: Source, batches: Any, order: Order) -> Any:
        """Return a batch sampler with the slices of these ``batches``."""
        if self._controller.division.shards_epochs:
            return batches
        return _Sampler(batches, partial(self._cut, source, order))

    def count_slices(self, source: Source) -> int:
        """Return into how many the batches of a source can be cut; 0 if none has been seen that can."""
        return self._sizes.get(source, 0)

    @property
    def latest(self) -> float | None:
        """This machine's fraction of the last batch that the script has got; None if that was not cut."""
        return next(iter(self.find_latest(1)), None)

    def find_latest(self, count: int) -> list[float | None]:
        """Return this machine's part of each of the last batches that the script has got; None for a whole one."""
        current = self._progress.latest
        end = 0 if current is None else current.discarded + current.drawn
        found = [] if current is None else current.order.slices[end - count : end]
        return found if len(found) == count and self._controller.division.cuts_batches else []

    def _cut(self, source: Source, order: Order, batch: Any) -> Any:
        if not _is_list_of_indices(batch):
            return batch
        current = self._passes.get(source)
        size = self._sizes.setdefault(source, (current.batch_size if current is not None else 0) or len(batch))
        if not self._controller.division.cuts_batches:
            order.slices.append(None)
            return batch
        number, ahead = self._locate(current, order)
        self.read_ahead = max(self.read_ahead, ahead)
        step = self._controller.counter.current_step + ahead
        part = self._controller.orders.assignment_for(step, self._controller.training.recipe.micro_batches)
        if not source.trains:
            order.slices.append(None)
            return batch
        own = self._controller.division.cut(part, len(batch), size, number)
        order.slices.append(len(own) / len(batch))
        own = own or range(2)  # (the script needs a batch, and batch norm a pair)
        if order.withheld is not None and (rest := [*batch[: own.start], *batch[own.stop :]]):
            order.withhold(rest)
        return batch[own.start : own.stop]

    def _locate(self, current: Pass | None, order: Order) -> tuple[int, int]:
        """Return the number of the next batch in its epoch, and the steps that come before the step of that batch."""
        number = waiting = len(order.slices)
        if current is not None and current.order is order:
            number += current.skipped - current.discarded
            waiting -= current.discarded + current.drawn_at_last_step
        elif current is not None:  # (an endless loader reads on into the next epoch)
            waiting += (current.length or 0) - current.drawn_at_last_step
        batches = max(self._controller.training.recipe.micro_batches, self._progress.batches_per_step)
        return number, max(0, waiting) // batches * self._progress.steps_per_batch


def _is_list_of_indices(batch: Any) -> bool:
    if isinstance(batch, Tensor) or (HAS_NUMPY and isinstance(batch, np.ndarray)):
        return bool(batch.ndim and len(batch))
    return isinstance(batch, (list, range)) and len(batch) > 0


@dataclass
class _Sampler:
    batches: Any
    cut: Callable[[Any], Any]

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[Any]:
        return _Iterator(iter(self.batches), self.cut)


class _Iterator:
    def __init__(self, batches: Iterator[Any], cut: Callable[[Any], Any]) -> None:
        self._batches = batches
        self._cut = cut
        delegate_state(self, batches)

    def __iter__(self) -> _Iterator:
        return self

    def __next__(self) -> Any:
        return self._cut(next(self._batches))
