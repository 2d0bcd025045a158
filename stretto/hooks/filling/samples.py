"""Follows the samples of a filled batch through the operations that treat each sample on its own.

A machine can sum such a tensor over its own samples (``partial_sums``), however large it is. Any operation that is not
known to keep the samples apart ends that.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from functools import cache, lru_cache
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ..shared.torch_internals import name_operation
from .rows import ANY, Fill, Rows

_ELEMENTWISE: Final = frozenset(("to_copy", "copy", "fill", "zero", "masked_fill", "log_sigmoid_forward"))
"""PyTorch does not tag these as pointwise, or not in place."""
_ALONG_DIMENSIONS: Final = frozenset(
    {"softmax", "log_softmax", "logsumexp", "cumsum", "sort", "topk", "gather", "scatter", "cat", "argmax", "argmin"}
    | {"max", "min", "amax", "amin", "sum", "mean", "any", "all", "var", "std", "prod", "linalg_vector_norm"}
)
_BY_FIRST_DIMENSION: Final = re.compile(r"upsample_\w+|\w*pool\dd\w*|\w+_pad\dd|constant_pad_nd|convolution|mm")
"""These treat each row of their first argument on its own."""
_NO_REDUCTION: Final = 0
"""ATen's number for ``reduction="none"``."""


class Samples(NamedTuple):
    """The rows of a storage, each of which follows from one sample.

    Attributes:
        stride: the bytes from one row to the next.
        is_own: for each row, whether it counts. The others repeat one that does.
        is_selection: whether a mask has selected them, so that a sample has any number of rows.
    """

    stride: int
    is_own: Tensor
    is_selection: bool = False

    def locate(self, x: Tensor) -> Place | None:
        """Return where a view of the storage has these rows; None unless one of its dimensions has them all."""
        count = len(self.is_own)
        if not (x.numel() and count):
            return Place(Rows(x.ndim), self) if x.ndim and len(x) == count == 0 else None
        rows = _find_rows(x.shape, x.stride(), x.storage_offset(), self.stride // x.itemsize, count)
        return None if rows is None else Place(rows, self)


@lru_cache(256)
def _find_rows(shape: tuple[int, ...], strides: tuple[int, ...], offset: int, step: int, count: int) -> Rows | None:
    """The storage repeats ``count`` rows of ``step`` elements. No other dimension may lead from one row to another."""
    if not (period := step * count):  # (an expanded tensor has one row for all)
        return None
    dims = list(zip(shape, strides, strict=True))
    extents = [(length - 1) * stride if stride % period else 0 for length, stride in dims]
    for dim, (length, stride) in enumerate(dims):
        has_all_rows = stride and not step % stride and not length * stride % period
        if has_all_rows and offset % period + sum(extents) - extents[dim] < stride:
            return Rows(len(shape), dim, length * stride // period, step // stride)
    return None


class Place(NamedTuple):
    """Where a tensor has the rows of some ``samples``."""

    rows: Rows
    samples: Samples

    def moved(self, ndim: int, dim: int) -> Place:
        return Place(self.rows._replace(ndim=ndim, dim=dim), self.samples)

    def fits(self, other: Place) -> bool:
        """Return whether the rows of both belong together."""
        mine, others = self.samples.is_own, other.samples.is_own
        return self.rows[1:] == other.rows[1:] and (mine is others or mine.equal(others.to(mine.device)))

    def mark(self, x: Tensor) -> Samples | None:
        """Return the samples of the storage of a tensor that has its rows here."""
        rows = self.rows
        if x.ndim != rows.ndim or x.shape[rows.dim] != rows.outer * len(self.samples.is_own) * rows.inner:
            return None
        stride = x.stride(rows.dim) * rows.inner * x.itemsize
        samples = Samples(stride, self.samples.is_own, self.samples.is_selection)
        return samples if samples.locate(x) is not None else None

    def broadcast_own(self, device: torch.device) -> Tensor:
        """Return which elements count, in a shape that broadcasts to that of the tensor."""
        rows = self.rows
        own = self.samples.is_own.to(device)[:, None].expand(rows.outer, -1, rows.inner)
        return own.reshape([own.numel() if dim == rows.dim else 1 for dim in range(rows.ndim)])


def mark_filled(x: Tensor, rows: Rows, fill: Fill) -> Samples | None:
    """Return the samples of a tensor whose ``rows`` repeat those of a slice."""
    items = x.shape[rows.dim] // fill.size
    outer = items // rows.inner if rows.outer == ANY else rows.outer
    inner = items // outer
    return Place(Rows(x.ndim, rows.dim, outer, inner), Samples(0, _find_own(fill))).mark(x)


@lru_cache(64)
def _find_own(fill: Fill) -> Tensor:
    firsts = set(fill.firsts)
    return torch.tensor([row in firsts for row in range(fill.size)], device="cpu")


class Operands(NamedTuple):
    """The arguments of an ATen operation, by their names, and the places of those with samples, by their ``id``."""

    operation: Any
    named: Mapping[str, Any]
    tensors: list[Tensor]
    places: Mapping[int, Place]

    @property
    def name(self) -> str:
        return name_operation(self.operation)

    @property
    def is_loss_of_classes(self) -> bool:
        return self.name in ("nll_loss_forward", "nll_loss2d_forward")

    def is_constant(self, result: Tensor) -> bool:
        """Return whether this is the total weight of losses that are not reduced, which is always 0."""
        return self.is_loss_of_classes and self.named.get("reduction") == _NO_REDUCTION and not result.ndim

    def list_dimensions(self, ndim: int) -> list[int]:
        """Return those along which the operation works."""
        dims = self.named.get("dim")
        dims = [dims] if isinstance(dims, int) else dims or range(ndim)
        return [dim % ndim for dim in dims]

    def count_combined(self) -> int:
        """Return how many elements of a sample go into each element of a result that keeps the samples apart."""
        if self.name not in _ALONG_DIMENSIONS:
            return 1
        x = self.tensors[0]
        return math.prod(x.shape[dim] for dim in self.list_dimensions(x.ndim))

    def find_common_place(self) -> Place | None:
        """Return the place of the samples once all tensors are broadcast; None if they do not fit each other."""
        if self.is_loss_of_classes:
            scores, labels = (self.places.get(id(self.named[name])) for name in ("self", "target"))
            return labels if scores and labels and not scores.rows.dim and scores.fits(labels) else None
        ndim = max(x.ndim for x in self.tensors)
        first, *others = (one.moved(ndim, one.rows.dim + ndim - one.rows.ndim) for one in self.places.values())
        from_end = first.rows.dim - ndim
        constants = (x for x in self.tensors if id(x) not in self.places and x.ndim >= -from_end)
        return first if all(map(first.fits, others)) and all(x.shape[from_end] == 1 for x in constants) else None


def follow(operands: Operands, result: Tensor) -> Place | None:
    """Return where a result, or a tensor that the operation has written, has the samples; None if it mixes them."""
    name = operands.name
    if name in ("index", "index_put", "masked_select"):
        return _follow_indices(operands, result)
    if name == "gather" and id(operands.named["self"]) not in operands.places and result.ndim == 1:
        return operands.places[id(operands.named["index"])]
    if _BY_FIRST_DIMENSION.fullmatch(name):
        return _follow_first_dimension(operands)
    if (place := operands.find_common_place()) is None:
        return None
    if _is_elementwise(operands.operation) or operands.named.get("reduction") == _NO_REDUCTION:
        return place
    rows = place.rows
    if name not in _ALONG_DIMENSIONS or rows.dim in (dims := operands.list_dimensions(rows.ndim)):
        return None
    return place if result.ndim == rows.ndim else place.moved(result.ndim, rows.dim - sum(d < rows.dim for d in dims))


@cache
def _is_elementwise(operation: Any) -> bool:
    name = name_operation(operation)
    return torch.Tag.pointwise in operation.tags or name in _ELEMENTWISE or name.endswith("_like")


def _follow_first_dimension(operands: Operands) -> Place | None:
    x = operands.tensors[0]
    place = operands.places.get(id(x))
    if place is None or place.rows.dim or len(operands.places) > 1:
        return None
    if operands.name == "constant_pad_nd":
        return place if len(operands.named["pad"]) < 2 * x.ndim else None
    return place if x.ndim > 2 or operands.name == "mm" else None


def _follow_indices(operands: Operands, result: Tensor) -> Place | None:
    """Follow ``x[mask]``, ``x[mask] = number``, ``table[labels]`` and ``x[torch.arange(len(x)), labels]``."""
    source = operands.named["self"]
    index, *others = operands.named.get("indices") or [operands.named["mask"]]
    if operands.name == "index" and len(others) == 1:
        return _follow_choice(operands, index, others[0])
    if others or (place := operands.places.get(id(index))) is None:
        return None
    of_source = operands.places.get(id(source))
    if index.dtype != torch.bool:
        return place.moved(result.ndim, place.rows.dim) if operands.name == "index" and of_source is None else None
    if of_source is None or not of_source.fits(place):
        return None
    if operands.name == "index_put":
        return None if operands.named["values"].ndim else of_source
    if operands.name == "masked_select" and source.shape != index.shape:
        return None
    is_own = place.broadcast_own(index.device).expand_as(index)[index]
    return Place(Rows(result.ndim), Samples(0, is_own, is_selection=True))


def _follow_choice(operands: Operands, rows: Tensor | None, columns: Tensor | None) -> Place | None:
    source = operands.named["self"]
    of_source, of_columns = (operands.places.get(id(x)) for x in (source, columns))
    if rows is None or of_source is None or of_columns is None or id(rows) in operands.places:
        return None
    is_in_order = rows.dtype == torch.int64 and rows.equal(torch.arange(len(source), device=rows.device))
    is_fitting = of_columns.rows.ndim == 1 and not of_source.rows.dim and of_source.fits(of_columns)
    return of_source.moved(source.ndim - 1, 0) if is_in_order and is_fitting else None
