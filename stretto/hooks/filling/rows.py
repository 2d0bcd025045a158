"""Repeats the rows of a slice until it has the size of its batch, and takes them out again."""

from __future__ import annotations

import copy
from functools import lru_cache
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

ANY: Final = -1
_COMPARED: Final = 1021
"""About so many elements of each row show whether it repeats another."""
_ROUNDING: Final = 1e-4


class Fill(NamedTuple):
    """A slice of ``own`` samples in a batch of this ``size``. Its samples keep their order, which may be sorted.

    >>> Fill(3, 5).sources, Fill(3, 5).firsts
    ((0, 0, 1, 1, 2), (0, 2, 4))
    """

    own: int
    size: int

    @property
    def sources(self) -> tuple[int, ...]:
        """For each row of the batch, that of the slice."""
        return _find_rows(self)[0]

    @property
    def firsts(self) -> tuple[int, ...]:
        """For each row of the slice, its first one in the batch."""
        return _find_rows(self)[1]

    @property
    def fraction(self) -> float:
        return self.own / self.size

    @property
    def is_even(self) -> bool:
        """Whether all samples are repeated equally often."""
        return not self.size % self.own


class Rows(NamedTuple):
    """Where a tensor of ``ndim`` dimensions has its samples. With 0, it is a list or an array with an item for each.

    Its dimension ``dim`` is a flattened ``(outer, samples, inner)``, of which one may be ``ANY``.
    """

    ndim: int = 0
    dim: int = 0
    outer: int = 1
    inner: int = 1

    def fits(self, x: Any, samples: int) -> bool:
        if not self.ndim:
            return count_items(x) == samples
        if not (isinstance(x, Tensor) and x.ndim == self.ndim and x.layout is torch.strided and x.numel()):
            return False
        fixed = self.outer * samples * self.inner
        return x.shape[self.dim] == fixed or (fixed < 0 and not x.shape[self.dim] % fixed)

    def take(self, x: Any, samples: int, chosen: tuple[int, ...]) -> Any:
        """Return the ``chosen`` ones of its samples."""
        if isinstance(x, (list, tuple)):
            return type(x)(x[row] for row in chosen)
        if not self.ndim:
            return x[list(chosen)]
        index = _make_index(self, x.shape[self.dim], samples, chosen, x.device)
        # Indexing is slower, but keeps a memory format such as channels_last.
        return x.index_select(self.dim, index) if x.is_contiguous() else _index(x, self.dim, index)

    def repeat(self, x: Any, fill: Fill) -> Any:
        if getattr(x, "requires_grad", False):
            return _Repeat.apply(x, self, fill)
        filled = self.take(x, fill.own, fill.sources)
        return type(x)(map(copy.deepcopy, filled)) if isinstance(x, (list, tuple)) else filled

    def cut(self, x: Any, fill: Fill) -> Any:
        if getattr(x, "requires_grad", False):
            return _Cut.apply(x, self, fill)
        return self.take(x, fill.size, fill.firsts)

    def are_repeated(self, x: Any, fill: Fill) -> bool:
        """Return whether :meth:`cut` would lose nothing. That waits for the device."""
        originals = _find_rows(fill)[2]
        if not self.ndim:
            return all(_are_equal(x[row], x[first]) for row, first in enumerate(originals) if row != first)
        x = x.detach().unflatten(self.dim, (self.outer, fill.size, self.inner)).movedim(self.dim + 1, 0)
        while x.numel() > _COMPARED * fill.size:
            longest = max(range(1, x.ndim), key=x.size)
            x = _index(x, longest, slice(None, None, 3))
        return _are_equal(x, Rows(x.ndim).take(x, fill.size, originals))


def count_items(x: Any) -> int | None:
    """Return the length of a plain list, a plain tuple or an array of NumPy."""
    is_array = hasattr(x, "__array_interface__") and getattr(x, "ndim", 0) > 0
    return len(x) if type(x) in (list, tuple) or is_array else None


@lru_cache(64)
def _find_rows(fill: Fill) -> tuple[tuple[int, ...], ...]:
    """Return its sources, its firsts, and for each row of the batch the first one that equals it."""
    sources = tuple(row * fill.own // fill.size for row in range(fill.size))
    firsts = tuple(-(-row * fill.size // fill.own) for row in range(fill.own))
    return sources, firsts, tuple(firsts[row] for row in sources)


def _index(x: Tensor, dim: int, index: Tensor | slice) -> Tensor:
    subscript = (*[slice(None)] * dim, index)
    return x[subscript]


@lru_cache(256)
def _make_index(rows: Rows, length: int, samples: int, chosen: tuple[int, ...], device: torch.device) -> Tensor:
    with torch.inference_mode(False):
        places = torch.arange(length, device="cpu").view(rows.outer, samples, rows.inner)
        return places[:, list(chosen)].flatten().to(device)


def _are_equal(one: Any, other: Any) -> bool:
    if type(one) is not type(other) or getattr(one, "shape", None) != getattr(other, "shape", None):
        return False
    if isinstance(one, Tensor):
        if not one.is_floating_point() or one.itemsize == 1:  # (float8 has no arithmetic)
            return one.equal(other)
        is_equal = not torch.dist(one, other)  # (equal() is slow on a CPU)
        return is_equal or torch.allclose(one, other, _ROUNDING, _ROUNDING**1.5, equal_nan=True)
    if isinstance(one, dict):
        return _are_equal([*one.items()], [*other.items()])
    if isinstance(one, (list, tuple)):
        return len(one) == len(other) and all(map(_are_equal, one, other))
    agreement = one == other
    return bool(agreement.all() if hasattr(agreement, "all") else agreement)


class _Repeat(torch.autograd.Function):
    """The way out of a model. Backward, each sample counts once, for ``size / own`` rows."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, rows: Rows, fill: Fill) -> Any:
        ctx.place = rows, fill
        return rows.take(x, fill.own, fill.sources)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        rows, fill = ctx.place
        return rows.cut(gradient, fill).div_(fill.fraction), None, None


class _Cut(torch.autograd.Function):
    """The way into a model. Backward, each row gets the gradient that it would have if the model had computed it."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, rows: Rows, fill: Fill) -> Any:
        ctx.place = rows, fill
        return rows.take(x, fill.size, fill.firsts)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        rows, fill = ctx.place
        return rows.repeat(gradient * fill.fraction, fill), None, None
