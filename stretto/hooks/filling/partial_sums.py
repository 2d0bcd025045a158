"""Sums and means over a batch, of which each machine computes the part of its own samples.

They stand in for the rows that cannot travel, such as the logits of a language model.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from .samples import Operands, Place

_MEAN: Final = 1
"""ATen's number for ``reduction="mean"``."""


class PartialSum(NamedTuple):
    """One machine's part of a ``total``. A mean also has its part of the ``items``.

    ``width`` grows with the padding of a sample. It is given only if the machines are to compare it.
    """

    total: Tensor
    items: Tensor | None = None
    width: int | None = None

    def name_tensors(self, key: str) -> dict[str, Tensor]:
        width = None if self.width is None else torch.tensor(self.width, device="cpu")
        tensors = {key: self.total, f"{key} items": self.items, f"{key} width": width}
        return {name: x for name, x in tensors.items() if x is not None}


def have_equal_widths(key: str, parts: Sequence[Mapping[str, Tensor]]) -> bool:
    """Return whether the machines' slices have had the same padding."""
    return len({int(part[f"{key} width"]) for part in parts}) == 1


def add_up(key: str, parts: Sequence[Mapping[str, Tensor]]) -> Tensor:
    """Return the sum or the mean of the whole batch, in double precision.

    Raises:
        KeyError: a machine lacks its part.
        RuntimeError: the parts have different shapes, as with different padding.
    """
    total = torch.stack([part[key].double() for part in parts]).sum(0)
    if f"{key} items" not in parts[0]:
        return total
    return total / sum(float(part[f"{key} items"]) for part in parts)


def weigh_mean(mean: Tensor, count: float) -> PartialSum:
    """Return the part for a mean over so many items of a slice. Over none, that is NaN."""
    total = mean.to(_find_dtype(mean)) * count if count else torch.zeros_like(mean)
    return PartialSum(total, torch.tensor(count, dtype=torch.float64, device="cpu"))


def reduce_own(operands: Operands) -> list[PartialSum]:
    """Return this machine's part of each result, if the operation is a sum, a mean or a loss over the samples."""
    named = operands.named
    is_plain = operands.name in ("sum", "mean")
    if not (is_plain or named.get("reduction")) or (place := operands.find_common_place()) is None:
        return []
    if is_plain:
        dims = operands.list_dimensions(place.rows.ndim)
        is_mean = operands.name == "mean"
        x = named["self"].to(named.get("dtype") or named["self"].dtype)
        return [_reduce(x, place, dims, is_mean=is_mean)] if place.rows.dim in dims else []
    if not (operands.is_loss_of_classes or operands.name.startswith(("mse", "smooth_l1", "huber", "binary_cross"))):
        return []
    losses = operands.operation(**{**named, "reduction": 0})
    is_mean = named["reduction"] == _MEAN
    every = range(place.rows.ndim)
    if not operands.is_loss_of_classes:
        return [_reduce(losses, place, every, is_mean=is_mean)]
    counts = named["target"] != named["ignore_index"]
    weights = counts if named["weight"] is None else named["weight"][named["target"].long() * counts] * counts
    total, weight = (_reduce(x, place, every, is_mean=False).total for x in (losses[0], weights))
    return [PartialSum(total, weight if is_mean else None), PartialSum(weight)]


def _reduce(x: Tensor, place: Place, dims: Sequence[int], *, is_mean: bool) -> PartialSum:
    others = [dim for dim in dims if dim != place.rows.dim]
    by_row = x.sum(others, keepdim=True, dtype=_find_dtype(x)) if others else x.to(_find_dtype(x))
    is_own = place.broadcast_own(x.device)
    total = by_row.where(is_own, 0).sum(place.rows.dim)
    return PartialSum(total, is_own.sum() * math.prod(x.shape[dim] for dim in others) if is_mean else None)


def _find_dtype(x: Tensor) -> torch.dtype:
    """Return one in which a large sum does not overflow."""
    return torch.promote_types(x.dtype, torch.float32) if x.is_floating_point() else torch.int64
