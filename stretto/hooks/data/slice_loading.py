"""Loads a slice, and fills it if the loop is to see batches of its own size. That happens in the data worker.

To keep the padding of its batch, a slice may be cut out of the collated batch. Each machine then loads all samples.

A collator may drop unreadable samples. If a slice cannot be filled for that reason, the script gets the whole batch,
which counts for all machines. If a short slice has no sample left, it gets the whole batch too, which does not count.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from .checks.probes import has_position
from .lazy_batches import OwnIndices, can_defer


class Filler(NamedTuple):
    """How the slices of one loader get the size of their batches.

    Attributes:
        fill: gets the places of a slice in its batch, the size of that batch, and what the collator has returned.
        loads_whole: whether the collator gets all samples of the batch, and not only those of the slice.
    """

    fill: Callable[[range, int, Any], Any]
    loads_whole: bool


class SliceIndices(OwnIndices):
    """The indices of a slice, which was cut under this ``key``.

    ``fill`` makes the script's batch from the ``loaded`` indices. Those and ``whole`` have the type of the sampler.
    """

    loaded: Any
    whole: Any
    key: int
    fill: Callable[[Any], Any] | None = None


class Substitute(NamedTuple):
    """A whole batch in place of the slice with this key."""

    batch: Any
    key: int


class FilledSlice(NamedTuple):
    """The slice with this key, at the size of its batch."""

    batch: Any
    key: int


def fetch(original: Callable[[Any, Any], Any], fetcher: Any, indices: Any) -> Any:
    """Load and collate a batch, in place of the method of PyTorch's fetcher."""
    if not isinstance(indices, SliceIndices):
        return original(fetcher, indices)

    if indices.fill is not None:
        with suppress(Exception):  # (the whole batch raises it again, unless the slice was the cause)
            if (filled := indices.fill(original(fetcher, indices.loaded))) is not None:
                return FilledSlice(filled, indices.key)
        return Substitute(original(fetcher, indices.whole), indices.key)

    def collate(samples: Any) -> Any:
        if not (isinstance(samples, list) and all(map(_may_be_dropped, samples))):
            return fetcher.collate_fn(samples)
        with suppress(Exception):
            if len(batch := fetcher.collate_fn(samples)) and not _is_blank(batch):
                return batch
        return Substitute(original(fetcher, indices.whole), indices.key)

    guarded = copy(fetcher)
    guarded.collate_fn = collate
    return original(guarded, list(indices))


def _list_parts(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return list(value.values())
    return list(value) if isinstance(value, (list, tuple)) else [value]


def _may_be_dropped(sample: Any) -> bool:
    return any(part is None for part in _list_parts(sample))


def _is_blank(batch: Any) -> bool:
    return all(part is None or 0 in getattr(part, "shape", ()) for part in _list_parts(batch))


def can_load_again(loader: DataLoader[Any] | None) -> bool:
    """Return whether ``load_batch()`` gives the loader's own batches, and uses nothing up."""
    return (
        loader is not None
        and loader.batch_sampler is not None
        and can_defer(loader)
        and not has_position(loader.dataset)
    )
