"""Labels each element of a tensor with the sample on which it depends.

Labels are ``uint8`` tensors on the CPU that broadcast to the shape of their tensor. They are kept by storage, so views
and writes through views need no rules. Neighbors mostly share a label, so they take little memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import reduce
from typing import Final

import torch
from torch import Tensor

NONE: Final = 0
MIXED: Final = 255
"""The label of what depends on several samples."""
DISTINCT: Final = 251
"""Larger batches repeat their labels. It is a prime, so that halves and quarters of a batch differ."""


def uniform(label: int, dims: int = 0) -> Tensor:
    return torch.full((1,) * dims, label, dtype=torch.uint8, device="cpu")


def label_samples(numbers: Tensor, dim: int, dims: int) -> Tensor:
    """Return the labels of a tensor that has the samples with these numbers along ``dim``."""
    return (numbers.cpu() % DISTINCT + 1).byte().view([-1 if one == dim else 1 for one in range(dims)])


def is_mixed(labels: Tensor) -> bool:
    return bool((labels == MIXED).any())


def merge(*labels: Tensor) -> Tensor:
    """Return the labels of an elementwise function of tensors with these labels."""
    return reduce(lambda a, b: from_range(torch.minimum(a - 1, b - 1), torch.maximum(a, b)), labels)


def merge_along(labels: Tensor, dims: Iterable[int]) -> Tensor:
    """Return the labels of a reduction that keeps its dimensions."""
    dims = [dim for dim in dims if labels.dim() and labels.shape[dim] > 1]
    return from_range((labels - 1).amin(dims, True), labels.amax(dims, True)) if dims else labels


def merge_all(labels: Tensor) -> Tensor:
    return merge_along(labels, range(labels.dim())).reshape(())


def from_range(below_lowest: Tensor, highest: Tensor) -> Tensor:
    """Merge labels by the minimum of ``labels - 1``, in which ``NONE`` wraps around, and their maximum."""
    return highest.masked_fill(below_lowest + 1 != highest, MIXED)


def compress(labels: Tensor) -> Tensor:
    """Shrink each dimension along which the labels do not change."""
    for dim in reversed(range(labels.dim())):
        if labels.shape[dim] > 1 and torch.equal((first := labels.narrow(dim, 0, 1)).expand_as(labels), labels):
            labels = first
    return labels


class StorageLabels:
    """The labels of one storage, with one for each block of equally many bytes."""

    def __init__(self, size: int, label: int = NONE) -> None:
        self._block = size
        self._labels = uniform(label, 1)

    def read(self, x: Tensor) -> Tensor:
        if len(self._labels) == 1:
            return self._labels.view((1,) * x.dim()).clone()
        outer = _sort_dims(x)
        while outer and self._fits_in_block(x, outer[1:]):
            del outer[0]
        block = self._find_block(x, outer)
        return compress(_view(self._split(block), block, x, outer)).clone()

    def write(self, x: Tensor, labels: Tensor) -> None:
        labels = compress(labels[(None,) * (x.dim() - labels.dim())])
        outer = _sort_dims(x)
        run = 1  # So many adjacent elements have one label.
        while outer and labels.shape[outer[0]] == 1 and x.stride(outer[0]) == run:
            run *= x.shape[outer.pop(0)]
        block = math.gcd(self._find_block(x, outer), run * x.itemsize, int(x.storage_offset()) * x.itemsize)
        self._labels = self._split(block)
        self._block = block
        starts = _view(self._labels, block, x, outer)
        starts.as_strided((*starts.shape, run * x.itemsize // block), (*starts.stride(), 1)).copy_(labels[..., None])

    def _find_block(self, x: Tensor, outer: list[int]) -> int:
        return math.gcd(self._block, *(x.stride(dim) * x.itemsize for dim in outer))

    def _fits_in_block(self, x: Tensor, outer: list[int]) -> bool:
        """Return whether only the ``outer`` dimensions lead from one block to another."""
        block = self._find_block(x, outer)
        span = 1 + sum((x.shape[dim] - 1) * x.stride(dim) for dim in range(x.dim()) if dim not in outer)
        return int(x.storage_offset()) * x.itemsize % block + span * x.itemsize <= block

    def _split(self, block: int) -> Tensor:
        return self._labels if block == self._block else self._labels.repeat_interleave(self._block // block)


def _sort_dims(x: Tensor) -> list[int]:
    return sorted((dim for dim in range(x.dim()) if x.shape[dim] > 1 and x.stride(dim)), key=x.stride)


def _view(labels: Tensor, block: int, x: Tensor, outer: list[int]) -> Tensor:
    shape = [size if dim in outer else 1 for dim, size in enumerate(x.shape)]
    strides = [stride * x.itemsize // block for stride in x.stride()]
    return labels.as_strided(shape, strides, x.storage_offset() * x.itemsize // block)
