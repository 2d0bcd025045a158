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
from ..calls.trees import leaves, map_leaves, outline
from ..data.random_streams import describe_generators
from ..data.rank_data import RankData
from ..data.slice_loading import SliceIndices
from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from .mode import Mode
from .stand_ins import SMALL, mark

_WATCHED: Final = 8
"""So many batches are loaded, and must be alike."""
_MOST_SIZES: Final = 8
_FETCHER: Final = sys.modules["torch.utils.data._utils.fetch"]._MapDatasetFetcher


class _Unloaded:
    """What goes through a loader and its workers in place of these indices, and of their batch."""

    def __init__(self, indices: list[Any]) -> None:
        self.indices = indices


@dataclass
class _Loaded:
    """What a loader has loaded during the replay.

    Attributes:
        batches: one for each number of samples.
        first: the tensors of the first one. If they live on, the script keeps its batches, as ``cycle()`` does.
    """

    is_regular: bool
    count: int = 0
    form: object = None
    batches: dict[int, Any] = field(default_factory=dict)
    first: list[ref[Tensor]] = field(default_factory=list)

    def add(self, batch: Any) -> None:
        tensors = list(leaves(batch))
        self.is_regular &= all(is_plain(x) and x.ndim for x in tensors) and len(set(map(len, tensors))) == 1
        if not self.is_regular:
            return
        form = outline(lambda x: (x.shape[1:], x.dtype), batch)
        self.is_regular = self.form in (None, form)
        self.form = form
        self.count += 1
        self.first = self.first or list(map(ref, tensors))
        if len(tensors[0]) not in self.batches:
            if len(self.batches) == _MOST_SIZES:
                del self.batches[next(iter(self.batches))]
            self.batches[len(tensors[0])] = map_leaves(torch.clone, batch)

    def can_replace(self, samples: int) -> bool:
        is_known = self.is_regular and self.count >= _WATCHED and samples in self.batches
        return is_known and all(x() is None for x in self.first)


class SkippedBatches:
    """The replay's handlers of PyTorch's iterators and of their fetcher."""

    def __init__(self, mode: Mode, data: RankData) -> None:
        self._mode = mode
        self._data = data
        self._loaders = WeakKeyDictionary[Any, Callable[[], DataLoader[Any] | None]]()
        self._loaded = WeakKeyDictionary[DataLoader[Any], _Loaded]()

    def install(self) -> None:
        """Iterators and their workers may be older than the replay."""
        points.ITERATOR_INIT.set(Feature.REPLAY, self._construct)
        points.FETCH.set(Feature.REPLAY, lambda own, fetcher, x: x if isinstance(x, _Unloaded) else own(fetcher, x))

    def begin_skipping(self) -> None:
        points.NEXT_INDEX.set(Feature.REPLAY, self._draw_indices)
        points.NEXT_BATCH.set(Feature.REPLAY, self._draw_batch)

    def forget(self) -> None:
        self._loaded.clear()

    def _construct(self, proceed: Function, iterator: Any, loader: Any) -> None:
        proceed(iterator, loader)
        if isinstance(loader, DataLoader) and not self._data.streams.common_is_active:  # (not those of probes)
            self._loaders[iterator] = ref(loader)

    def _find(self, iterator: Any) -> _Loaded | None:
        """Return None unless the batches of this iterator are skipped at present."""
        if not self._mode.skips or self._mode.thread != get_ident() or iterator not in self._loaders:
            return None
        if (loader := self._loaders[iterator]()) is None:
            return None
        if loader not in self._loaded:
            self._loaded[loader] = _Loaded(is_regular=self._data.loading.may_leave_out(loader))
        return self._loaded[loader]

    def _draw_indices(self, proceed: Function, iterator: Any) -> Any:
        indices = proceed(iterator)
        loaded = self._find(iterator)
        rows = indices.whole if isinstance(indices, SliceIndices) and indices.fill is not None else indices
        if loaded is None or not isinstance(rows, list) or not loaded.can_replace(len(rows)):
            return indices
        ahead = iterator._num_workers and iterator._num_workers * iterator._prefetch_factor
        steps = self._mode.skipped_steps
        return _Unloaded(list(rows)) if steps is None or steps > ahead else indices

    def _draw_batch(self, proceed: Function, iterator: Any) -> Any:
        loaded = self._find(iterator)
        streams = self._data.streams
        is_watched = loaded is not None and loaded.is_regular and loaded.count < _WATCHED and iterator._num_yielded
        before = describe_generators() if is_watched and (streams.keeps_all or streams.keeps_orders) else None
        batch = proceed(iterator)
        if isinstance(batch, _Unloaded):
            return self._substitute(iterator, loaded, batch.indices)
        if loaded is not None:
            loaded.is_regular &= before is None or before == describe_generators()  # Later orders follow from them.
            loaded.add(batch)
        return batch

    def _substitute(self, iterator: Any, loaded: _Loaded | None, indices: list[Any]) -> Any:
        """Load the batch after all if the script has caught up since its workers got the indices."""
        if loaded is None or len(indices) not in loaded.batches:
            return _FETCHER(iterator._dataset, True, iterator._collate_fn, False).fetch(indices)
        return mark(map_leaves(lambda x: x.clone() if x.numel() <= SMALL else x.detach(), loaded.batches[len(indices)]))
