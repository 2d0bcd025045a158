"""Cuts this machine's slice out of each batch of a shared step, before the samples are loaded.

A loader is sliced only once it is known to train. So a pass that computes statistics or fills a cache gets all samples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from torch import Tensor

from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.reasons import Cause, because
from ..shared.recipes import Recipe
from ..shared.shortcut_use import Shortcuts
from ..shared.shortcuts import SLICING
from ..shared.torch_internals import count_ranks
from ..step.controller import StepController
from .orders import Order
from .passes import DataProgress, Pass
from .shards import delegate_state
from .slice_loading import FilledSlice, Filler, SliceIndices, Substitute, can_load_again
from .sources import Source

_UNDER_WAY: Final = 4096
"""No loader reads so many batches ahead."""


class LossVerdict(NamedTuple):
    """What the test of the loss has found.

    Attributes:
        least_samples: those that batch norm needs in a slice.
        fills: by source, what fills a slice. None if slices stay short.
        whole_steps: those that the next tests need whole.
        pass_seconds: with a whole batch and with half of it, if those were timed.
    """

    may_cut: bool = True
    keeps_loss: bool = False
    obstacle: str = ""
    least_samples: int = 1
    fills: Mapping[Any, Filler] | None = None
    whole_steps: frozenset[int] = frozenset()
    pass_seconds: tuple[tuple[float, ...], ...] = ()
    fills_table: bool = False


class _Place(NamedTuple):
    """Where a slice comes from, and the step for which it was cut."""

    source: Source
    order: Order
    number: int
    step: int


class Slices:
    """The slices that this rank's loaders have cut. The test of the loss writes ``verdict``."""

    def __init__(self, controller: StepController, progress: DataProgress, shortcuts: Shortcuts) -> None:
        self._shortcuts = shortcuts
        self._controller = controller
        self._progress = progress
        self._passes: dict[Source, Pass] = {}
        self._sizes: dict[Source, int] = {}
        self._batches_ahead = 0
        self._places: dict[int, _Place] = {}  # Of the recent slices, by their keys.
        self._key = 0
        self._keeps_next_whole = False
        self._keeps_last_whole = False
        self.verdict = LossVerdict()
        self.load_whole: Callable[[Pass, int], Any] = lambda *_: None
        self.find_recorded_sizes: Callable[[int], list[int]] = lambda _: []
        """Returns those of the slices of a replayed step. The script may count their samples."""

    @property
    def are_cut(self) -> bool:
        return self._controller.division.cut is not None

    @property
    def fills(self) -> Mapping[Any, Filler] | None:
        """Those of the verdict, unless a framework has begun to train since."""
        training = self._controller.training
        return None if training.recipe.framework or training.is_run_by_trainer else self.verdict.fills

    @property
    def usual_size(self) -> int:
        """The samples in this machine's slice of a full batch."""
        current = self._progress.latest
        return 0 if current is None else round(self._sizes.get(current.source, 0) * (self.latest or 0))

    @property
    def read_ahead(self) -> int:
        """The most steps by which a loader has been ahead of the script."""
        if not self.are_cut:
            return 0
        return max(self._steps_ahead, self._controller.orders.steps_cut_ahead)

    @property
    def _steps_ahead(self) -> int:
        return -(-self._batches_ahead // self._batches_per_step) * self._progress.steps_per_batch

    @property
    def _batches_per_step(self) -> int:
        return max(self._controller.training.recipe.micro_batches, self._progress.batches_per_step)

    def on_start(self, current: Pass) -> None:
        self._passes = {source: one for source, one in self._passes.items() if not one.finished}
        self._passes[current.source] = current

    def keep_next_whole(self, current: Pass) -> None:
        """Leave the next batch uncut, if it will be all that its step computes. Only then can the run weigh it."""
        self._keeps_next_whole = self._has_one_batch(current)

    def keep_last_whole(self) -> None:
        """Do the same with the last batch of each epoch from now on."""
        self._keeps_last_whole = True

    def _has_one_batch(self, current: Pass) -> bool:
        has_one_batch = len(self._sizes) == 1 and self._batches_per_step == current.drawn_at_first_step == 1
        return has_one_batch and not self._progress.has_other_data

    def cut(self, source: Source, batches: Any, order: Order) -> Any:
        """Return a batch sampler with the slices of these ``batches``."""
        if not self._controller.division.is_in_lockstep:
            return batches
        return _Sampler(batches, partial(self._cut, source, order))

    def complete(self, recipe: Recipe, source: Source) -> Recipe:
        """Add to a recipe what the batches of its source and the test of its loss have shown."""
        samples = self._sizes.get(source, recipe.slices) if recipe.can_slice else 1
        if recipe.is_known:
            return replace(recipe, slices=samples)
        verdict = self.verdict
        slices = max(1, samples // verdict.least_samples)
        obstacle = verdict.obstacle
        if slices == 1 < samples and not obstacle:
            obstacle = f"its batch norm needs {verdict.least_samples} samples in a slice"
        is_mean = verdict.keeps_loss and source.trains  # (what list(loader) has read is never cut)
        is_mean |= SLICING in self._shortcuts.disabled  # Whole batches keep any loss.
        return replace(recipe, slices=slices, is_mean=is_mean, loss_obstacle=obstacle, is_filled=self.fills is not None)

    def count_indices(self, current: Pass) -> int:
        """Return those of the last batch that the script has got from a pass; 0 if its batches cannot be cut."""
        sizes = current.order.sizes
        number = current.discarded + current.drawn - 1
        return sizes[number] if current.divided and number < len(sizes) else 0

    def count_rows(self, current: Pass) -> int:
        """Return the same, but with the repeated samples of a filled slice."""
        return current.order.filled.get(current.discarded + current.drawn - 1) or self.count_indices(current)

    def find_own_rows(self, current: Pass) -> range:
        """Return the places in its batch of the samples of that filled slice. One that does not count has none."""
        start = current.order.starts[current.discarded + current.drawn - 1]
        return range(start, start + (self.count_indices(current) if self.latest else 0))

    def receive(self, batch: Any) -> Any:
        """Return what the script gets of a batch that a loader has loaded."""
        if not isinstance(batch, (Substitute, FilledSlice)):
            return batch
        source, order, number, step = self._places[batch.key]
        if isinstance(batch, FilledSlice):
            # The workers may have cut it before the pass has turned out to evaluate, or the loop has skipped a batch.
            is_outdated = order.withheld is not None or not self._has_same_machines(step)
            if not (is_outdated and order is source.order and can_load_again(self._passes[source].find_loader())):
                return batch.batch
            order.keep_whole(number)
            return self.load_whole(self._passes[source], number)
        if number not in order.filled:
            order.slices[number] = 0.0
            return batch.batch
        order.keep_whole(number)
        if count_ranks() > 1:
            self._controller.training.note_deviation(because(Cause.INEXACT_SLICES, "its collate_fn drops samples"))
        return batch.batch

    def _has_same_machines(self, step: int) -> bool:
        """Return whether the step in progress is divided like this one."""
        orders = self._controller.orders
        if (now := self._controller.counter.current_step) == step or orders.is_fast_forwarding:
            return True
        return orders.assignment_for(step, 1) == orders.assignment_for(now, 1) and not orders.keeps_whole(now)

    @property
    def latest(self) -> float | None:
        """This machine's fraction of the last batch that the script has got; None if that was not cut."""
        return next(iter(self.find_latest(1)), None)

    def find_latest(self, count: int) -> list[float | None]:
        """Return this machine's part of each of the last batches that the script has got; None for a whole one."""
        current = self._progress.latest
        if current is not None and current.finished and current.steps and self._is_long_past(current):
            return []  # The script repeats batches that it has kept, as itertools.cycle() does.
        end = 0 if current is None else current.discarded + current.drawn
        found = [] if current is None else current.order.slices[end - count : end]
        return found if len(found) == count and self.are_cut else []

    def _is_long_past(self, current: Pass) -> bool:
        return self._progress.steps - current.last_step > self._progress.steps_per_batch

    def _cut(self, source: Source, order: Order, batch: Any) -> Any:
        if not _is_list_of_indices(batch):
            return batch
        current = self._passes.get(source)
        size = self._sizes.setdefault(source, (current.batch_size if current is not None else 0) or len(batch))
        number, ahead = self._locate(current, order)
        recipe = self._controller.training.recipe
        may_cut = (recipe.is_known or self.verdict.may_cut) and not self._keeps_next_whole
        self._keeps_next_whole = False
        if self._keeps_last_whole and current is not None and number + 1 == current.length:
            may_cut &= not self._has_one_batch(current)
        step = self._controller.counter.current_step + ahead
        may_cut &= not self._controller.orders.keeps_whole(step)
        if (fills := self.fills) is not None:
            may_cut &= source in fills and step not in self.verdict.whole_steps and not _may_evaluate(current, order)
        order.wholes[len(order.slices)] = batch
        order.wholes.pop(len(order.slices) - _UNDER_WAY, None)
        cut = self._controller.division.cut
        is_cut = cut is not None and source.trains and may_cut and self._shortcuts.begin(SLICING)
        if ahead <= self._steps_ahead + 1:  # (a pass that evaluates has no steps)
            self._controller.orders.note_batch(step, is_cut=is_cut)
        if cut is None or not is_cut:
            order.slices.append(None)
            order.sizes.append(len(batch))
            return batch
        part = self._controller.orders.assignment_for(step, recipe.micro_batches)
        own = cut(part, len(batch), size, number)
        order.slices.append(len(own) / len(batch))
        if not own and (sizes := self.find_recorded_sizes(step)):
            recorded = sizes[number % self._batches_per_step % len(sizes)]
            if fills is None or recorded < len(batch):  # The record may be older than filled slices.
                own = range(recorded)
                fills = None
        own = own or range(2)  # (the script needs a batch, and batch norm a pair)
        place = _Place(source, order, len(order.slices) - 1, step)
        order.sizes.append(len(indices := batch[own.start : own.stop]))
        if fills is not None and len(indices) < len(batch):
            order.filled[place.number] = len(batch)
            order.starts[place.number] = own.start
            found = self._add_whole(indices, batch, place)
            found.loaded = batch if fills[source].loads_whole else indices
            found.fill = partial(fills[source].fill, range(own.start, own.start + len(indices)), len(batch))
            return found
        if order.withheld is not None and (rest := [*batch[: own.start], *batch[own.stop :]]):
            order.withhold(rest)
        return self._add_whole(indices, batch, place) if isinstance(batch, list) else indices

    def _add_whole(self, indices: Any, whole: Any, place: _Place) -> SliceIndices:
        self._key += 1
        self._places[self._key] = place
        self._places.pop(self._key - _UNDER_WAY, None)
        found = SliceIndices(indices)
        found.whole = whole
        found.key = self._key
        return found

    def _locate(self, current: Pass | None, order: Order) -> tuple[int, int]:
        """Return the number of the next batch in its epoch, and the steps that come before the step of that batch."""
        number = waiting = len(order.slices)
        if current is not None and current.order is order:
            number += current.skipped - current.discarded
            waiting -= current.discarded + current.drawn_at_last_step
        elif current is not None:  # (an endless loader reads on into the next epoch)
            waiting += (current.length or 0) - current.drawn_at_last_step
        unread = waiting if current is None else waiting - current.drawn + current.drawn_at_last_step
        self._batches_ahead = max(self._batches_ahead, unread)
        if unread <= 0:  # The script asks for this very batch, however many its step has had.
            return number, 0
        return number, waiting // self._batches_per_step * self._progress.steps_per_batch


def _may_evaluate(current: Pass | None, order: Order) -> bool:
    """Return whether the next batch must be whole, since its pass has yet to show that it trains.

    The first batch shows that. Those that workers load meanwhile are cut if they can be loaded again.
    """
    if order.withheld is None or current is None:
        return False
    return not order.slices or current.drawn > 0 or not can_load_again(current.find_loader())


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
