"""The record of what a plain loop has read, from which a restarted script gets its past. See ``hooks/past``.

Each machine keeps that of its own script, so an undisturbed run sends none of it. The others fill its gaps.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from stretto.hooks.messages.leader import MAX_RECORD_BYTES, RecordPiece
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group
from stretto.joined.protocol.status import Status


class Record:
    """This machine's pieces, in their order. Once it is full, it takes no more."""

    def __init__(self, pieces: Iterable[RecordPiece] = ()) -> None:
        self._pieces: list[RecordPiece] = []
        self._nbytes = 0
        self.extend(pieces)

    @property
    def end(self) -> int:
        """The position of its last interval; -1 if it has none."""
        return self._pieces[-1].last if self._pieces else -1

    @property
    def is_full(self) -> bool:
        return self._nbytes >= MAX_RECORD_BYTES

    def extend(self, pieces: Iterable[RecordPiece]) -> None:
        for piece in pieces:
            if piece.last > self.end and not self.is_full:
                self._pieces.append(piece)
                self._nbytes += piece.nbytes

    def after(self, position: int) -> list[RecordPiece]:
        return self._pieces[bisect_right(self._pieces, position, key=lambda piece: piece.last) :]

    def share(self, group: Group, statuses: Sequence[Status], leader: int | None) -> None:
        """Bring all records as far as the longest one, or as the leader's. All machines call it before each round."""
        ends = {status.label: status.record_end for status in statuses if status.record_end is not None}
        if len(set(ends.values())) < 2:
            return
        sender = max(statuses, key=lambda status: (ends.get(status.label, -1), status.machine == leader)).label
        own = self.after(min(ends.values())) if sender == group.label else []
        self.extend(gather(group, own, list[RecordPiece]).get(sender, []))
