"""Arithmetic on whole models, with few passes over memory and few allocations.

All agents must get the same bits on any processor. So each operator here is one addition or multiplication.
``add_(alpha=)`` and ``addcmul()`` would be faster, but only some processors round their product.
"""

from __future__ import annotations

import cmath
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
import torch
from torch import Tensor

from stretto.core.allocator import short_lived_like

_CACHED_NUMEL: Final = 1 << 16
"""Elements that a thread takes through several operators together, so that they stay in the cache."""
_HALF_PRECISION: Final = (torch.float16, torch.bfloat16)


def total(x: Tensor) -> Tensor:
    """Return a sum that is finite only if all of ``x`` is. It may also overflow where all elements are finite."""
    return x.sum(dtype=torch.float32) if x.dtype in _HALF_PRECISION else x.sum()


def is_finite(x: Tensor) -> bool:
    """Return whether ``x`` holds neither NaN nor infinity."""
    return x.is_meta or cmath.isfinite(total(x).item()) or bool(x.isfinite().all())


def split_like(flat: Tensor, likes: Sequence[Tensor]) -> list[Tensor]:
    """Return consecutive views of ``flat`` (1-d) in the shapes of ``likes``."""
    pieces = flat.split([x.numel() for x in likes])
    return [piece.view_as(x) for piece, x in zip(pieces, likes, strict=True)]  # (twice as fast as view(x.shape))


def subtract(out: Tensor, starts: Sequence[Tensor], weights: Sequence[Tensor]) -> bool:
    """Write ``starts`` minus ``weights`` into ``out`` (1-d), one after the other. Return whether all is finite."""
    for piece, start, weight in zip(split_like(out, starts), starts, weights, strict=True):
        torch.sub(start, weight, out=piece)
    return is_finite(out)


def outer_step(
    mean: Tensor,
    shared: Sequence[Tensor],
    weights: Sequence[Tensor] = (),
    *,
    lr: float = 1.0,
    momentum: float = 0.0,
    velocity: Tensor | None = None,
) -> bool:
    """Make one step of Nesterov momentum in place, and return whether ``mean`` was finite.

    Args:
        mean: the gradient of all tensors of ``shared`` (1-d, float32 or wider). It may be overwritten.
        weights: if given, the new values of ``shared`` are copied here.
        velocity: like ``mean``; None for a step without momentum.
    """
    finite = is_finite(mean)
    if velocity is not None:
        rate, decay = _scalars(mean, lr, momentum)
        for x, v in _chunks(mean, velocity):
            v.mul_(decay).add_(x)
            x.add_(v * decay).mul_(rate)
    elif lr != 1.0:
        mean.mul_(lr)
    for i, (x, step) in enumerate(zip(shared, split_like(mean, shared), strict=True)):
        x.sub_(step)
        if weights:
            weights[i].copy_(x)
    return finite


@torch.no_grad()
def add_momentum(mean: Tensor, velocity: Tensor, momentum: float, gain: float) -> tuple[Tensor, Tensor]:
    """Return ``mean + gain v``, and the new velocity ``v = mean + momentum velocity``."""
    decay, factor = _scalars(velocity, momentum, gain)

    def compute(x: Tensor, old: Tensor, out: Tensor | None = None, new: Tensor | None = None) -> tuple[Tensor, Tensor]:
        new = torch.mul(old, decay, out=new).add_(x)
        return torch.mul(new, factor, out=out).add_(x), new

    if velocity.is_meta or not _exceeds_cache(velocity):  # (a forecast computes with shapes alone)
        return compute(mean, velocity)
    step = short_lived_like(velocity)
    after = short_lived_like(velocity)
    for chunks in _chunks(mean, velocity, step, after):
        compute(*chunks)
    return step, after


def dot_products(x: Tensor, y: Tensor) -> list[float]:
    """Return ``x·x``, ``x·y`` and ``y·y`` of tensors in CPU memory, summed in float64 in the order of the elements.

    Unlike ``torch.dot``, this gives the same bits on every processor. It subtracts the negated products, because NumPy
    reorders a sum but not a difference.
    """
    a = x.double().numpy().ravel()
    b = y.double().numpy().ravel()
    minus_a = -a
    with np.errstate(over="ignore", invalid="ignore"):
        return [float(np.subtract.reduce(p * q, initial=-0.0)) for p, q in ((minus_a, a), (minus_a, b), (-b, b))]


def _exceeds_cache(x: Tensor) -> bool:
    """Return whether ``x`` is a vector in CPU memory with more than a few chunks."""
    return x.is_cpu and x.dim() == 1 and len(x) > 4 * _chunk_numel()


def _chunk_numel() -> int:
    return _CACHED_NUMEL * torch.get_num_threads()


def _chunks(*tensors: Tensor) -> Iterable[Sequence[Tensor]]:
    """Return the same chunk of each vector, one chunk after the other. A GPU gets the whole vectors."""
    if not tensors[0].is_cpu:
        return [tensors]
    return zip(*(x.split(_chunk_numel()) for x in tensors), strict=True)


def _scalars(like: Tensor, *values: float) -> Sequence[Tensor | float]:
    """Return factors for the chunks of ``like``. PyTorch would convert a Python number to a tensor for each chunk."""
    if not _exceeds_cache(like):
        return values
    return torch.tensor(values, dtype=torch.promote_types(like.dtype, torch.float32), device=like.device).unbind()
