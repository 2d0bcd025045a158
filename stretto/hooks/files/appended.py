"""Notes which bytes of a log a run of several machines has appended, and when. Other jobs may append to it too."""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple
from zlib import crc32

from .undo_log import walk_files

_FORMAT: Final = struct.Struct("<qqqqqdIII")


class Piece(NamedTuple):
    """The bytes of one write. One without any marks a cut.

    Attributes:
        position, step: those of the last sync point and the last step before it.
    """

    start: int
    end: int
    lines: int = 0
    position: int = 0
    step: int = 0
    written_at: float = 0.0
    checksum: int = 0
    machine: int = 0
    rank: int = 0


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
        """Return those whose bytes the log still has, in their order."""
        with suppress(OSError), open_unnoticed(log) as file:
            found: list[Piece] = []
            for piece in sorted(self._read_uncut(log), key=lambda one: (one.start, -one.written_at)):
                file.seek(piece.start)
                is_there = crc32(file.read(piece.end - piece.start)) == piece.checksum
                if is_there and not (found and piece.start < found[-1].end):
                    found.append(piece)
            return found
        return []

    def _read_uncut(self, log: Path) -> list[Piece]:
        raw = self._file_of(log).read_bytes()
        pieces: list[Piece] = []
        for piece in map(Piece._make, _FORMAT.iter_unpack(raw[: len(raw) - len(raw) % _FORMAT.size])):
            if piece.start < piece.end:
                pieces.append(piece)
            else:
                pieces = [one for one in pieces if one.end <= piece.start]
        return pieces

    def remove_last(self, log: Path, is_unwanted: Callable[[Piece], bool]) -> list[Piece]:
        """Cut off the unwanted pieces. If other bytes lie among or after them, return them instead."""
        with suppress(OSError), self._file_of(log).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if unwanted := list(filter(is_unwanted, self.read(log))):
                if unwanted[-1].end < log.stat().st_size or any(a.end < b.start for a, b in pairwise(unwanted)):
                    return unwanted
                self.cut(log, unwanted[0].start)
        return []

    def cut(self, log: Path, size: int) -> None:
        """``os.truncate()`` would make the guard of earlier files replace a log that the script has open."""
        descriptor = os.open(log, os.O_WRONLY)
        try:
            os.ftruncate(descriptor, size)
        finally:
            os.close(descriptor)
        self.add(log, Piece(size, size))


def open_unnoticed(log: Path) -> BinaryIO:
    """The other hooks must not count the log among the files that the script reads. They ignore this flag."""
    log.stat()
    return open(os.open(log, os.O_RDONLY | os.O_CREAT), "rb")
