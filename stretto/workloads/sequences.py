"""Samples of different lengths, which are padded only when they form a batch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import ArrayLike, DTypeLike
from torch import Tensor


@dataclass(frozen=True, slots=True)
class Sequences:
    """Sequences one after the other, so that a long one takes no more than its own memory.

    Attributes:
        values: the elements of all sequences, ``[elements, ...]``.
        bounds: where each sequence begins, and where the last one ends; int64 ``[sequences + 1]``.
        padding: the value after the end of a shorter sequence in a batch.

    >>> Sequences.of([[1], [2, 3], [4, 5, 6]], np.int64).padded(torch.tensor([1, 0]))
    tensor([[2, 3],
            [1, 0]])
    """

    values: Tensor
    bounds: Tensor
    padding: int = 0

    @staticmethod
    def of(sequences: Iterable[ArrayLike], dtype: DTypeLike, padding: int = 0) -> Sequences:
        arrays = [np.asarray(sequence, dtype) for sequence in sequences]
        bounds = np.cumsum([0, *map(len, arrays)])
        return Sequences(torch.from_numpy(np.concatenate(arrays)), torch.from_numpy(bounds), padding)

    def __len__(self) -> int:
        return len(self.bounds) - 1

    def longest(self, count: int) -> int:
        """Returns the greatest length among the first ``count`` sequences."""
        return int(self.bounds[: count + 1].diff().max())

    def padded(self, indices: Tensor, length: int = 1) -> Tensor:
        """Returns some sequences as ``[batch, length, ...]``, with the length of the longest, at least ``length``."""
        begins, ends = self.bounds[indices], self.bounds[indices + 1]
        places = begins.unsqueeze(1) + torch.arange(max(1, length, int((ends - begins).max())))
        inside = places < ends.unsqueeze(1)
        batch = self.values.new_full((*places.shape, *self.values.shape[1:]), self.padding)
        batch[inside] = self.values[places[inside]]
        return batch

    def batches(self, size: int, indices: Tensor | None = None) -> Iterator[Tensor]:
        """Yields padded batches of all sequences, or of those at ``indices``."""
        return map(self.padded, (torch.arange(len(self)) if indices is None else indices).split(size))
