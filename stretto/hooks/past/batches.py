"""Gives a replaying script an earlier batch in place of each that its loaders would load.

The samplers still go through all their indices, so each loader is at the right place when the script has caught up.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from threading import get_ident
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from ..calls.outputs import is_plain
from ..calls.trees import leaves, list_tensors, map_leaves, outline
from ..data.random_streams import describe_generators
from ..data.rank_data import RankData
from ..data.slice_loading import SliceIndices
from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from .lone_results import LoneResults, list_shapes
from .mode import Mode
from .record import BATCH_SHAPES, Recorder
from .replay import Replay
from .stand_ins import SMALL, mark

_WATCHED: Final = 8
"""So many batches are loaded, and must be alike."""
_MOST_SIZES: Final = 8
_OTHER_VALUES: Final = (
    "they have other values than tensors. Let the dataset return numbers in place of texts or objects"
)
_SAME_GENERATOR: Final = "the dataset and the loop draw from the same generator. Give the loader num_workers=1 or more"
_FETCHER: Final = sys.modules["torch.utils.data._utils.fetch"]._MapDatasetFetcher


class _Unloaded:
    """What goes through a loader and its workers in place of these indices, and of their batch."""

    def __init__(self, indices: list[Any]) -> None:
        self.indices = indices


@dataclass
class _Loaded:
    """What a loader has loaded in its first batches.

    Attributes:
        obstacle: why its batches must be loaded, whatever the record has.
        is_regular: whether they differ only in their number of samples, so that the record needs no shapes.
        batches: one for each number of samples.
        first: the tensors of the first one. If they live on, the script keeps its batches, as ``cycle()`` does.
        after: the generators after the latest one.
    """

    obstacle: str
    is_regular: bool = True
    count: int = 0
    form: object = None
    rows: object = None
    batches: dict[int, Any] = field(default_factory=dict)
    first: list[ref[Tensor]] = field(default_factory=list)
    after: Any = None

    def add(self, batch: Any, *, keeps: bool) -> None:
        tensors = [x for x in leaves(batch) if x is not None]
        form = outline(lambda x: (x.ndim, x.dtype) if is_plain(x) else None, batch)
        if not (tensors and all(map(is_plain, tensors)) and self.form in (None, form)):
            self.obstacle = self.obstacle or _OTHER_VALUES
        if self.obstacle:
            return
        rows = [x.shape[1:] for x in tensors]
        has_one_length = all(x.ndim for x in tensors) and len(set(map(len, tensors))) == 1
        self.is_regular &= has_one_length and self.rows in (None, rows)
        self.form = form
        self.rows = rows
        self.count += 1
        self.first = self.first or list(map(ref, tensors))
        size = len(tensors[0]) if self.is_regular else 0
        if keeps and size not in self.batches:
            if len(self.batches) == _MOST_SIZES:
                del self.batches[next(iter(self.batches))]
            self.batches[size] = map_leaves(lambda x: x if x is None else x.clone(), batch)

    @property
    def is_known(self) -> bool:
        return not self.obstacle and self.count >= _WATCHED and all(x() is None for x in self.first)


class SkippedBatches:
    """The replay's handlers of PyTorch's iterators and of their fetcher."""

    def __init__(
        self, mode: Mode, data: RankData, recorder: Recorder, replay: Replay, results: LoneResults | None
    ) -> None:
        self._mode = mode
        self._data = data
        self._recorder = recorder
        self._replay = replay
        self._results = results
        self._loaders = WeakKeyDictionary[Any, Callable[[], DataLoader[Any] | None]]()
        self._loaded = WeakKeyDictionary[DataLoader[Any], _Loaded]()

    def install(self) -> None:
        """Iterators and their workers may be older than the replay."""
        points.ITERATOR_INIT.set(Feature.REPLAY, self._construct)
        points.FETCH.set(Feature.REPLAY, lambda own, fetcher, x: x if isinstance(x, _Unloaded) else own(fetcher, x))

    def begin_watching(self) -> None:
        points.NEXT_INDEX.set(Feature.REPLAY, self._draw_indices)
        points.NEXT_BATCH.set(Feature.REPLAY, self._draw_batch)

    def forget(self) -> None:
        self._loaded.clear()

    def _construct(self, proceed: Function, iterator: Any, loader: Any) -> None:
        proceed(iterator, loader)
        if isinstance(loader, DataLoader) and not self._data.streams.is_inside_data:  # (not those of probes)
            self._loaders[iterator] = ref(loader)

    def _find(self, iterator: Any) -> _Loaded | None:
        """Return None unless the batches of this iterator are skipped at present, or recorded for one machine."""
        mode = self._mode
        is_wanted = mode.skips or (mode.is_alone and not mode.replays)
        if not is_wanted or mode.thread != get_ident() or iterator not in self._loaders:
            return None
        if (loader := self._loaders[iterator]()) is None:
            return None
        if loader not in self._loaded:
            self._loaded[loader] = _Loaded(self._data.loading.find_obstacle(loader))
        return self._loaded[loader]

    def _draw_indices(self, proceed: Function, iterator: Any) -> Any:
        indices = proceed(iterator)
        loaded = self._find(iterator) if self._mode.skips else None
        rows = indices.whole if isinstance(indices, SliceIndices) and indices.fill is not None else indices
        if loaded is None or not isinstance(rows, list) or not loaded.is_known or getattr(rows, "is_needed", False):
            return indices
        if not (self._mode.has_save or (loaded.is_regular and len(rows) in loaded.batches)):
            return indices
        ahead = iterator._num_workers and iterator._num_workers * iterator._prefetch_factor
        steps = self._mode.skipped_steps
        return _Unloaded(list(rows)) if steps is None or steps > ahead else indices

    def _draw_batch(self, proceed: Function, iterator: Any) -> Any:
        mode = self._mode
        is_lone = (
            self._results is not None and mode.is_alone and mode.thread == get_ident() and iterator in self._loaders
        )
        loaded = self._find(iterator)
        is_watched = loaded is not None and not loaded.obstacle and loaded.count < _WATCHED and iterator._num_yielded
        before = self._describe_generators() if is_watched else None
        batch = proceed(iterator)
        shapes = self._replay.take(BATCH_SHAPES) if is_lone and mode.replays else None
        if isinstance(batch, _Unloaded):
            batch = self._substitute(iterator, loaded, batch.indices, shapes)
        elif loaded is not None and (mode.skips or loaded.count < _WATCHED):
            if before is not None:
                self._check_draws(loaded, before)
            loaded.add(batch, keeps=mode.skips)
        if self._results is None or not is_lone:
            return batch
        if not mode.replays:
            self._recorder.add(BATCH_SHAPES, list_shapes(batch))
            if loaded is not None and loaded.obstacle and torch.is_grad_enabled():
                self._results.warn_of_loading(loaded.obstacle)
        return self._results.on_result("batch", batch)

    def _describe_generators(self) -> Any:
        """A save of one machine has the generators of the last batches, and of the beginning of the last pass."""
        streams = self._data.streams
        if not (streams.keeps_all or streams.keeps_orders):
            return None
        return describe_generators()[: 2 if self._mode.has_save or not self._mode.replays else None]

    def _check_draws(self, loaded: _Loaded, before: Any) -> None:
        """Later orders follow from the generators, and so do the loop's own random choices."""
        after = self._describe_generators()
        draws = [old != new for old, new in zip(before, after, strict=True)]
        if self._mode.replays and not self._mode.has_save:
            is_needed = any(draws)
        else:
            pairs = zip(loaded.after or before, before, draws, strict=True)
            is_needed = any(old != new and is_drawn for old, new, is_drawn in pairs)
        loaded.after = after
        loaded.obstacle = _SAME_GENERATOR if is_needed else ""

    def _substitute(self, iterator: Any, loaded: _Loaded | None, indices: list[Any], shapes: Any) -> Any:
        """Load the batch after all if the script has caught up since its workers got the indices."""
        examples = {} if loaded is None else loaded.batches
        example = examples.get(len(indices), next(iter(examples.values()), None) if shapes else None)
        if example is None or (shapes and len(shapes) != len(list_tensors(example))):
            return _FETCHER(iterator._dataset, True, iterator._collate_fn, False).fetch(indices)
        wanted = iter(shapes or [x.shape for x in list_tensors(example)])
        return mark(map_leaves(lambda x: x if x is None else _resize(x, tuple(next(wanted))), example))


def _resize(x: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Cut or repeat the elements."""
    for dimension, length in enumerate(shape):
        if length < x.shape[dimension]:
            x = x.narrow(dimension, 0, length)
        elif length > x.shape[dimension] > 0:
            x = x.index_select(dimension, torch.arange(length, device=x.device) % x.shape[dimension])
    if x.shape != shape:
        return x.new_zeros(shape)
    return x.contiguous().clone() if x.numel() <= SMALL else x.contiguous().detach()
