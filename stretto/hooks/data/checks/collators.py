"""Tests whether what a ``collate_fn`` makes of a sample depends on earlier batches, or on the rest of its batch."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

import torch
from torch.utils.data import DataLoader, default_collate, default_convert

from ..random_streams import CommonState, RandomStreams, seed_globally
from ..single_batch import load_batch
from ..sources import Source
from .probes import has_position, list_fields

_CALLS: Final = 8
_SAMPLES: Final = 4
_KEPT: Final = 2
_SEEDS: Final = 32
"""Mixup may leave most batches alone."""
_Test: TypeAlias = Callable[[Callable[[Any], Any], Any], bool]


class SlicedCollators:
    """The divided loaders. ``findings`` has the result of :meth:`find_mixing` for each one that was tested."""

    def __init__(self, streams: RandomStreams) -> None:
        self._streams = streams
        self._loaders: dict[Source, weakref.ref[DataLoader[Any]]] = {}
        self.findings: dict[Source, str] = {}

    def on_divide(self, source: Source, loader: DataLoader[Any]) -> None:
        self._loaders[source] = weakref.ref(loader)

    def find_mixing(self, source: Source) -> str:
        """Return why a slice may have other rows than it has in its whole batch. Only the first call tests."""
        loader = self._loaders[source]() if source in self._loaders else None
        if loader is not None and source not in self.findings:
            self.findings[source] = _find_mixing(loader, self._streams)
        return self.findings.get(source, "")


def find_dependence(loader: DataLoader[Any], streams: RandomStreams) -> str:
    """Return why the collator must get all batches; nothing if it need not."""
    if loader.collate_fn in (default_collate, default_convert):
        return ""
    size = len(loader.dataset)  # type: ignore[arg-type]
    try:
        repeats = _run_in_worker(_repeats, loader, list(range(min(size, loader.batch_size or _SAMPLES))), streams)
    except Exception as e:  # (it may need the GPU, or other samples)
        return f"a test of the collate_fn in a worker raises {type(e).__name__}"
    return "" if repeats else "the collate_fn makes different batches of the same samples, as with its own generator"


def _find_mixing(loader: DataLoader[Any], streams: RandomStreams) -> str:
    if loader.collate_fn in (default_collate, default_convert) or loader.batch_sampler is None:
        return ""
    if has_position(loader.dataset):
        return "its collate_fn cannot be tested without using up samples"
    count = 3 * _KEPT
    try:
        indices = [len(loader.dataset) * at // count for at in range(count)]  # type: ignore[arg-type]
        keeps_rows = _run_in_worker(_keeps_rows, loader, indices, streams)
    except Exception as e:
        return f"a test of its collate_fn in a worker raises {type(e).__name__}"
    return "" if keeps_rows else "its collate_fn combines the samples of a batch, or has a generator of its own"


def _run_in_worker(test: _Test, loader: DataLoader[Any], indices: list[int], streams: RandomStreams) -> bool:
    """A worker makes each test, so the script's own collator keeps its state."""
    with CommonState(streams, 0):
        return bool(load_batch(loader, indices, partial(test, loader.collate_fn), in_worker=True))


def _collate(collate: Callable[[Any], Any], samples: Any, seed: int) -> dict[str, Any]:
    seed_globally(seed)
    batch = collate(copy.deepcopy(samples))
    fields = dict(list_fields(batch, "batch")) or dict(list_fields(getattr(batch, "__dict__", {}), "batch"))
    return copy.deepcopy(fields)


def _repeats(collate: Callable[[Any], Any], samples: Any) -> bool:
    first = _collate(collate, samples, 0)
    later = (_collate(collate, samples, 0) for _ in range(_CALLS - 1))
    return all(len(first) == len(other) and all(map(_is_equal, first.values(), other.values())) for other in later)


def _keeps_rows(collate: Callable[[Any], Any], samples: Any) -> bool:
    """Return whether the first third of the samples has the same rows beside the second third as beside the last."""
    kept = samples[:_KEPT]
    batches = samples[: 2 * _KEPT], kept + samples[2 * _KEPT :]
    alone = _collate(collate, kept, 0)
    for seed in range(_SEEDS):
        one, other = (_collate(collate, batch, seed) for batch in batches)
        if not all(_have_common_rows(one[name], other[name], alone[name]) for name in {*one} & {*other} & {*alone}):
            return False
    return True


def _have_common_rows(one: Any, other: Any, alone: Any) -> bool:
    """``alone`` shows which dimension has the samples. A collator may sort them. What it pads is not compared."""
    if any(isinstance(x, str) for x in (one, other, alone)) or one.shape != other.shape:
        return True
    sizes = list(zip(alone.shape, one.shape, strict=False))
    if (_KEPT, 2 * _KEPT) not in sizes:
        return True
    rows, other_rows = (x.swapaxes(0, sizes.index((_KEPT, 2 * _KEPT))) for x in (one, other))
    return sum(any(_is_equal(x, y) for y in other_rows) for x in rows) >= _KEPT


def _is_equal(one: Any, other: Any) -> bool:
    if isinstance(one, str):
        return bool(one == other)
    return torch.equal(torch.as_tensor(one).nan_to_num(), torch.as_tensor(other).nan_to_num())
