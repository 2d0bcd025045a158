"""A collator that drops unreadable samples may be left with none of a slice, though never of a whole batch.

The script then gets the whole batch, which does not count. That is decided in the data worker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from typing import Any, NamedTuple

from .lazy_batches import OwnIndices


class SliceIndices(OwnIndices):
    """The indices of a slice, with those of its ``whole`` batch, and the ``key`` under which it was cut."""

    whole: list[Any]
    key: int


class Substitute(NamedTuple):
    """A whole batch in place of the slice with this key."""

    batch: Any
    key: int


def fetch(original: Callable[[Any, Any], Any], fetcher: Any, indices: Any) -> Any:
    """Load and collate a batch, in place of the method of PyTorch's fetcher."""
    if not isinstance(indices, SliceIndices):
        return original(fetcher, indices)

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
