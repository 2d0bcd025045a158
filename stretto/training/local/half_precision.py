"""Keeps the shared weights of half-precision parameters in float32.

The mean progress of an interval is often less than the distance between two bfloat16 numbers. So the shared weights are
a sum of two tensors: the rounded weights, from which the agents continue, and a *remainder* in float32.
Pseudo-gradients are measured from the rounded weights, and are sent in the dtype of the parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from stretto.core.arithmetic import split_like
from stretto.hooks.shared.dtypes import HALF_PRECISION


def widened(x: Any) -> Any:
    """Return a half-precision tensor in float32, and anything else as it is."""
    return x.float() if isinstance(x, Tensor) and x.dtype in HALF_PRECISION else x


def join(rounded: Sequence[Tensor], remainder: Tensor) -> list[Tensor]:
    """Add the rounded weights to their remainder (1-d) in place. Return views of it in the shapes of the weights."""
    return [piece.add_(x) for piece, x in zip(split_like(remainder, rounded), rounded, strict=True)]


def split(exact: Sequence[Tensor], rounded: Sequence[Tensor]) -> None:
    """Undo :func:`join`: round the ``exact`` weights into ``rounded``, and leave the remainder in their place."""
    for x, out in zip(exact, rounded, strict=True):
        x.sub_(out.copy_(x))
