"""The memory that a machine process shares with the ranks of its script."""

from __future__ import annotations

import math
import mmap
import os
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from stretto.core.linux import memory_file
from stretto.core.storages import own_storage
from stretto.hooks.messages import HAS_STEPPED, HEADER_BYTES, STEPS
from stretto.joined.protocol.layout import Slot

_ALIGNMENT: Final = 64


class SharedMemory:
    """Holds each slot once, as float32 or float64.

    Attributes:
        file: the descriptor of the memory.
        offsets: where each slot is, in bytes.
    """

    def __init__(self) -> None:
        self.file = memory_file("stretto join")
        self.offsets: dict[Slot, int] = {}
        self._size = HEADER_BYTES
        os.ftruncate(self.file, self._size)
        self._header = memoryview(mmap.mmap(self.file, HEADER_BYTES)).cast("q")

    @property
    def steps(self) -> int:
        """The steps of the script since its last round."""
        return self._header[STEPS]

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer has changed weights since then, if only the second one of the same step."""
        return bool(self._header[HAS_STEPPED])

    def reset_steps(self, *, has_stepped: bool = False) -> None:
        self._header[STEPS], self._header[HAS_STEPPED] = 0, int(has_stepped)

    def add(self, slots: Sequence[Slot]) -> list[Tensor]:
        """Make room for these slots, and return their tensors, which are zeros."""
        start = end = _round_up(self._size, mmap.ALLOCATIONGRANULARITY)
        for slot in slots:
            self.offsets[slot] = end
            end += _round_up(_count_bytes(slot), _ALIGNMENT)
        os.ftruncate(self.file, end)
        self._size = end
        memory = torch.frombuffer(mmap.mmap(self.file, end - start, offset=start), dtype=torch.uint8)
        pieces = [memory[self.offsets[slot] - start :][: _count_bytes(slot)] for slot in slots]
        return [own_storage(x).view(_dtype(slot)).view(slot.shape) for slot, x in zip(slots, pieces, strict=True)]


def _dtype(slot: Slot) -> torch.dtype:
    return torch.float64 if slot.dtype == str(torch.float64) else torch.float32


def _count_bytes(slot: Slot) -> int:
    return math.prod(slot.shape) * _dtype(slot).itemsize


def _round_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit
