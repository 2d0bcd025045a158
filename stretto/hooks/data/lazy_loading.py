"""Decides which passes load lazily, and which of their batches this machine is going to compute.

A pass becomes lazy only when an adapter draws from it inside :meth:`LazyLoading.deferring`. That adapter must load each
``LazyBatch`` that the script's own code would see.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from numbers import Integral
from typing import Any, Final, TypeAlias
from weakref import WeakSet

from torch.utils.data import DataLoader

from ..intercept.patch import assigned
from ..shared.counters import read_counters
from ..shared.features import Feature
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .checks.collators import find_dependence
from .checks.probes import has_position
from .generators import KINDS
from .lazy_batches import LazyBatch, LazyIterator, can_defer
from .passes import Pass
from .random_streams import RandomStreams
from .slice_loading import can_load_again
from .sources import Source, Sources

_Choose: TypeAlias = Callable[[int], range | None]
_HAS_POSITION: Final = "the data is a stream, or the loader or its dataset keeps a position of its own"
_HAS_GENERATOR: Final = "the collator has a seed or a generator of its own"
_HAS_STATE: Final = "its dataset has a generator or a counter of its own, or its samples were not compared"
_WRAPPERS: Final = 3
"""How deep a collator may be wrapped."""


@dataclass
class Deferral:
    """The way in which an adapter draws lazily from one source."""

    source: Source | None
    obstacle: str
    place: Callable[[Any], Any]
    choose: _Choose
    per_step: int
    evaluates: bool
    is_lazy: bool = False
    batches: list[LazyBatch] = field(default_factory=list)


class LazyLoading:
    """The choice of the batches that this rank loads, while an adapter draws them."""

    def __init__(
        self, controller: StepController, sources: Sources, streams: RandomStreams, say: Callable[[str], None]
    ) -> None:
        self._streams = streams
        self._controller = controller
        self._sources = sources
        self._say = say
        self._deferral: Deferral | None = None
        self._iterators = WeakSet[LazyIterator]()
        self._collators_count: dict[Source, bool] = {}
        self._dependences: dict[Source, str] = {}
        self._reasons: set[str] = set()
        self.on_obstacle: Callable[[str], None] = lambda _: None
        """Gets the reason why a script that trains alone would load all batches in a replay."""
        self.wrap: Callable[[Pass, Any], Any] = lambda _, iterator: iterator
        """Gets the iterator of each pass, and returns the one from which the script draws."""

    def prepare(
        self, loader: Any, choose: _Choose = lambda _: None, per_step: int = 0, *, evaluates: bool = False
    ) -> Deferral:
        """Return how an adapter may draw lazily from this loader.

        ``loader`` is the object over which the framework loops.
        """
        is_prepared = (type(loader).__module__, type(loader).__name__) == ("accelerate.data_loader", "DataLoaderShard")
        inner = getattr(loader, "base_dataloader", None) if is_prepared else loader
        source = self._sources.of(inner) if isinstance(inner, DataLoader) and can_defer(inner) else None
        obstacle = ""
        if source is None or source.is_stream or has_position(loader.dataset):
            obstacle = _HAS_POSITION
        elif _has_generator(getattr(inner, "collate_fn", None)):
            obstacle = _HAS_GENERATOR
        place = partial(_place, loader.device if is_prepared else None)
        return Deferral(None if obstacle else source, obstacle, place, choose, per_step, evaluates)

    def deferring(self, deferral: Deferral) -> AbstractContextManager[None]:
        if deferral.obstacle and not deferral.evaluates:
            self.explain(deferral.obstacle)
        return assigned(self, "_deferral", deferral)

    @property
    def leaves_out_batches(self) -> bool:
        division = self._controller.orders.division
        return Feature.MICRO_BATCHES in division.features and not division.has_whole_steps

    def explain(self, reason: str) -> None:
        if self._controller.training.is_alone:
            self.on_obstacle(reason)
        elif reason not in self._reasons and self.leaves_out_batches:
            self._reasons.add(reason)
            self._say(f"Each machine loads all batches, because {reason}.")

    def find_obstacle(self, loader: DataLoader[Any]) -> str:
        """Return why a replay must load its batches, to get the same later ones; empty if it need not."""
        source = self._sources.of(loader)
        if source.is_stream or not can_load_again(loader):
            return _HAS_POSITION
        trains = source.divided or source.trains
        if trains and not (self._is_repeatable(source) and self._controller.division.is_in_lockstep):
            return _HAS_STATE
        return _HAS_GENERATOR if _has_generator(loader.collate_fn) else self._find_dependence(source, loader)

    def _is_repeatable(self, source: Source) -> bool:
        """One machine needs no proof, since its replay checks the last batch."""
        return source.follows_indices or (self._controller.training.is_alone and not source.has_state)

    def on_sync(self) -> None:
        for iterator in self._iterators:
            iterator.reconsider()

    # The passes

    def start(self, current: Pass, loader: DataLoader[Any], make_iterator: Callable[[], Any]) -> Any:
        """Return an iterator that can become lazy."""
        is_due = self._may_begin(current, loader)
        may_train = (
            current.divided and self._controller.division.is_in_lockstep and self._controller.training.recipe.framework
        )
        if not (is_due or may_train) or not can_defer(loader):
            return make_iterator()
        current.order.cursor.is_held = is_due  # (otherwise the workers would load the first batches at once)
        iterator = _PassIterator(current, loader, make_iterator(), self._draw)
        current.order.cursor.is_held = False
        return iterator

    def defer(self, current: Pass, loader: DataLoader[Any], iterator: Any, drawn: int) -> LazyIterator | None:
        """Make a pass lazy without an adapter, after so many batches. Return None if all must be loaded."""
        if isinstance(iterator, _PassIterator) and iterator.lazy is not None:
            return iterator.lazy
        source = current.source
        if source.is_stream or not (can_defer(loader) and source.follows_indices):
            return None
        inner = iterator.inner if isinstance(iterator, _PassIterator) else iterator
        return LazyIterator(inner, drawn, lambda _: True, lambda: 1, partial(_place, None))

    def _may_begin(self, current: Pass, loader: DataLoader[Any]) -> bool:
        deferral = self._deferral
        source = current.source
        if deferral is None or deferral.source is not source:
            return False
        if deferral.evaluates:
            return not deferral.is_lazy
        obstacle = ""
        is_ready = current.divided and (loader.num_workers > 0 or source in self._collators_count)
        if not self._is_repeatable(source):
            obstacle = _HAS_STATE
        elif self._collators_count.get(source):
            obstacle = "the collate_fn counts its calls"
        elif is_ready:
            obstacle = self._find_dependence(source, loader)
        if obstacle:
            self.explain(obstacle)
        return is_ready and not obstacle

    def _find_dependence(self, source: Source, loader: DataLoader[Any]) -> str:
        if source not in self._dependences:
            self._dependences[source] = find_dependence(loader, self._streams)
        return self._dependences[source]

    def _draw(self, one: _PassIterator) -> Any:
        deferral = self._deferral
        if deferral is not None and one.lazy is None and self._may_begin(one.current, one.loader):
            one.lazy = self._begin(one, deferral)
        if one.lazy is not None:
            return next(one.lazy)
        collator = getattr(one.loader.collate_fn, "data_collator", one.loader.collate_fn)  # (Trainer wraps it)
        before = read_counters(collator)
        batch = next(one.inner)
        self._collators_count.setdefault(one.current.source, before != read_counters(collator))
        return batch

    def _begin(self, one: _PassIterator, deferral: Deferral) -> LazyIterator:
        deferral.is_lazy = True
        if deferral.evaluates:
            lazy = LazyIterator(one.inner, one.drawn, lambda _: False, lambda: 1, deferral.place)
            deferral.batches = lazy.list_rest()
            return lazy
        is_wanted = partial(self._is_wanted, one.current, deferral)
        lazy = LazyIterator(one.inner, one.drawn, is_wanted, partial(self._find_spacing, deferral), deferral.place)
        self._iterators.add(lazy)
        return lazy

    def _find_spacing(self, deferral: Deferral) -> int:
        """A slice is cut when its indices are read, and a sampler may draw. So that happens no earlier than it must."""
        return self._count_per_step(deferral) if self.leaves_out_batches and not self._streams.are_untouched else 1

    def _count_per_step(self, deferral: Deferral) -> int:
        return deferral.per_step or self._controller.training.recipe.micro_batches

    def _is_wanted(self, current: Pass, deferral: Deferral, number: int) -> bool:
        controller = self._controller
        usual = self._count_per_step(deferral)
        ahead, index = divmod(number - current.discarded - current.drawn_at_last_step, usual)
        step = controller.counter.current_step + ahead
        if ahead < 0 or (controller.orders.fast_forwards(step) and controller.training.recipe.counts_steps):
            return False
        first = current.skipped - current.discarded + number - index
        count = usual if current.length is None else max(1, min(usual, current.length - first))
        return index in (
            deferral.choose(count) or controller.orders.assignment_for(step, count).micro_batches or [count - 1]
        )


class _PassIterator:
    """The iterator of a pass that may become lazy. It has the other attributes of the loader's own iterator."""

    def __init__(
        self, current: Pass, loader: DataLoader[Any], inner: Any, draw: Callable[[_PassIterator], Any]
    ) -> None:
        self.current = current
        self.loader = loader
        self.inner = inner
        self.lazy: LazyIterator | None = None
        self.drawn = 0
        self._draw = draw

    def __iter__(self) -> _PassIterator:
        return self

    @unrecorded
    def __next__(self) -> Any:
        batch = self._draw(self)
        self.drawn += 1
        return batch

    def __len__(self) -> int:
        return len(self.inner)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("inner"), name)  # (a copy has no attributes at first)


def _has_generator(collator: object, depth: int = _WRAPPERS) -> bool:
    """Each machine's copy would draw the same numbers for other batches. With a seed, only a worker may create it."""
    if isinstance(getattr(collator, "seed", None), Integral):
        return True
    parts = [*getattr(getattr(collator, "__self__", collator), "__dict__", {}).values()]
    if isinstance(collator, partial):
        parts += [collator.func, *collator.args, *collator.keywords.values()]
    return any(isinstance(x, KINDS) or (depth and callable(x) and _has_generator(x, depth - 1)) for x in parts)


def _place(device: object, batch: Any) -> Any:
    return batch if device is None else sys.modules["accelerate.utils"].send_to_device(batch, device)
