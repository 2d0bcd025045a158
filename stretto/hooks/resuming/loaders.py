"""Lets the loaders of a restarted script draw the random numbers that they would have drawn, also inside an epoch.

A replay loads few batches, so its data workers have drawn almost nothing. Therefore each batch returns with the state
of its worker's generators. The save has the latest ones, and the replay sends them along with the next indices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count, cycle
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, ref

from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ..data.lazy_batches import can_defer
from ..data.rank_data import RankData
from ..files.watch import FileWatch
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..shared.features import Feature
from ..shared.unrecorded import unrecorded
from .generators import States, get_states, set_states
from .samples import are_close, measure, take_samples

_KEPT_SOURCES: Final = 6
_KEPT_BATCHES: Final = 4
"""So many of the last ones are loaded again as they were. A loop may have read them ahead."""


class NumberedIndices(list[Any]):
    """The indices of a batch, with the ``place`` of its pass and its ``number`` there.

    Attributes:
        states: what its generators are to begin with, if a save says so.
        is_needed: whether a replay must load it.
    """

    source: int
    place: tuple[int, int]
    number: int
    states: States | None = None
    is_needed = False


@dataclass(frozen=True)
class _Tag:
    source: int
    place: tuple[int, int]
    number: int
    states: States


class _Loaded(NamedTuple):
    """A batch with a tag. A loader pins the tensors of a named tuple, and leaves other objects alone."""

    batch: Any
    tag: _Tag


@dataclass
class _Pass:
    """The latest pass over a source.

    Attributes:
        place: the step after which it has begun, and the earlier passes since then.
        begun: the generators at that moment.
        count: the batches that it has yielded.
        before: by their numbers, the generators with which the last of those were loaded.
        after: by worker, its generators after its last one.
        last: a measure of the last one.
    """

    place: tuple[int, int]
    begun: States
    workers: int
    count: int = 0
    before: dict[int, States] = field(default_factory=dict)
    after: dict[int, States] = field(default_factory=dict)
    last: list[float] = field(default_factory=list)


class _NumberedSampler:
    """A sampler whose iterators number their batches. One may yield more after it has raised ``StopIteration``."""

    def __init__(self, sampler: Any, number: Callable[[int, Any], Any]) -> None:
        self._sampler = sampler
        self._number = number

    def __iter__(self) -> Iterator[Any]:
        numbers = count()
        return map(lambda indices: self._number(next(numbers), indices), self._sampler)

    def __len__(self) -> int:
        return len(self._sampler)


class LoaderStates:
    """The handlers of a rank's loaders.

    Args:
        is_alone: tells whether the script computes all of each step.
        on_difference: is called if a replay loads another last batch than the save has seen.
    """

    def __init__(
        self, data: RankData, watch: FileWatch, is_alone: Callable[[], bool], on_difference: Callable[[], None]
    ) -> None:
        self._data = data
        self._watch = watch
        self._is_alone = is_alone
        self._on_difference = on_difference
        self._passes: dict[int, _Pass] = {}
        self._saved: dict[int, _Pass] = {}
        self._places: dict[int, tuple[int, int]] = {}
        self._loaders = WeakKeyDictionary[DataLoader[Any], tuple[int, tuple[int, int]]]()
        self._samples: dict[int, list[Tensor]] = {}
        self.is_replaying = False

    def install(self) -> None:
        points.LOADER_ITER.set(Feature.RESUME, self._iterate)
        points.INDEX_SAMPLER.set(Feature.RESUME, self._find_sampler)
        points.NEXT_INDEX.set(Feature.RESUME, self._draw_indices)
        points.FETCH.set(Feature.RESUME, self._fetch)
        points.NEXT_BATCH.set(Feature.RESUME, self._draw_batch)

    def describe(self) -> dict[int, Any]:
        for source, samples in self._samples.items():
            self._passes[source].last = measure(samples)
        self._samples = {}
        return {source: vars(one) for source, one in self._passes.items()}

    def foresee(self, described: dict[int, Any]) -> None:
        """Take the passes of the save, before the replay."""
        self.is_replaying = True
        self._passes = {source: _Pass(**fields) for source, fields in described.items()}
        self._saved = {source: _Pass(**one | {"after": dict(one["after"])}) for source, one in described.items()}

    def _follows(self, loader: DataLoader[Any]) -> bool:
        is_ours = get_worker_info() is None and not self._data.streams.common_is_active
        return is_ours and self._is_alone() and isinstance(loader, DataLoader)

    # The beginning of a pass

    def _iterate(self, proceed: Function, loader: DataLoader[Any]) -> Any:
        if not self._follows(loader):
            self._loaders.pop(loader, None)
            return proceed(loader)
        source = self._data.number_of(loader)
        step = self._data.controller.counter.global_step
        former_step, earlier = self._places.get(source, (-1, 0))
        place = self._places[source] = step, (earlier + 1 if former_step == step else 0)
        self._loaders[loader] = source, place
        former = self._passes.get(source)
        if not self.is_replaying:
            has_same_workers = former is not None and loader.persistent_workers and former.workers == loader.num_workers
            after = former.after if former is not None and has_same_workers else {}
            self._passes.pop(source, None)
            self._passes[source] = _Pass(place, get_states(), loader.num_workers, after=after)
            self._passes = dict(list(self._passes.items())[-_KEPT_SOURCES:])
            self._samples = {one: x for one, x in self._samples.items() if one in self._passes and one != source}
        elif former is not None and former.place == place and step:
            set_states(former.begun)
        return proceed(loader)

    def _find_sampler(self, proceed: Function, loader: DataLoader[Any]) -> Any:
        sampler = proceed(loader)
        has_indices = loader.batch_sampler is not None and not isinstance(loader.dataset, IterableDataset)
        if not (has_indices and self._follows(loader) and can_defer(loader)):
            return sampler
        return _NumberedSampler(sampler, partial(self._number, ref(loader)))

    def _number(self, find_loader: ref[DataLoader[Any]], number: int, indices: Any) -> Any:
        loader = find_loader()
        if type(indices) is not list or loader is None or loader not in self._loaders or not self._is_alone():
            return indices
        numbered = NumberedIndices(indices)
        numbered.source, numbered.place = self._loaders[loader]
        numbered.number = number
        return numbered

    # One batch

    def _draw_indices(self, proceed: Function, iterator: Any) -> Any:
        indices = proceed(iterator)
        saved = self._saved.get(indices.source) if isinstance(indices, NumberedIndices) else None
        if saved is None or saved.workers != iterator._num_workers or indices.place < saved.place:
            return indices
        worker = indices.number % max(1, saved.workers)
        is_saved_pass = indices.place == saved.place
        if is_saved_pass and indices.number < saved.count:
            indices.states = saved.before.get(indices.number)
        elif saved.workers and (is_saved_pass or iterator._persistent_workers):
            indices.states = saved.after.pop(worker, None)
        indices.is_needed = not is_saved_pass or indices.number >= saved.count
        if saved.workers and is_saved_pass:  # (a framework's replay sends no indices for the batches that it skips)
            iterator._worker_queue_idx_cycle = cycle([*range(worker, saved.workers), *range(worker)])
        return indices

    def _fetch(self, proceed: Function, fetcher: Any, indices: Any) -> Any:
        if not isinstance(indices, NumberedIndices):
            return proceed(fetcher, indices)
        is_in_worker = get_worker_info() is not None
        present = None if is_in_worker else get_states()
        if indices.states is not None:
            set_states(indices.states)
        batch = proceed(fetcher, list(indices))
        states = get_states() if present is None else indices.states or present
        if indices.states is not None and present is not None and not self.is_replaying:
            set_states(present)
        return _Loaded(batch, _Tag(indices.source, indices.place, indices.number, states))

    def _draw_batch(self, proceed: Function, iterator: Any) -> Any:
        with assigned(self._watch, "is_loading", True):
            loaded = proceed(iterator)
        if not isinstance(loaded, _Loaded):
            return loaded
        tag = loaded.tag
        if (current := self._passes.get(tag.source)) is not None and current.place == tag.place:
            with unrecorded:
                self._on_batch(tag.source, current, tag.number, tag.states, loaded.batch)
        return loaded.batch

    def _on_batch(self, source: int, current: _Pass, number: int, states: States, batch: Any) -> None:
        if number < current.count:
            is_comparable = number == current.count - 1 and current.last and self._saved.get(source) is not None
            if is_comparable and not are_close(current.last, measure(take_samples(batch))):
                self._on_difference()
        elif not self.is_replaying:
            current.count = number + 1
            worker = number % max(1, current.workers)
            before = current.after.get(worker) if current.workers else states
            current.after |= {worker: states} if current.workers else {}
            current.before = {key: x for key, x in current.before.items() if key > number - _KEPT_BATCHES}
            current.before |= {} if before is None else {number: before}
            self._samples[source] = take_samples(batch)
