"""What a ``DataLoader`` does in a joined run: its length, its indices and its iterator."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
from torch.utils.data import DataLoader, get_worker_info

from ..shared.errors import UsageError
from ..shared.torch_internals import has_process_group
from ..shared.unrecorded import unrecorded
from .digests import length_of
from .endless import EndlessBatches, EpochShards, find_wrapped
from .generators import keeping, list_global
from .lazy_loading import LazyLoading
from .passes import DataProgress, Pass
from .random_streams import is_main_thread
from .shards import LateSampler, Seat, StreamShard, divide, find_rest, is_divided_by_samples, restored_batches
from .slices import Slices
from .sources import Source, Sources, batch_samplers_of, dataset_of, sampler_of, withholds

_END: Final[Any] = object()


@dataclass
class _Made:
    """A loader as ``DataLoader.__init__`` has left it. A subclass may then make it endless."""

    source: Source
    batch_sampler: Any
    is_endless: bool = False
    shares: EpochShards | None = None
    """If it is endless and divided."""


@dataclass(frozen=True)
class Loaders:
    """The patched methods of all loaders call this."""

    seat: Seat
    sources: Sources
    progress: DataProgress
    slices: Slices
    loading: LazyLoading
    on_divide: Callable[[Source, DataLoader[Any]], None]
    on_start: Callable[[Pass], None]
    on_finish: Callable[[Pass], None]
    _made: weakref.WeakKeyDictionary[DataLoader[Any], _Made] = field(default_factory=weakref.WeakKeyDictionary)

    def add(self, loader: DataLoader[Any]) -> None:
        source = self.sources.of(loader)
        self._refuse_second_division(loader)
        if type(loader).__iter__ is not DataLoader.__iter__:
            self._made[loader] = _Made(source, loader.batch_sampler)

    def _refuse_second_division(self, loader: DataLoader[Any]) -> None:
        """Opacus makes a batch sampler from the ``len()`` of a loader, and may round that down."""
        batches = batch_samplers_of(loader)[-1]
        for source in self.sources.of_dataset(dataset_of(loader)).values():
            is_told = not source.trains and 0 < source.told_batches < source.batches - 1
            if is_told and _unknown_name(batches) and source.told_batches - (length_of(batches) or -1) in (0, 1):
                raise UsageError(
                    f"{_unknown_name(batches)} has the len() of this machine's shard of {source}, so the data would be "
                    "divided twice, and a sampling rate or a privacy budget would be wrong. Give each machine its own "
                    "files, and add --data own."
                )

    def are_followed(self) -> bool:
        """A loader inside a data worker or inside divided data is a part of the dataset, and is left alone."""
        return get_worker_info() is None and not self.seat.streams.is_inside_data

    def _divides_now(self, source: Source) -> bool:
        return self.sources.may_train and not source.evaluates and self.sources.divides(source)

    def index_sampler(self, loader: DataLoader[Any], whole: Any) -> Any:
        if self._made_endless(loader):
            return whole
        source = self.sources.of(loader)
        if source.is_stream:
            return whole
        cursor = None if _is_stateful(loader) else lambda: source.order.cursor
        return LateSampler(whole, lambda: self._sampler_now(source, whole), cursor)

    def _sampler_now(self, source: Source, whole: Any) -> Any:
        if source.rest is not None:
            return source.rest
        if not self._divides_now(source):
            return whole
        return self.slices.cut(source, divide(whole, self.seat, source.order), source.order)

    def length(self, loader: DataLoader[Any], own_length: int) -> int:
        """Return ``len(loader)``. With a sampler, the loader's own length is already that of the shard."""
        source = self.sources.of(loader)
        if self.sources.may_train and self.seat.has_shard:
            source.told_shard = self._divides_now(source)
            source.told_batches = own_length * (source.told_shard and is_divided_by_samples(loader.batch_sampler))
        return self.seat.count(own_length) if source.is_stream and self._divides_now(source) else own_length

    def start(self, loader: DataLoader[Any], make_iterator: Callable[[], Any]) -> tuple[Pass, Any]:
        """Begin a pass. Return it, and an iterator over this machine's batches."""
        current = self._describe(loader)
        self._begin(current, batch_samplers_of(loader))
        if current.divided and current.source.is_stream:
            _refuse_unordered(loader, current.source)
            batches = StreamShard(make_iterator, self.seat, current.order)
            current.skipped += self.seat.interleaving.count(restored_batches(batches.inner))
            return current, self.loading.wrap(current, batches)
        if current.divided and self.sources.choice == "auto" and not (current.source.is_named or current.restored):
            current.order.withheld = []
        iterator = self.loading.start(current, loader, make_iterator)
        current.skipped += restored_batches(iterator)
        return current, self.loading.wrap(current, iterator)

    def _begin(self, current: Pass, layers: list[Any]) -> None:
        self.on_start(current)
        self._note_evaluation(current)
        if not current.divided:
            return
        self._measure(current, layers)
        self.slices.on_start(current)
        self.seat.streams.note_set_up()
        if current.source.trains and is_main_thread():
            self.seat.streams.end_pause()

    def _note_evaluation(self, current: Pass) -> None:
        """A loader that has never trained and is iterated without gradients serves for evaluation."""
        source = current.source
        if current.has_gradients or self.sources.choice != "auto":
            return
        if current.divided and withholds(self.seat, source):
            return
        if not self.seat.has_shard:
            source.evaluates = not source.trains
        elif self.progress.steps and not source.trains:
            source.evaluates = True
            if source.divided:
                source.divided = False
        elif source.is_in_order and not source.divided:
            source.evaluates = True

    def _measure(self, current: Pass, layers: list[Any]) -> None:
        """Find out how the batches of a rank cover the shard of its machine."""
        *wrappers, batches = layers
        current.stride = math.prod(x.num_processes for x in wrappers if not getattr(x, "split_batches", True))
        if current.source.size and not current.source.is_stream and is_divided_by_samples(batches):
            current.stride *= batches.batch_size * getattr(batches.sampler, "num_replicas", 1)
            current.samples = self.seat.interleaving.count(current.source.size)

    def _describe(self, loader: DataLoader[Any]) -> Pass:
        source = self.sources.of(loader)
        layers = batch_samplers_of(loader)
        if self.sources.may_train:
            self.sources.on_loop(source)
        divided = self._divides_now(source)
        told_shard = source.told_shard
        if divided:
            self.on_divide(source, loader)
        skipped = sum(getattr(layer, "skip_batches", 0) for layer in layers[:-1])
        length = self.measure(loader)
        source.told_shard = told_shard  # that len() was not the script's
        epoch = getattr(sampler_of(loader), "epoch", None)
        epoch = epoch if isinstance(epoch, int) else 0
        return Pass(
            source,
            divided,
            has_gradients=self.sources.may_train,
            order=source.begin_order(),
            length=None if length is None else length + skipped,
            batch_size=getattr(layers[-1], "batch_size", None),
            sampler_knows_epoch=epoch > 0,
            first_epoch=epoch,
            skipped=skipped,
            unknown_sampler=_unknown_name(layers[-1]),
            restored=getattr(loader, "next_iter_state", None) is not None,
            may_be_shortened=not _is_stateful(loader) and _is_ordered(loader),
            find_loader=weakref.ref(loader),
        )

    def measure(self, loader: object) -> int | None:
        """Return a ``len()`` that the script has not asked for. A sampler may shuffle to count its batches."""
        with keeping(list_global().values() if self.seat.streams.are_untouched and is_main_thread() else ()):
            return length_of(loader)

    def iterate(self, loader: DataLoader[Any], make_iterator: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the iterator for the script."""
        if self.find_endless(loader):
            return iter(make_iterator())
        current, batches = self.start(loader, make_iterator)
        if current.source.is_stream:  # the ranks' parts of a stream may differ in length
            current.ends_on_all_ranks = current.length is not None or not has_process_group()
        # Only the next batch shows the end of a stream. A stateful loader would save that batch as trained.
        looks_ahead = current.source.is_stream and current.has_gradients and not _is_stateful(loader)

        def rest() -> Any:
            return self.read_rest(loader, make_iterator) if self.complete(current, loader) else None

        return _Batches(self, current, batches, looks_ahead and not has_process_group(), rest)

    def complete(self, current: Pass, loader: DataLoader[Any]) -> bool:
        """At the end of a shard, return whether the pass has only read. The next iterator then yields the rest."""
        source = current.source
        order = current.order
        if self._may_skip_ahead(source) or self._may_load_ahead(source):
            return False
        if order.withheld is None or order is not source.order or current.skipped or not is_main_thread():
            return False
        if source.is_guess or (self.progress.steps and not source.trains):
            source.divided = None
            source.is_guess = False
            source.evaluates = True
        current.divided = False
        current.is_completed = bool(order.withheld)
        if current.is_completed:
            source.rest = find_rest(batch_samplers_of(loader)[0], order, self.seat)
        order.withheld = None
        return current.is_completed

    def _may_skip_ahead(self, source: Source) -> bool:
        """A script that resumes may count off the batches of its earlier epochs. Such a loop calls no module."""
        has_computed = self.progress.forwards.stop()
        return self.sources.begins_training and not (self.progress.steps or source.is_guess or has_computed)

    def _may_load_ahead(self, source: Source) -> bool:
        """The only data of the latest steps was a shard that the script had read to its end, as ``list()`` does."""
        leading = self.progress.leading
        return leading is not None and leading.source is source and not source.trains

    def read_rest(self, loader: DataLoader[Any], make_iterator: Callable[[], Any]) -> Any:
        """Return an iterator over the rest. The seed that it draws must not change the order of the next epoch."""
        generator = loader.generator or torch.default_generator
        state = generator.get_state()
        try:
            return make_iterator()
        finally:
            self.sources.of(loader).rest = None
            generator.set_state(state)

    @unrecorded
    def finish(self, current: Pass) -> None:
        if not current.finished:
            self.progress.on_finish(current)
            self.on_finish(current)

    # Endless loaders

    def iterator(self, loader: DataLoader[Any], make_iterator: Callable[[], Any]) -> Any:
        """Return a new iterator of the loader itself."""
        if (made := self.find_endless(loader)) is None:
            return make_iterator()
        if made.shares is not None:
            made.shares.rewind()
        return EndlessBatches(make_iterator(), partial(self._next_pass, made), self.progress.on_batch)

    def _made_endless(self, loader: DataLoader[Any]) -> _Made | None:
        made = self._made.get(loader)
        return made if made is not None and made.is_endless else None

    def find_endless(self, loader: DataLoader[Any]) -> _Made | None:
        """Recognize an endless loader, and divide it if it is chosen."""
        made = self._made.get(loader)
        if made is not None and not made.is_endless and (name := find_wrapped(loader, made.batch_sampler)):
            made.is_endless = True  # (first, because the loader's len() comes here too)
            made.is_endless = length_of(loader) == len(made.batch_sampler)
            if made.is_endless and self._divides_now(made.source):
                self._divide_endless(loader, made, name)
        return self._made_endless(loader)

    def _divide_endless(self, loader: DataLoader[Any], made: _Made, name: str) -> None:
        self.on_divide(made.source, loader)
        seed = made.source.begin_order().take_seed()
        made.shares = EpochShards(made.batch_sampler, self.seat, seed, partial(self.slices.cut, made.source))
        setattr(loader.batch_sampler, name, made.shares)
        if len(loader) != len(made.shares):
            raise UsageError(
                f"The machines cannot divide {made.source}, because {type(loader).__name__} would still yield "
                f"{len(loader):,} batches in each epoch. Let its __len__ return len(self.batch_sampler.{name}), or "
                "give each machine its own files and add --data own."
            )
        if not len(loader):
            self._next_pass(made, None)  # refuses the empty shard, whose endless repetition would hang

    @unrecorded
    def _next_pass(self, made: _Made, last: Pass | None) -> Pass:
        if last is not None:
            self.finish(last)
        shares = made.shares
        whole = made.batch_sampler
        current = Pass(
            made.source,
            divided=shares is not None,
            has_gradients=self.sources.may_train,
            order=made.source.order if shares is None else shares.begin_epoch(),
            length=len(whole if shares is None else shares),
            batch_size=getattr(whole, "batch_size", None),
            sampler_knows_epoch=False,
        )
        self._begin(current, [whole])
        return current


class _Batches:
    """Counts the batches of a pass. It has the other attributes of the loader's own iterator."""

    def __init__(
        self, loaders: Loaders, current: Pass, batches: Any, looks_ahead: bool, rest: Callable[[], Any]
    ) -> None:
        self._rest = rest
        self._loaders = loaders
        self._pass = current
        self._batches = batches
        self._looks_ahead = looks_ahead
        self._ahead: list[Any] = []

    def __iter__(self) -> _Batches:
        return self

    @unrecorded
    def __next__(self) -> Any:
        current = self._pass
        batch = self._ahead.pop() if self._ahead else next(self._batches, _END)
        if batch is _END and (rest := self._rest()) is not None:
            self._batches = rest
            batch = next(rest, _END)
        if batch is _END:
            self._loaders.finish(current)
            raise StopIteration
        if current.order is current.source.order and current.divided:
            current.source.iterator = weakref.ref(self)
        if self._looks_ahead and not self._loaders.seat.streams.are_untouched:  # (the loop would draw too late)
            self._ahead.append(next(self._batches, _END))
            is_last = self._ahead[0] is _END
        else:
            is_last = current.remaining == 1
        self._loaders.progress.on_batch(current, batch, is_last=is_last)
        return batch

    def __len__(self) -> int:
        return len(self._own_iterator())

    def __reduce__(self) -> tuple[Any, ...]:
        """PyTorch's iterators cannot be copied. So Lightning saves None for them, but would not know this one."""
        return type(None), ()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own_iterator(), name)

    def _own_iterator(self) -> Any:
        return self._batches.inner if isinstance(self._batches, StreamShard) else self._batches


def _unknown_name(batches: object) -> str:
    return "" if type(batches).__module__.startswith(("torch.", "torchdata.")) else type(batches).__name__


def _is_stateful(loader: DataLoader[Any]) -> bool:
    return hasattr(loader, "state_dict")


def _is_ordered(loader: DataLoader[Any]) -> bool:
    return loader.num_workers < 2 or getattr(loader, "in_order", True)


def _refuse_unordered(loader: DataLoader[Any], source: Source) -> None:
    if not _is_ordered(loader):
        raise UsageError(
            f"The machines cannot divide {source}, because in_order=False gives each of them another order. Remove "
            "that argument, or give each machine its own files and add --data own."
        )
