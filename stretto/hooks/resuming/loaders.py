"""Lets the loaders of a restarted script draw the random numbers that they would have drawn, also inside an epoch.

Samplers and streams run again in a replay, with the generators that ``data/draws.py`` gives them. But it loads few
batches, so its data workers have drawn almost nothing. Therefore each batch returns with the state of its worker's
generators. The save has the latest ones, and the replay sends them along with the next indices.

The replay must then arrive at the indices and the batch that the save has seen, unless these are random on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count, cycle
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from torch import Tensor
from torch.utils.data import DataLoader, get_worker_info

from ..data.generators import GENERATORS
from ..data.own_generators import find_generators
from ..data.random_streams import is_main_thread
from ..data.rank_data import RankData
from ..files.watch import FileWatch
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..shared.features import Feature
from ..shared.unrecorded import unrecorded
from .generators import States, get_states, set_states
from .readings import PassPlace, Reading
from .samples import are_close, list_contents, measure, take_samples

_KEPT_SOURCES: Final = 6
_KEPT_BATCHES: Final = 4
"""So many of the last ones are loaded again as they were. A loop may have read them ahead."""
_DRAWS: Final = 0
"""No source has this number."""


class _Numbered:
    """The ``indices`` of a batch, with the ``place`` of its pass and its ``number`` there.

    Attributes:
        states: what its generators are to begin with, if a save says so.
        is_needed: whether a replay must load it.
    """

    indices: Any
    source: int
    place: PassPlace
    number: int
    states: States | None = None
    is_needed = False


class _NumberedList(_Numbered, list[Any]):
    """The same, for the parts of Stretto that skip or cut lists."""


@dataclass(frozen=True)
class _Tag:
    source: int
    place: PassPlace
    number: int
    states: States


class _Loaded(NamedTuple):
    """A batch with a tag. A loader pins the tensors of a named tuple, and leaves other objects alone."""

    batch: Any
    tag: _Tag


@dataclass
class _Pass:
    """The latest pass over a source, as a save has it.

    Attributes:
        begun: in a save of version 0.4, the generators at its beginning.
        count: the batches that it has yielded.
        before: by their numbers, the generators with which the last of those were loaded.
        after: by worker, its generators after its last one.
        last: a measure of the last one.
        order: see :class:`Reading`.
        first: of the source's very first batch, the checksum of its ``"indices"`` and a measure of its ``"samples"``.
    """

    place: PassPlace
    workers: int
    begun: States | None = None
    count: int = 0
    before: dict[int, States] = field(default_factory=dict)
    after: dict[int, States] = field(default_factory=dict)
    last: list[float] = field(default_factory=list)
    order: tuple[int, int] = (0, 0)
    first: dict[str, Any] = field(default_factory=dict)


class _NumberedSampler:
    """A sampler whose iterators number their batches. One may yield more after it has raised ``StopIteration``."""

    def __init__(self, sampler: Any, find_reader: Callable[[], Callable[[Iterator[Any], int], Any]]) -> None:
        self._sampler = sampler
        self._find_reader = find_reader

    def __iter__(self) -> Iterator[Any]:
        read = partial(self._find_reader(), iter(self._sampler))
        numbers = [0]

        def read_next(_: object) -> Any:
            indices = read(numbers[0])
            numbers[0] += 1
            return indices

        return map(read_next, count())

    def __len__(self) -> int:
        return len(self._sampler)


class LoaderStates:
    """The handlers of a rank's loaders.

    Args:
        is_alone: tells whether the script computes all of each step.
        on_difference: is called if a replay has other indices or another batch than the save has seen.

    Attributes:
        is_unknown: tells whether a tensor of a replay lacks its true values.
    """

    def __init__(
        self, data: RankData, watch: FileWatch, is_alone: Callable[[], bool], on_difference: Callable[[], None]
    ) -> None:
        self._data = data
        self._watch = watch
        self._is_alone = is_alone
        self._on_difference = on_difference
        self._draws = data.shuffle.kept
        self._passes: dict[int, _Pass] = {}
        self._saved: dict[int, _Pass] = {}
        self._places: dict[int, PassPlace] = {}
        self._first: dict[int, dict[str, Any]] = {}
        self._readings = WeakKeyDictionary[Any, Reading]()
        """By loader, and by iterator."""
        self._starting = WeakSet[DataLoader[Any]]()
        self._samples: dict[int, list[Tensor]] = {}
        self._fetches = WeakKeyDictionary[Any, int]()
        self.is_unknown: Callable[[object], bool] = lambda _: False
        self._with_unknown_data = WeakSet[DataLoader[Any]]()

    def install(self) -> None:
        points.LOADER_ITER.set(Feature.RESUME, self._iterate)
        points.GET_ITERATOR.set(Feature.RESUME, self._iterate)  # (an endless loader calls it to begin anew)
        points.ITERATOR_INIT.set(Feature.RESUME, self._construct)
        points.INDEX_SAMPLER.set(Feature.RESUME, self._find_sampler)
        points.NEXT_INDEX.set(Feature.RESUME, self._draw_indices)
        points.FETCH.set(Feature.RESUME, self._fetch)
        points.NEXT_BATCH.set(Feature.RESUME, self._draw_batch)

    @property
    def is_replaying(self) -> bool:
        return self._draws.is_replaying

    @is_replaying.setter
    def is_replaying(self, value: bool) -> None:
        self._draws.is_replaying = value

    @property
    def has_workers_with_unknown_data(self) -> bool:
        """Whether workers have copied a dataset of replayed outputs. Nothing would notice that they use those."""
        return bool(self._with_unknown_data)

    def describe(self) -> dict[int, Any]:
        for source, samples in self._samples.items():
            self._passes[source].last = measure(samples)
        self._samples = {}
        first = self._first | {source: one.first for source, one in self._saved.items() if one.first}
        passes = {source: vars(one) | {"first": first.get(source, {})} for source, one in self._passes.items()}
        return passes | {_DRAWS: self._draws.describe(self._data.shuffle.draws.unfinished)}

    def foresee(self, described: dict[int, Any]) -> None:
        """Take the passes of the save, before the replay."""
        self.is_replaying = True
        if _DRAWS in described:
            self._draws.foresee(described[_DRAWS])
        passes = {source: fields for source, fields in described.items() if source != _DRAWS}
        self._passes = {source: _Pass(**fields) for source, fields in passes.items()}
        self._saved = {source: _Pass(**one | {"after": dict(one["after"])}) for source, one in passes.items()}

    # The beginning of a pass

    def _iterate(self, proceed: Function, loader: DataLoader[Any]) -> Any:
        if loader in self._starting:
            return proceed(loader)
        is_ours = get_worker_info() is None and not self._data.streams.is_inside_data
        if not (is_ours and self._is_alone()):
            self._readings.pop(loader, None)
            return proceed(loader)
        self._starting.add(loader)
        try:
            with self._data.shuffle.draws.paused():
                reading = self._begin(loader)
                return reading.draw(0, partial(proceed, loader))
        finally:
            self._starting.discard(loader)

    def _begin(self, loader: DataLoader[Any]) -> Reading:
        source = self._data.source_of(loader)
        step = self._data.controller.counter.global_step
        former_step, earlier = self._places.get(source.number, (-1, 0))
        place = self._places[source.number] = step, (earlier + 1 if former_step == step else 0)
        reading = self._readings[loader] = Reading(source, place, self._draws, loader)
        if loader._iterator is not None:
            self._readings[loader._iterator] = reading
        if not reading.is_in_thread:
            GENERATORS.add(source.number, find_generators(dataset=loader.dataset, collate_fn=loader.collate_fn))
        if self.is_replaying and loader.num_workers and any(map(self.is_unknown, list_contents(loader.dataset))):
            self._with_unknown_data.add(loader)
        former = self._passes.get(source.number)
        if not (self.is_replaying or reading.is_in_thread):
            self._replace_pass(reading, loader, former)
        elif self.is_replaying and former is not None and former.place == place and former.begun and step:
            set_states(former.begun)
        return reading

    def _replace_pass(self, reading: Reading, loader: DataLoader[Any], former: _Pass | None) -> None:
        source = reading.source
        has_same_workers = former is not None and loader.persistent_workers and former.workers == loader.num_workers
        after = former.after if former is not None and has_same_workers else {}
        others = [item for item in self._passes.items() if item[0] != source.number][1 - _KEPT_SOURCES :]
        self._passes = dict([*others, (source.number, _Pass(reading.place, loader.num_workers, after=after))])
        self._samples = {one: x for one, x in self._samples.items() if one in dict(others)}
        has_memory = source.has_state or not reading.has_pytorchs_sampler
        is_first = former is not None and self._first.get(source.number, {}).get("place") == former.place
        if former is not None and reading.is_numbered and not (has_memory or is_first):
            self._draws.forget(source.number, *former.place)

    def _construct(self, proceed: Function, iterator: Any, loader: Any) -> None:
        if isinstance(loader, DataLoader) and loader in self._readings:
            self._readings[iterator] = self._readings[loader]
        proceed(iterator, loader)

    # The indices

    def _find_sampler(self, proceed: Function, loader: DataLoader[Any]) -> Any:
        sampler = proceed(loader)
        if loader not in self._readings or not self._readings[loader].is_numbered:
            return sampler
        return _NumberedSampler(sampler, partial(self._find_reader, ref(loader)))

    def _find_reader(self, find_loader: ref[DataLoader[Any]]) -> Callable[[Iterator[Any], int], Any]:
        """Persistent workers keep their sampler for later passes."""
        loader = find_loader()
        return partial(self._read, None if loader is None else self._readings.get(loader))

    def _read(self, reading: Reading | None, sampler: Iterator[Any], number: int) -> Any:
        if reading is None or not (reading.is_numbered and self._is_alone()):
            return next(sampler)
        may_draw = not (number and reading.has_pytorchs_sampler)
        indices = reading.draw(2 + number, partial(next, sampler)) if may_draw else next(sampler)
        self._on_indices(reading, indices)
        if isinstance(indices, list) and type(indices) is not list:
            return indices
        numbered = _NumberedList(indices) if type(indices) is list else _Numbered()
        numbered.indices = indices
        numbered.source = reading.source.number
        numbered.place = reading.place
        numbered.number = number
        return numbered

    def _draw_indices(self, proceed: Function, iterator: Any) -> Any:
        indices = proceed(iterator)
        if isinstance(indices, _Numbered):
            self._add_states(indices, iterator)
        elif (reading := self._readings.get(iterator)) and not (reading.is_numbered or reading.is_in_thread):
            self._on_indices(reading, indices)
        return indices

    def _add_states(self, indices: _Numbered, iterator: Any) -> None:
        saved = self._saved.get(indices.source)
        if saved is None or saved.workers != iterator._num_workers or indices.place < saved.place:
            return
        worker = indices.number % max(1, saved.workers)
        is_saved_pass = indices.place == saved.place
        if is_saved_pass and indices.number < saved.count:
            indices.states = saved.before.get(indices.number)
        elif saved.workers and (is_saved_pass or iterator._persistent_workers):
            indices.states = saved.after.pop(worker, None)
        indices.is_needed = not is_saved_pass or indices.number >= saved.count
        if saved.workers and is_saved_pass:  # (a framework's replay sends no indices for the batches that it skips)
            iterator._worker_queue_idx_cycle = cycle([*range(worker, saved.workers), *range(worker)])

    @unrecorded
    def _on_indices(self, reading: Reading, indices: Any) -> None:
        reading.add_indices(indices)
        source = reading.source
        self._first.setdefault(source.number, {"place": reading.place, "indices": reading.order[1]})
        current = self._passes.get(source.number)
        if current is None or current.place != reading.place:
            return
        if reading.order[0] > current.order[0] and not self.is_replaying:
            current.order = reading.order
        elif reading.order[0] == current.order[0] and reading.order != current.order and source.trains:
            self._on_other_order(source.number)

    # One batch

    def _fetch(self, proceed: Function, fetcher: Any, indices: Any) -> Any:
        if not isinstance(indices, _Numbered):
            is_new_thread = not is_main_thread() and fetcher not in GENERATORS.of_threads and self._is_alone()
            return _fetch_first(proceed, fetcher, indices) if is_new_thread else proceed(fetcher, indices)
        present = get_states() if get_worker_info() is None else None
        if present is None:
            self._follow_worker(fetcher, indices.source)
        if indices.states is not None:
            set_states(indices.states)
        batch = proceed(fetcher, indices.indices)
        states = get_states() if present is None else indices.states or present
        if indices.states is not None and present is not None and not self.is_replaying:
            set_states(present)
        return _Loaded(batch, _Tag(indices.source, indices.place, indices.number, states))

    def _follow_worker(self, fetcher: Any, source: int) -> None:
        """Its dataset may have got new generators when it began, or in its first batch."""
        self._fetches[fetcher] = self._fetches.get(fetcher, 0) + 1
        if self._fetches[fetcher] <= 2:
            GENERATORS.forget_loaders()
            GENERATORS.add(source, find_generators(dataset=fetcher.dataset, collate_fn=fetcher.collate_fn))

    def _draw_batch(self, proceed: Function, iterator: Any) -> Any:
        reading = self._readings.get(iterator) if self._is_alone() else None
        number = iterator._num_yielded
        with assigned(self._watch, "is_loading", True):
            loaded = proceed(iterator) if reading is None else self._load(reading, number, partial(proceed, iterator))
        if isinstance(loaded, _Loaded):
            if reading is not None and reading.place == loaded.tag.place:
                self._on_batch(reading, loaded.tag.number, loaded.tag.states, loaded.batch)
            return loaded.batch
        if reading is not None and not (reading.is_numbered or reading.is_in_thread):
            self._on_batch(reading, number, None, loaded)
        return loaded

    def _load(self, reading: Reading, number: int, load: Callable[[], Any]) -> Any:
        """The first batch of a source gets its generators too, to show whether it is random on purpose."""
        is_first = not number and "samples" not in self._first.get(reading.source.number, {})
        if reading.is_in_thread:
            return load() if number else reading.draw(1, load)
        with self._data.shuffle.draws.paused():
            return load() if reading.is_numbered and not is_first else reading.draw(1 + number, load)

    @unrecorded
    def _on_batch(self, reading: Reading, number: int, states: States | None, batch: Any) -> None:
        source = reading.source.number
        if not number and (first := self._first.get(source, {})).get("place") == reading.place:
            first["samples"] = measure(take_samples(batch))
        if (current := self._passes.get(source)) is None or current.place != reading.place:
            return
        if number < current.count:
            is_comparable = number == current.count - 1 and current.last and self._is_checked(source)
            if is_comparable and not are_close(current.last, measure(take_samples(batch))):
                self._on_other_batch(reading)
        elif not self.is_replaying:
            current.count = number + 1
            self._samples[source] = take_samples(batch)
            if states is not None:
                _keep_states(current, number, states)

    # What differs

    def _is_checked(self, source: int) -> bool:
        """After divided steps, a script gets the run's order only when it arrives."""
        return source in self._saved and self._data.controller.training.is_undivided

    def _is_random(self, source: int, kind: str) -> bool:
        """Return whether even the very first batch was another one, although it has had the same generators."""
        first = self._saved[source].first.get(kind)
        now = self._first.get(source, {}).get(kind)
        if first is None or now is None:
            return False
        return bool(first != now) if kind == "indices" else not are_close(first, now)

    def _on_other_order(self, source: int) -> None:
        if self._is_checked(source) and not self._is_random(source, "indices"):
            self._on_difference()

    def _on_other_batch(self, reading: Reading) -> None:
        """If a replay has repeated all loading with the right generators, only chance is left as the cause."""
        source = reading.source
        was_repeated = (source.has_state or not reading.is_numbered) and source.number not in self._draws.dropped
        if not (was_repeated or any(self._is_random(source.number, kind) for kind in ("indices", "samples"))):
            self._on_difference()


def _fetch_first(proceed: Function, fetcher: Any, indices: Any) -> Any:
    """The loop waits for the first batch of a thread, so whatever draws meanwhile is the dataset."""
    before = get_states()
    batch = proceed(fetcher, indices)
    GENERATORS.of_threads[fetcher] = {name for name, state in get_states().items() if before.get(name) != state}
    return batch


def _keep_states(current: _Pass, number: int, states: States) -> None:
    worker = number % max(1, current.workers)
    before = current.after.get(worker) if current.workers else states
    current.after |= {worker: states} if current.workers else {}
    current.before = {key: x for key, x in current.before.items() if key > number - _KEPT_BATCHES}
    current.before |= {} if before is None else {number: before}
