"""Granted steps, in which the copies on one host sum their gradients without orders from their machine processes.

After a sum in shared memory, each rank has mapped the memories of all copies, and its answer has a *grant*. With that,
the next step takes one message each way, and one gather::

    find_grant()        the rank writes its gradients where it has written the last ones
    awaiting_sum()      it offers them, and names the grant; the machines check the offers as always
    summands            if all have named that grant, the answer has a factor, and the rank adds up the same memories
    accept()            the answer grants the next step

In any other case the machine process orders each bucket, as if nothing had been written. The rank still has its own
gradients then, so a failure loses no sample.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

import torch
from torch import Tensor

from ...messages.gradients import Gradients, Grant
from ...messages.rounds import AWAITED_SUM, HEADER_BYTES

_ORDINAL_BITS: Final = 24


class _Memory(NamedTuple):
    header: memoryview
    values: Tensor


class Grants:
    """A rank's grant, and the memories of its latest sum. ``own_file`` is the descriptor of its machine's memory.

    Attributes:
        summands: the bytes of each copy's memory, from its gradients on.
        own: which of them this rank writes; None if its gradients were not in that sum.
    """

    def __init__(self, own_file: int) -> None:
        self._inode = os.fstat(own_file).st_ino
        self._header = memoryview(mmap.mmap(own_file, HEADER_BYTES)).cast("q")
        self._memories: dict[tuple[int, int], _Memory] = {}  # By inode and size.
        self._grant: Grant | None = None
        self._layout: object = None
        self.summands: list[Tensor] = []
        self.own: int | None = None

    def map_summands(self, places: Sequence[tuple[int, int]]) -> None:
        """Map these descriptors from their offsets on, and free all other memories."""
        known = self._memories
        self._memories = {}
        self.summands = []
        self.own = None
        for number, (file, offset) in enumerate(places):
            found = os.fstat(file)
            key = found.st_ino, found.st_size
            self._memories[key] = known.get(key) or _map(file, found.st_size)
            self.summands.append(self._memories[key].values[offset:])
            if found.st_ino == self._inode:
                self.own = number

    def accept(self, grant: Grant | None, layout: object) -> None:
        """Call it with each answer. A grant holds for one offer, of gradients with this ``layout``."""
        self._grant = None if self.own is None else grant
        self._layout = layout

    def has_grant(self, layout: object) -> bool:
        """Equal on all copies of the last sum."""
        return self._grant is not None and layout == self._layout

    def find_grant(self, layout: object) -> Grant | None:
        """Return the grant if this rank may write now. A slower copy may still be reading the last gradients."""
        if self._grant is None or layout != self._layout:
            return None
        is_being_read = any(memory.header[AWAITED_SUM] == _number(self._grant) for memory in self._memories.values())
        return None if is_being_read else self._grant

    @property
    def own_summand(self) -> Tensor:
        """Where a rank with a grant writes."""
        assert self.own is not None
        return self.summands[self.own]

    @contextmanager
    def awaiting_sum(self, offer: Gradients) -> Iterator[None]:
        """Surround an offer and the reading of its sum. Meanwhile, no copy overwrites its summand unasked."""
        self._grant = None
        self._header[AWAITED_SUM] = _number(offer)
        yield
        self._header[AWAITED_SUM] = -1


def _number(all_reduce: Gradients | Grant) -> int:
    return (all_reduce.global_step << _ORDINAL_BITS) + all_reduce.ordinal


def _map(file: int, nbytes: int) -> _Memory:
    mapped = mmap.mmap(file, nbytes)
    return _Memory(memoryview(mapped)[:HEADER_BYTES].cast("q"), torch.frombuffer(mapped, dtype=torch.uint8))
