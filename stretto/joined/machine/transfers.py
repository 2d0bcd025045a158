"""What a machine process does for the all-reduces of its ranks: it gives them memory, and a way to the communicator."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import torch

from stretto.joined.machine.adapter import AgentCollectives
from stretto.joined.machine.memory import SharedMemory


class Transfers:
    """Implements :class:`stretto.joined.protocol.ports.Transfers`."""

    def __init__(self, collectives: AgentCollectives, memory: SharedMemory, *, is_local: bool) -> None:
        self._collectives = collectives
        self._memory = memory
        self.is_in_memory = is_local
        self._place = range(0)
        self._mapped = torch.empty(0, dtype=torch.uint8)

    @property
    def round(self) -> int:
        return self._collectives.last_round

    def reserve(self, sizes: Sequence[int]) -> tuple[tuple[int, int], ...]:
        """Only the pages that are written take memory."""
        padded = [nbytes + -nbytes % mmap.PAGESIZE for nbytes in sizes]
        if sum(padded) > len(self._place):
            start = self._memory.grow_for_gradients(sum(padded), self._place.start)
            self._place = range(start, start + sum(padded))
            self._mapped = self._collectives.map_memory(self._memory.file, self._memory.size)
        return tuple(pairwise(accumulate(padded, initial=self._place.start)))

    def open_port(self, rank: int, place: tuple[int, int]) -> Any:
        return self._collectives.open_port(rank, self._mapped[slice(*place)], is_local=self.is_in_memory)

    def revoke(self, plan: int, labels: Sequence[int]) -> None:
        self._collectives.revoke_plan(plan, labels)

    def probe(self, nbytes: int) -> None:
        self._collectives.probe(nbytes)

    def note_link(self, delay: float, rate: float) -> None:
        self._collectives.note_link(delay, rate)
