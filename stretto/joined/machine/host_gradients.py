"""Sums the exact gradients of the copies of ``--local`` without sending them.

Each rank writes its gradients into its machine's shared memory. Once all have, each rank adds up the memories of all
machines, in the same order, straight into its ``.grad``.

Most steps are granted, and need nothing of this module (:mod:`stretto.hooks.script.link.grants`). Ranks then write
unasked, so these gradients have another place in the memory than those that travel.

No barrier follows a sum. A rank makes its next offer only after it has read, and nobody is ordered to write before all
have offered. The memory of a machine that dies meanwhile lives on, since the others hold it open. A machine that the
others give up meanwhile may read a later step; its weights are replaced when it returns, as after any missed step.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from stretto.core.logging import logger
from stretto.hooks.messages.gradients import WriteGradients
from stretto.hooks.shared.tiles import EXACT, Precision, TileLayout
from stretto.joined.machine.gradients import GradientBuffer
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group, Script, Sum

_FAILURES_UNTIL_WARNING: Final = 3
"""In a row. The memory of a machine that has just died cannot be opened either."""


class _File(NamedTuple):
    """The memory of a machine. Once that has died, its path may lead to another file."""

    path: str
    inode: int

    def open(self) -> int:
        if os.stat(self.path).st_ino != self.inode:
            raise FileNotFoundError(self.path)
        return os.open(self.path, os.O_RDWR)


class _Written(NamedTuple):
    """What a machine tells the others once its ranks have written.

    Attributes:
        file: its memory.
        offsets: where the gradients of each rank are; empty if it contributes none.
        has_failed: whether its script has ended meanwhile.
        opened: the memories that it holds open.
    """

    file: _File
    offsets: list[int]
    has_failed: bool
    opened: list[_File]


class HostGradients:
    """The :class:`~stretto.joined.protocol.ports.GradientBuffer` of machines on one host.

    ``network`` sums what this cannot: rounded gradients, and the probes of the link.
    """

    is_in_memory = True

    def __init__(self, group: Group, memory: SharedMemory, network: GradientBuffer) -> None:
        self._group = group
        self._memory = memory
        self._network = network
        self._file = _File(f"/proc/{os.getpid()}/fd/{memory.file}", os.fstat(memory.file).st_ino)
        self._place = range(0)
        self._opened: dict[_File, int] = {}
        self._summands: list[_Written] = []
        self._failures = 0

    def all_reduce(
        self,
        script: Script | None,
        tiles: Sequence[TileLayout],
        precision: Precision,
        machines: int,
        attach: Callable[[], bytes] | None = None,
    ) -> Sum | None:
        self._summands = []
        if precision.bits == EXACT:
            offsets = [] if script is None else self._write(script, tiles, precision)
            own = _Written(self._file, offsets, script is not None and not script.gradients, list(self._opened))
            found = list(gather(self._group, own, _Written).values())
            if len(found) != machines or any(one.has_failed for one in found):
                return None
            if any(one.offsets for one in found) and self._open_all(found):
                self._summands = [one for one in found if one.offsets]
                return Sum(self._summands[0].offsets)
        return self._network.all_reduce(script, tiles, precision, machines, attach)

    def _write(self, script: Script, tiles: Sequence[TileLayout], precision: Precision) -> list[int]:
        """Let the ranks write their gradients, and return where they are."""
        sizes = [sum(precision.count_bytes(*bucket) for bucket in own) for own in tiles]
        if sum(sizes) > len(self._place):
            start = self._memory.grow_for_gradients(sum(sizes), self._place.start)
            self._place = range(start, start + sum(sizes))
        offsets = list(accumulate(sizes[:-1], initial=self._place.start))
        for bucket in reversed(range(max(map(len, tiles)))):
            ranks = [rank for rank, own in enumerate(tiles) if bucket < len(own)]
            script.write_gradients({rank: WriteGradients(offsets[rank], precision, bucket) for rank in ranks})
        return offsets

    def close(self) -> None:
        """Let go of the other machines' memories."""
        while self._opened:
            os.close(self._opened.popitem()[1])

    def _open_all(self, found: Sequence[_Written]) -> bool:
        """Return whether each machine has the memories of all."""
        files = [one.file for one in found]
        if all(one.opened == files for one in found):
            return True
        self.close()
        try:
            for file in files:
                self._opened[file] = file.open()
        except OSError as e:
            self._failures += 1
            if self._failures == _FAILURES_UNTIL_WARNING:
                logger.warning(f"the copies cannot share their memory ({e}), so they send their gradients more slowly")
        else:
            self._failures = 0
        return list(gather(self._group, list(self._opened) == files, bool).values()) == [True] * len(files)

    def hand_out(self, script: Script, offsets: Sequence[int], precision: Precision, factor: float) -> None:
        summands = [(self._opened[one.file], one.offsets) for one in self._summands]
        script.read_gradients(offsets, precision, factor, summands)

    def note_link(self, delay: float, rate: float) -> None:
        self._network.note_link(delay, rate)
