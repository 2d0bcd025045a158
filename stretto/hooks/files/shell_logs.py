"""Gives the logs to which a shell script appends, as with ``echo "$fold: $score" >> results.txt``, each line once.

No hook runs in a shell, so a restarted one appends its lines again. But it appends them in its *turns*: before, between
and after its Python processes. The arguments of the process before it name a turn. At its end, a new line is removed if
that turn of an earlier start has appended the same one, and if the log still has that. Dates, times and durations do
not count.

Nothing is hidden, so other jobs may append to such a log too. In doubt, a line stays.
"""

from __future__ import annotations

import atexit
import fcntl
import json
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from glob import iglob
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO, Final
from zlib import crc32

_MAX_BYTES: Final = 1 << 20
"""A turn that appends more to a file prepares data."""
_TIME: Final = re.compile(
    rb"(?<![\d.:])([01]\d|2[0-3]):[0-5]\d:[0-5]\d([.,]\d+)?( [AP]M)?"
    rb"|(?<![\d.])(20\d\d([-/]?\d\d){2}([T_ -]?\d\d([-:]?\d\d){1,2})?|1[7-9]\d{8})(?!\d)"
    rb"|\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun),? +(\w{3} +\d\d?|\d\d? +\w{3})"
    rb"|\d+(\.\d+)? ?(s|secs?|seconds|min|minutes)\b"
)


@dataclass
class _Notes:
    """What the processes of a command tell each other, and its next start.

    Attributes:
        processes: the checksums of the arguments of those that have ended a turn since this start.
        sizes: those of the logs at the beginning of the turn; None between two turns.
        pieces: by log and by turn, where the shell's lines begin and end, and their checksum.
    """

    patterns: Sequence[str] = ()
    processes: list[int] = field(default_factory=list)
    sizes: dict[str, int] | None = None
    pieces: dict[str, dict[str, list[list[int]]]] = field(default_factory=dict)

    @property
    def turn(self) -> str:
        return f"{self.processes[-1]}-{self.processes.count(self.processes[-1])}" if self.processes else ""

    def list_grown(self, before: dict[str, int]) -> list[str]:
        """A wildcard also matches the logs of other jobs, so it stands only for those that a turn has created."""
        sizes = _measure(self.patterns)
        named = _measure([pattern for pattern in self.patterns if "*" not in pattern])
        for log in (*named, *(sizes.keys() - before.keys())):
            self.pieces.setdefault(log, {})
        return [log for log in sizes.keys() & self.pieces.keys() if 0 < sizes[log] - before.get(log, 0) <= _MAX_BYTES]


class ShellLogs:
    """One process's access to the notes, which are in the folder of the journal."""

    def __init__(self, folder: str) -> None:
        self._file = Path(folder, "shell-logs")
        self._interrupter = 0

    def begin_command(self, patterns: Sequence[str]) -> None:
        """Call it before each start. A turn that a kill has left open may have the lines of others, and is dropped."""
        if not patterns:
            return
        self._file.touch(0o600)
        with self._editing() as notes:
            notes.patterns = patterns
            notes.processes = []
            notes.sizes = _measure(patterns)

    def end_turn(self, arguments: Sequence[str] = ()) -> None:
        """Call it when a Python process starts with these arguments, and when the command has ended."""
        with suppress(OSError), self._editing() as notes:
            if (before := notes.sizes) is None:
                return
            notes.sizes = None
            self._interrupter = os.getpid()
            for log in notes.list_grown(before):
                with suppress(OSError), open(log, "r+b") as file:
                    pieces = notes.pieces[log].get(notes.turn, [])
                    notes.pieces[log][notes.turn] = _remove_repeated(file, before.get(log, 0), pieces)
            notes.processes.append(crc32(ascii(arguments).encode()))

    def begin_turn(self) -> None:
        """Call it when a Python process ends. One that another has started leaves that to the other."""
        if self._interrupter != os.getpid():
            return
        for output in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # (the script may have closed or replaced it)
                output.flush()
        with suppress(OSError), self._editing() as notes:
            notes.sizes = _measure(notes.patterns)

    @contextmanager
    def _editing(self) -> Iterator[_Notes]:
        with self._file.open("r+", encoding="ascii") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            notes = _Notes()
            with suppress(ValueError):  # (it is new, or a power cut has torn it)
                notes = _Notes(**json.load(file))
            yield notes
            file.seek(0)
            json.dump(vars(notes), file)
            file.truncate()


@cache
def interrupt_shell(folder: str) -> ShellLogs:
    """Call it at the start of a Python process. The shell's next turn begins at its exit."""
    logs = ShellLogs(folder)
    logs.end_turn(sys.orig_argv[1:])
    atexit.register(logs.begin_turn)
    return logs


def _measure(patterns: Sequence[str]) -> dict[str, int]:
    logs = (path for pattern in patterns for path in iglob(pattern) if os.path.isfile(path))
    return {os.path.realpath(log): os.path.getsize(log) for log in logs}


def _remove_repeated(log: BinaryIO, start: int, pieces: list[list[int]]) -> list[list[int]]:
    """Remove those lines after ``start`` that repeat the ``pieces`` of their turn. Return its pieces from now on."""

    def read(first: int, end: int) -> bytes:
        return os.pread(log.fileno(), end - first, first)

    def is_there(piece: Sequence[int]) -> bool:
        return piece[1] <= start and crc32(read(piece[0], piece[1])) == piece[2]

    pieces = list(takewhile(is_there, pieces))
    lines = (line for first, end, _ in pieces for line in read(first, end).splitlines(keepends=True))
    earlier = Counter(_TIME.sub(b"", line) for line in lines)
    log.seek(start)
    added = log.read()
    new = bytearray()
    for line in added.splitlines(keepends=True):
        earlier[key := _TIME.sub(b"", line)] -= 1
        if earlier[key] < 0:
            new += line
    if new != added:
        _replace_end(log, start, bytes(new))
    if new:
        pieces.append([start, start + len(new), crc32(new)])
    return pieces


def _replace_end(log: BinaryIO, start: int, content: bytes) -> None:
    """Replace what has been read from ``start`` on. Another job may have appended a line since, or be about to."""
    fcntl.fcntl(log, fcntl.F_SETFL, os.O_APPEND)
    later = log.read()
    log.truncate(start)
    log.write(content + later)
