"""Orthonormalization and matrix product that give the same bits on every processor.

Element-wise operations are rounded identically everywhere (IEEE 754). But the order in which a matrix product or a sum
adds, and whether it rounds in between, depends on the processor. So here products are rounded before they are added one
by one, and sums are computed in fixed point, where the order does not matter.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

type Rows = npt.NDArray[np.float32]

CHUNK: Final = 131_072
"""Elements that are multiplied at a time, so that they are still in cache when the next product is added."""


def orthonormalise(matrix: Tensor) -> None:
    """Make the rows orthonormal with Gram-Schmidt, in place.

    A row that depends on earlier ones is replaced by another direction.

    If any element is not finite, all become NaN. There must not be more rows than columns.
    """
    rows: Rows = matrix.numpy()
    if not np.isfinite(rows).all():
        rows[:] = np.nan
        return
    for k, row in enumerate(rows):
        number = 0
        while not _orthogonalise_row(row, rows[:k]):
            row[:] = 0
            row[number] = 1
            number += 1


def _orthogonalise_row(row: Rows, others: Rows) -> bool:
    """Subtract from ``row`` its projections on ``others``, and normalize it. Return False if almost nothing is left.

    This is repeated until a pass removes little, because after one pass the small rest of a long vector is not
    orthogonal yet (Parlett: The symmetric eigenvalue problem, 1980, section 6.9).
    """
    remaining = float(_normalise(row) > 0)
    while remaining > 1e-6:
        for other, along in zip(others, _dot_products(others, row), strict=True):
            row -= other * np.float32(along)
        length = _normalise(row)
        remaining *= length
        if length > 0.7:
            return True
    return False


def _normalise(row: Rows) -> float:
    """Scale ``row`` to length 1, and return its previous length."""
    largest = float(np.abs(row).max())
    if largest == 0:
        return 0.0
    row /= np.float32(largest)
    length = math.sqrt(_dot_products(row[None], row)[0])
    row /= np.float32(length)
    return largest * length


def _dot_products(rows: Rows, row: Rows) -> list[float]:
    """Dot products with elements of at most 1, summed in steps of 2^-36. At least 2^27 of them fit into an int64."""
    steps = np.multiply(rows, row, dtype=np.float64) * 2.0**36
    return [step / 2.0**36 for step in np.rint(steps).astype(np.int64).sum(-1).tolist()]


def multiply(left: Tensor, right: Tensor, scale: float, out: Tensor) -> None:
    """Compute ``out`` = ``scale`` (at least 1) times leftᵀ right. Results too large for the dtype are clamped."""
    max_value = torch.finfo(out.dtype).max
    beyond = scale * len(left) * float(left.abs().max()) * float(right.abs().max()) >= max_value
    factors = left if beyond else left * scale
    step = max(1, CHUNK // out.shape[1])
    total, product = torch.empty(2, step, out.shape[1])
    for start in range(0, len(out), step):
        place, columns = out[start : start + step], factors[:, start : start + step, None]
        t, p = total[: len(place)], product[: len(place)]
        torch.mul(columns[0], right[0], out=t)
        for column, row in zip(columns[1:], right[1:], strict=True):
            t.add_(torch.mul(column, row, out=p))
        place.copy_(t.mul_(scale).clamp_(-max_value, max_value) if beyond else t)
