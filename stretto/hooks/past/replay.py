"""Hands out the recorded values in their order, and notices a script that reads others."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from ..messages.leader import RecordPiece
from ..script.history.verdict import OTHER_READS, TOO_LARGE, Verdict
from .record import (
    BACKWARD_VARIABLES,
    BATCH_SHAPES,
    BATCH_SIZES,
    HAS_EVALUATED,
    IS_INCOMPLETE,
    LOSSES,
    OUTPUT_SHAPES,
    SAVES,
    VARIABLES,
    Interval,
    unpack,
)

WITH_GRADIENT: Final = " with gradient"
"""Ends the kind of a training loss. A script may print that by its clock, and gets its value from ``backward()``."""
_OPTIONAL: Final = (BATCH_SIZES, LOSSES, SAVES, BATCH_SHAPES, OUTPUT_SHAPES, VARIABLES, BACKWARD_VARIABLES)


class Replay:
    """The pieces that the script has yet to go through.

    Attributes:
        has_diverged: whether the script has left the record in the present interval.
        batch_sizes: those that its slices have had so far.
    """

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._pieces = deque[tuple[int, str]]()
        self._unpacked: dict[int, Interval] = {}
        self._unpacked_until = -1
        self._values: dict[str, deque[Any]] = {}
        self._taken: set[str] = set()
        self.has_diverged = False
        self.batch_sizes: set[int] = set()

    def add(self, piece: RecordPiece, rank: int) -> None:
        self._pieces.append((piece.last, piece.ranks[rank] if rank < len(piece.ranks) else ""))

    def add_unfinished(self, position: int, interval: Interval) -> None:
        """Take the reads that have preceded a save between two updates."""
        self._unpacked.setdefault(position, interval)

    def find(self, position: int) -> Interval | None:
        """Return the present interval, or a later one."""
        while self._pieces and self._unpacked_until < position:
            self._unpacked_until, text = self._pieces.popleft()
            self._unpacked |= unpack(text)
        return self._unpacked.get(position)

    def begin_interval(self, position: int) -> bool:
        """Return whether the record has it."""
        interval = self.find(position)
        self._values = {kind: deque(values) for kind, values in (interval or {}).items()}
        self._taken = set()
        self.has_diverged = False
        self.batch_sizes.update(self._values.get(BATCH_SIZES, ()))
        return interval is not None

    def take(self, kind: str) -> Any:
        """Return the next value of this kind; None if there is none, or if it was not recorded."""
        self._taken.add(kind)
        if values := self._values.get(kind):
            return values.popleft()
        if _must_match(kind):
            self.has_diverged = True
            self._verdict.fail(TOO_LARGE if IS_INCOMPLETE in self._values else OTHER_READS)
        return None

    def has_kind(self, kind: str) -> bool:
        """Return whether the present interval was recorded with any value of this kind."""
        return kind in self._values

    def peek(self, kind: str) -> Any:
        return next(iter(self._values.get(kind, ())), None)

    def skip(self, kind: str) -> None:
        """The script reads a number that it knows, as for a line that it prints by its clock."""
        if values := self._values.get(kind):
            values.popleft()

    def end_interval(self, position: int) -> None:
        """Reads may be left if they have followed no evaluation, and have displaced none that the script has made."""
        left = {kind for kind, values in self._values.items() if values and _must_match(kind)}
        if left & self._taken or (left and HAS_EVALUATED in self._values):
            self._verdict.fail(OTHER_READS)
        self._values = {}
        self._unpacked.pop(position, None)


def _must_match(kind: str) -> bool:
    return kind not in _OPTIONAL and not kind.endswith(WITH_GRADIENT)
