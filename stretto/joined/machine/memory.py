"""The memory that a machine process shares with the ranks of its script."""

from __future__ import annotations

import math
import mmap
import os
import signal
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

import torch
from torch import Tensor

from stretto.core.allocator import discard_pages
from stretto.core.linux import memory_file
from stretto.core.storages import own_storage
from stretto.hooks.messages import applied_sums
from stretto.hooks.messages.gradients import AppliedSums
from stretto.hooks.messages.rounds import (
    APPLIED_SUMS,
    CHECKSUMS,
    COMPUTING_SECONDS,
    ENDS_BY_DEFAULT,
    EVALUATION,
    HAS_FALSE_PAST,
    HAS_RAISED,
    HAS_STEPPED,
    HEADER_BYTES,
    HEARTBEAT,
    IS_COPY_WANTED,
    IS_ENDING,
    IS_FETCHING,
    IS_LAST_SAVE,
    IS_SAVE_WANTED,
    IS_UNFINISHED,
    LAST_SAVES,
    STEPS,
    SUM_SECONDS,
    SYNC_STEP,
    TRAINING_PID,
)
from stretto.hooks.shared import evaluations
from stretto.joined.protocol.layout import Slot

_ALIGNMENT: Final = 64


class SharedMemory:
    """Has a place for each slot, as float32 or float64.

    Attributes:
        file: the descriptor of the memory.
        offsets: where each slot is, in bytes.
    """

    def __init__(self) -> None:
        self.file = memory_file("stretto join")
        self.offsets: dict[Slot, int] = {}
        self.size = HEADER_BYTES
        self._of_slots: list[Tensor] = []
        self._of_gradients: dict[int, Tensor] = {}
        self._scratch = 0, torch.empty(0, dtype=torch.uint8)
        os.ftruncate(self.file, self.size)
        self._header = memoryview(mmap.mmap(self.file, HEADER_BYTES)).cast("q")

    @property
    def steps(self) -> int:
        """The steps of the script since its last round."""
        return self._header[STEPS]

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer has changed weights since then, if only the second one of the same step."""
        return bool(self._header[HAS_STEPPED])

    @property
    def heartbeat(self) -> int:
        """Changes while the script shows signs of life."""
        return self._header[HEARTBEAT]

    @property
    def evaluation(self) -> tuple[int, float] | None:
        return evaluations.unpack(self._header[EVALUATION])

    @property
    def has_false_past(self) -> bool:
        return bool(self._header[HAS_FALSE_PAST])

    @property
    def applied_sums(self) -> AppliedSums | None:
        return applied_sums.read(self._header)

    @property
    def applied_at(self) -> float:
        return applied_sums.read_time(self._header)

    @property
    def sum_wait(self) -> tuple[float, float] | None:
        waited = self._header[SUM_SECONDS]
        return (float(waited), float(self._header[COMPUTING_SECONDS])) if waited else None

    def wish_for_copy(self) -> None:
        self._header[IS_COPY_WANTED] = 1

    @property
    def is_copy_wanted(self) -> bool:
        return bool(self._header[IS_COPY_WANTED])

    def note_copy(self) -> None:
        self._header[IS_COPY_WANTED] = 0

    def wish_for_last_save(self) -> None:
        self._header[IS_LAST_SAVE] = self._header[IS_SAVE_WANTED] = 1

    @property
    def is_save_wanted(self) -> bool:
        return bool(self._header[IS_SAVE_WANTED])

    def note_save(self) -> None:
        """Tell the waiting ranks that their state is copied."""
        self._header[LAST_SAVES] += self._header[IS_LAST_SAVE]
        self._header[IS_LAST_SAVE] = self._header[IS_SAVE_WANTED] = 0

    def announce_end(self) -> None:
        self._header[IS_ENDING] = 1

    @property
    def ends_by_default(self) -> bool:
        return bool(self._header[ENDS_BY_DEFAULT])

    def reset_flags(self) -> None:
        """Call it before each start of the command."""
        signals = (IS_COPY_WANTED, IS_SAVE_WANTED, IS_LAST_SAVE, SYNC_STEP, IS_ENDING, ENDS_BY_DEFAULT)
        for index in (IS_UNFINISHED, TRAINING_PID, HAS_FALSE_PAST, APPLIED_SUMS, SUM_SECONDS, *signals, *CHECKSUMS):
            self._header[index] = 0

    def set_fetching(self, is_fetching: bool) -> None:
        self._header[IS_FETCHING] = is_fetching

    def pop_unfinished(self) -> bool:
        """Return whether the script, which has ended, was in the middle of a framework's training."""
        is_unfinished = bool(self._header[IS_UNFINISHED])
        self._header[IS_UNFINISHED] = 0
        return is_unfinished

    def find_crash(self, command: int) -> int:
        """Return an exit code for the process of rank 0, if it is gone and has not ended well; otherwise 0.

        If it is the process of the ``command`` itself, its own exit code tells.
        """
        pid = self._header[TRAINING_PID]
        if pid in (0, command) or os.path.exists(f"/proc/{pid}"):
            return 0
        return 1 if self._header[HAS_RAISED] else 128 + signal.SIGKILL

    def forget_crash(self) -> None:
        self._header[TRAINING_PID] = 0

    def checksum_of(self, rank: int) -> int:
        """Of the model with which this rank has ended; 0 if it has not told."""
        return self._header[CHECKSUMS[rank]] if rank < len(CHECKSUMS) else 0

    def reset_steps(self, *, has_stepped: bool = False) -> None:
        self._header[STEPS] = 0
        self._header[HAS_STEPPED] = int(has_stepped)

    def add(self, slots: Sequence[Slot]) -> list[Tensor]:
        """Make room for these slots, and return their tensors, which are zeros."""
        starts = lay_out(map(_count_bytes, slots))
        offset, memory = self.grow(starts[-1])
        self._of_slots.append(memory)
        self.offsets |= {slot: offset + start for slot, start in zip(slots, starts, strict=False)}
        pieces = [memory[start:][: _count_bytes(slot)] for slot, start in zip(slots, starts, strict=False)]
        return [own_storage(x).view(_dtype(slot)).view(slot.shape) for slot, x in zip(slots, pieces, strict=True)]

    def release_slots(self) -> None:
        """Give their memory back to the system until they are written again. Their values are lost."""
        for memory in self._of_slots:
            discard_pages(memory)

    def forget_slots(self) -> None:
        self.release_slots()
        self._of_slots = []
        self.offsets.clear()

    def grow_for_gradients(self, nbytes: int, former: int = 0) -> int:
        """Return the offset of a new place for gradients, which replaces the one at the ``former`` offset."""
        if former in self._of_gradients:
            discard_pages(self._of_gradients.pop(former))
        offset, memory = self.grow(nbytes)
        self._of_gradients[offset] = memory
        return offset

    def release_gradients(self) -> None:
        """Between two steps, no rank needs their sum."""
        for memory in self._of_gradients.values():
            discard_pages(memory)

    def release_scratch(self) -> None:
        discard_pages(self._scratch[1])

    def scratch(self, likes: Sequence[Tensor]) -> list[tuple[int, Tensor]]:
        """Return tensors like these, each with its offset. They are valid until the next call."""
        starts = lay_out(x.nbytes for x in likes)
        if starts[-1] > len(self._scratch[1]):
            self._scratch = self.grow(4 * starts[-1])  # (only the pages that are written take memory)
        offset, memory = self._scratch
        pairs = zip(likes, starts, strict=False)
        return [(offset + start, memory[start:][: x.nbytes].view(x.dtype).view(x.shape)) for x, start in pairs]

    def grow(self, nbytes: int) -> tuple[int, Tensor]:
        """Return the offset of further zeroed bytes, and these bytes."""
        offset = _round_up(self.size, mmap.ALLOCATIONGRANULARITY)
        self.size = offset + nbytes
        os.ftruncate(self.file, self.size)
        return offset, torch.frombuffer(mmap.mmap(self.file, nbytes, offset=offset), dtype=torch.uint8)


def lay_out(sizes: Iterable[int]) -> list[int]:
    """Return where each size begins, and where the last one ends."""
    return [0, *accumulate(_round_up(size, _ALIGNMENT) for size in sizes)]


def _dtype(slot: Slot) -> torch.dtype:
    return torch.float64 if slot.dtype == str(torch.float64) else torch.float32


def _count_bytes(slot: Slot) -> int:
    return math.prod(slot.shape) * _dtype(slot).itemsize


def _round_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit
