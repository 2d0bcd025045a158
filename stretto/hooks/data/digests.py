"""Short digests of orders and splits, which machines compare."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Mapping, Sized
from typing import Any, Final

import torch
from torch.utils.data import ConcatDataset, Subset

from ..shared.optional_numpy import HAS_NUMPY, np

HEAD: Final = 8
"""An order is recognized by this number of its first samples or batches."""


def length_of(items: object) -> int | None:
    """Return ``len(items)``, or None if the length is unknown."""
    try:
        return len(items) if isinstance(items, Sized) else None
    except (TypeError, NotImplementedError):
        return None


def digest(*parts: object) -> str:
    return hashlib.blake2s(repr(parts).encode(), digest_size=8).hexdigest()


def summarize(item: object) -> list[object]:
    """Return what identifies an index, a batch of indices or a batch of samples.

    Floats count only where there are no integers, and are rounded, because processors compute them differently.
    """
    arrays = list(arrays_in(item))
    integers = [array for array in arrays if not array.is_floating_point() and not array.is_complex()]
    if integers:
        return [int(array.sum()) for array in integers]
    return [f"{value:.3g}" for array in arrays for value in array.flatten()[:HEAD].tolist()]


def content_digest(batch: object) -> str:
    """Return a digest of the samples in a batch. Vectors of integers do not count, because they may be indices."""
    arrays = [array.detach() for array in arrays_in(batch) if array.dim() > 1 or array.is_floating_point()]
    return digest([f"{array.cpu().sum(dtype=torch.float64).item():.6g}" for array in arrays if not array.is_complex()])


def arrays_in(item: object) -> Iterator[torch.Tensor]:
    if isinstance(item, torch.Tensor):
        if item.layout == torch.strided:
            yield item
    elif isinstance(item, float):
        yield torch.tensor(item, dtype=torch.float64, device="cpu")
    elif isinstance(item, int):
        if not isinstance(item, bool) and item.bit_length() < 64:
            yield torch.tensor(item, device="cpu")
    elif HAS_NUMPY and isinstance(item, np.number | np.ndarray):
        if (array := np.array(item)).dtype.kind in "iuf":
            yield torch.from_numpy(array.astype(np.float64 if array.dtype.kind == "f" else np.int64))
    elif isinstance(item, Mapping | list | tuple):
        for part in item.values() if isinstance(item, Mapping) else item:
            yield from arrays_in(part)


def split_digest(dataset: Any) -> str:
    """Return a digest of the dataset's length and of the indices that select it from others. No sample is read."""
    if isinstance(dataset, ConcatDataset):
        return digest(*map(split_digest, dataset.datasets))
    if isinstance(dataset, Subset):
        return digest(_indices_digest(dataset.indices), split_digest(dataset.dataset))
    selected = getattr(dataset, "_indices", None)  # a Hugging Face dataset after shuffle() or train_test_split()
    if hasattr(selected, "column"):
        return _indices_digest(selected.column(0))  # type: ignore[union-attr]
    return digest(length_of(dataset))


def _indices_digest(indices: Any) -> str:
    indices = indices.cpu() if isinstance(indices, torch.Tensor) else indices
    if HAS_NUMPY:
        return hashlib.blake2s(np.asarray(indices).tobytes(), digest_size=8).hexdigest()
    numbers = torch.as_tensor(indices, device="cpu").flatten().tolist()
    return hashlib.blake2s(struct.pack(f"{len(numbers)}q", *numbers), digest_size=8).hexdigest()
