"""Data in memory as columns: tensors, arrays or lists with one entry per sample, such as ``(x, y)``.

A list may hold columns or samples. A few long entries are taken for columns, since nobody trains on two or three
samples. If both are possible, :func:`as_column_dataset` raises an error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset, default_collate

from stretto.errors import UsageError

_MAX_CERTAIN_COLUMNS: Final = 3
"""A list of at most this many entries holds columns, if the entries are longer than the list."""
_MAX_COLUMNS: Final = 8
"""A list of more entries than this holds samples."""


@dataclass(frozen=True, slots=True)
class ColumnDataset:
    """A dataset whose batches are made by indexing whole columns.

    Attributes:
        columns: Tensors, arrays or lists with one entry per sample.
        build: Makes a sample from one entry per column, or a batch from several entries per column.
    """

    columns: tuple[Any, ...]
    build: Callable[[list[Any]], Any]

    def __len__(self) -> int:
        """Number of samples.

        Raises:
            UsageError: The columns have different lengths.
        """
        lengths = [_length(column) for column in self.columns]
        if len(set(lengths)) > 1:
            raise UsageError(f"the columns of a dataset must have the same first dimension; got {lengths}")
        return lengths[0]

    def __getitem__(self, index: Any) -> Any:
        """Returns the sample at ``index``."""
        return self.build([_entry(column, index) for column in self.columns])

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Returns a list of the samples at ``indices``, as a ``DataLoader`` requests them."""
        return [self[index] for index in indices]

    def batch(self, indices: Tensor) -> Any:
        """Returns the batch of the samples at ``indices`` (int64, 1-d)."""
        return self.build([_entries(column, indices) for column in self.columns])


def as_column_dataset(dataset: Any) -> ColumnDataset | None:
    """Returns ``dataset`` as columns, or None if it is not made of columns.

    Raises:
        UsageError: It is a list that may hold columns or samples.
    """
    if hasattr(dataset, "to_numpy"):  # (pandas)
        dataset = dataset.to_numpy()
    if isinstance(dataset, Tensor | np.ndarray):
        return ColumnDataset((dataset,), _get_only_entry)
    if type(dataset) is TensorDataset:
        return ColumnDataset(dataset.tensors, tuple)
    if isinstance(dataset, Mapping) and dataset and _has_named_columns(dataset):
        names = list(dataset)
        return ColumnDataset(tuple(dataset.values()), partial(_make_dict, names))
    if isinstance(dataset, tuple | list) and dataset and _holds_columns(dataset):
        return ColumnDataset(tuple(dataset), tuple)
    return None


def _get_only_entry(entries: list[Any]) -> Any:
    return entries[0]


def _make_dict(names: list[str], entries: list[Any]) -> dict[str, Any]:
    return dict(zip(names, entries, strict=True))


def _has_named_columns(mapping: Mapping[Any, Any]) -> bool:
    """Returns whether this maps names to columns. With the keys 0, 1, 2, ... it is a map-style dataset."""
    return all(isinstance(name, str) and _is_column(value) for name, value in mapping.items())


def _holds_columns(entries: Sequence[Any]) -> bool:
    """Returns whether the entries are columns, and not samples."""
    if not all(_is_column(entry) for entry in entries):
        return False
    if isinstance(entries, tuple) and not any(isinstance(entry, list) for entry in entries):
        return True
    few, lengths = len(entries) <= _MAX_CERTAIN_COLUMNS, [_length(entry) for entry in entries]
    if min(lengths) == 0 or len(entries) > _MAX_COLUMNS or (not few and len(set(lengths)) > 1):
        return False
    if max(lengths) > len(entries) and (few or len({_element_type(entry) for entry in entries}) > 1):
        return True
    if few or max(lengths) > len(entries):
        raise UsageError(
            f"a {type(entries).__name__} of {len(entries)}, each with {lengths[0]} entries, may be {len(entries)} "
            f"samples or {len(entries)} columns: pass columns as a tuple of tensors, (x, y), and samples as one "
            "tensor, torch.stack(samples)"
        )
    return False


def _is_column(value: Any) -> bool:
    return isinstance(value, Tensor | np.ndarray | list) or hasattr(value, "to_numpy")


def _length(column: Any) -> int:
    return len(column) if isinstance(column, list) or column.ndim else 0


def _element_type(column: Any) -> Any:
    """Returns a value that is equal for columns that could be stacked to one tensor."""
    if isinstance(column, Tensor | np.ndarray):
        return str(column.dtype), tuple(column.shape[1:])
    return type(column)


def _entry(column: Any, index: int) -> Any:
    return (column if isinstance(column, Tensor | list) else np.asarray(column))[index]


def _entries(column: Any, indices: Tensor) -> Any:
    """Returns the entries at ``indices``, as a tensor if possible."""
    if isinstance(column, Tensor):
        return column.index_select(0, indices.to(column.device))
    if isinstance(column, list):
        entries = [column[i] for i in indices.tolist()]
        try:
            return torch.tensor(entries)
        except TypeError, ValueError:  # (strings, tensors, ...)
            return default_collate(entries)
    array = np.asarray(column)[indices.numpy()]
    if array.dtype.kind in "biufc":
        return torch.from_numpy(array.astype(array.dtype.newbyteorder("="), copy=False))
    return default_collate(array.tolist())
