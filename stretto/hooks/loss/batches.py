"""Finds the samples in what a collator has returned."""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Iterator, Mapping
from threading import get_ident
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ..data.sources import Source
from ..filling.rows import Fill
from .labels import NONE, label_samples, uniform

_DEPTH: Final = 4


class Batch(NamedTuple):
    """The form of a batch or a slice.

    Attributes:
        indices, samples: how many the loader has asked for, and how many the collator has returned.
        sliced: its fraction of the whole batch; None if it was not cut.
        dim: that of the samples in the first tensor. None if each is an object of its own.
        shapes: those of its tensors, without that dimension.
        is_padded: whether its loader has yielded other shapes too.
    """

    indices: int
    samples: int
    sliced: float | None
    dim: int | None = None
    shapes: tuple[tuple[int, ...], ...] = ()
    is_padded: bool = False

    @property
    def lacks_samples(self) -> bool:
        return bool(self.samples % self.indices)


class Batches:
    """The forms of the recent batches. ``thread`` has drawn the latest one."""

    def __init__(self) -> None:
        self._by_source: dict[Source, Batch] = {}
        self._by_fraction: dict[float | None, Batch] = {}
        self.thread: int | None = None

    @property
    def sources(self) -> list[Source]:
        """Those of them that train."""
        return [source for source in self._by_source if source.trains]

    def add(self, source: Source, content: Any, fill: Fill, sliced: float | None) -> Batch:
        batch = _measure(content, Batch(fill.size, fill.size, sliced), self._by_source.get(source))
        batch = batch._replace(indices=fill.own, samples=batch.samples * fill.own // fill.size)
        self._by_source[source] = batch
        self._by_fraction[sliced] = batch
        self.thread = get_ident()
        return batch

    def find(self, sliced: float | None) -> Batch | None:
        """Return the latest batch with this fraction. A framework may draw several before it computes one."""
        return self._by_fraction.get(sliced)


def _measure(content: Any, asked: Batch, earlier: Batch | None) -> Batch:
    if hasattr(content, "num_graphs"):  # PyTorch Geometric
        return asked._replace(samples=content.num_graphs)
    found = list(_find_tensors(content))
    if not found:
        return asked
    dim = _find_dim(found[0], asked.indices) if earlier is None else earlier.dim
    if dim is None or dim >= found[0].tensor.dim():
        return asked._replace(samples=found[0].siblings or asked.indices)
    samples = found[0].tensor.shape[dim]
    shapes = tuple((*x.shape[:dim], *x.shape[dim + 1 :]) for x, *_ in found)
    is_padded = earlier is not None and (earlier.is_padded or any(map(operator.ne, shapes, earlier.shapes)))
    return Batch(asked.indices, samples, asked.sliced, dim, shapes, is_padded)


def label_batch(batch: Any, form: Batch) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each tensor with its labels. A collator of pairs puts all first halves before all second ones."""
    numbers = torch.arange(form.samples, device="cpu") % form.indices
    nodes = getattr(batch, "batch", None) if hasattr(batch, "num_graphs") else None
    for x, name, place, siblings in _find_tensors(batch):
        dims = [dim for dim in (form.dim or 0, 0, 1) if x.shape[dim : dim + 1] == (form.samples,)]
        if name == "edge_index":
            yield x, uniform(NONE)
        elif form.dim is None and siblings == form.samples:
            yield x, label_samples(numbers[place], 0, 1)
        elif nodes is not None and len(x) == len(nodes):
            yield x, label_samples(nodes, 0, x.dim())
        elif dims and (nodes is None or dims[0] == 0):
            yield x, label_samples(numbers, dims[0], x.dim())
        else:
            yield x, uniform(NONE)


class _Found(NamedTuple):
    """A tensor, with its key, and its place in the innermost list around it."""

    tensor: Tensor
    name: str
    place: int
    siblings: int


def _find_dim(first: _Found, indices: int) -> int | None:
    if len(first.tensor) == indices:
        return 0
    if first.siblings == indices:
        return None
    is_sequence_first = first.tensor.dim() in (2, 3) and first.tensor.shape[1] == indices
    return int(is_sequence_first)


def _find_tensors(value: Any, name: str = "", place: int = 0, siblings: int = 0, depth: int = 0) -> Iterator[_Found]:
    if isinstance(value, Tensor):
        if value.dim() and not value.is_nested:
            yield _Found(value, name, place, siblings)
    elif depth < _DEPTH and isinstance(value, (list, tuple)):
        for number, item in enumerate(value):
            yield from _find_tensors(item, name, number, len(value), depth + 1)
    elif depth < _DEPTH:
        for key, item in _list_fields(value, depth).items():
            yield from _find_tensors(item, str(key), place, siblings, depth + 1)


def _list_fields(value: Any, depth: int) -> Mapping[Any, Any]:
    if isinstance(value, Mapping):
        return value
    if hasattr(value, "num_graphs"):
        return dict(value.to_dict())
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return {} if depth else getattr(value, "__dict__", {})  # (a sample may refer to its whole corpus)
