"""Notes which bytes of a log a run of several machines has appended, and when. Other jobs may append to it too."""

from __future__ import annotations

import fcntl
import os
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Final, NamedTuple

from .undo_log import walk_files

_FORMAT: Final = struct.Struct("<qqqqqd")


class Piece(NamedTuple):
    """The bytes of one write. ``position`` is that of the last sync point before it, and ``step`` the last step."""

    position: int
    step: int
    start: int
    end: int
    lines: int
    written_at: float


class AppendedPieces:
    """A file for each log, below a folder that all scripts of the run share if they share its disk."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)

    def _file_of(self, log: Path) -> Path:
        return self._folder / log.relative_to("/")

    def list_logs(self) -> list[Path]:
        return ["/" / file.relative_to(self._folder) for file in walk_files(self._folder)]

    def add(self, log: Path, piece: Piece) -> None:
        """Without the note, those bytes pass for another job's, and are never cut."""
        with suppress(OSError):
            if not (file := self._file_of(log)).exists():
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                file.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            try:
                os.write(descriptor, _FORMAT.pack(*piece))
            finally:
                os.close(descriptor)

    def read(self, log: Path) -> list[Piece]:
        """Return those that the log still has. A piece replaces all that have reached beyond its start."""
        pieces: list[Piece] = []
        with suppress(OSError):
            size = log.stat().st_size
            raw = self._file_of(log).read_bytes()
            for piece in map(Piece._make, _FORMAT.iter_unpack(raw[: len(raw) - len(raw) % _FORMAT.size])):
                while pieces and pieces[-1].end > piece.start:
                    pieces.pop()
                pieces.append(piece)
            return [piece for piece in pieces if piece.start < piece.end <= size]
        return []

    def remove_last(self, log: Path, is_unwanted: Callable[[Piece], bool]) -> int:
        """Cut off the last pieces. If other bytes lie among or after them, only return how many lines they have."""
        with suppress(OSError), self._file_of(log).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            unwanted = list(takewhile(is_unwanted, reversed(self.read(log))))[::-1]
            if not unwanted:
                return 0
            if unwanted[-1].end < log.stat().st_size or any(a.end < b.start for a, b in pairwise(unwanted)):
                return sum(piece.lines for piece in unwanted)
            self.cut(log, unwanted[0].start)
        return 0

    def cut(self, log: Path, size: int) -> None:
        """``os.truncate()`` would make the guard of earlier files replace a log that the script has open."""
        descriptor = os.open(log, os.O_WRONLY)
        try:
            os.ftruncate(descriptor, size)
        finally:
            os.close(descriptor)
        self.add(log, Piece(0, 0, size, size, 0, time.time()))
