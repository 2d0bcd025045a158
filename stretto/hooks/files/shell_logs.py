"""Gives the logs to which a shell script appends, as with ``echo "$fold: $score" >> results.txt``, each line once.

No hook runs in a shell, so a restarted one appends its lines again. But it appends them in its *turns*: before, between
and after its Python processes. At the end of a turn, a new line is removed if the shell has appended the same one at
an earlier start, as the same of its lines, and if the log still has that. Dates and times do not count.

Nothing is hidden, and no other line is touched, so other jobs may append to such a log too.
"""

from __future__ import annotations

import atexit
import fcntl
import json
import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from glob import iglob
from itertools import takewhile, zip_longest
from pathlib import Path
from typing import BinaryIO, Final
from zlib import crc32

_TIME: Final = re.compile(
    rb"\d\d?:\d\d(:\d\d)?([.,]\d+)?( [AP]M)?"
    rb"|(?<![\d.])(20\d\d([-/]?\d\d){2}([T_-]?\d\d(:\d\d|-?\d\d){1,2})?|\d{10})(?!\d)"
    rb"|\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun),? +(\w{3} +\d\d?|\d\d? +\w{3})"
)


@dataclass
class _Notes:
    """What the processes of a command tell each other, and its next start.

    Attributes:
        sizes: those of the logs at the beginning of the turn; None between two turns.
        pieces: for each log, where the shell's lines begin and end, and their checksum.
        counts: for each log, how many lines the shell has appended since this start.
    """

    patterns: Sequence[str] = ()
    sizes: dict[str, int] | None = None
    pieces: dict[str, list[list[int]]] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)

    def measure(self) -> dict[str, int]:
        logs = (path for pattern in self.patterns for path in iglob(pattern) if os.path.isfile(path))
        return {os.path.realpath(log): os.path.getsize(log) for log in logs}


class ShellLogs:
    """One process's access to the notes, which are in the folder of the journal."""

    def __init__(self, folder: str) -> None:
        self._file = Path(folder, "shell-logs")
        self._interrupter = 0

    def begin_command(self, patterns: Sequence[str]) -> None:
        """Call it before each start, with the patterns of the logs."""
        if not patterns:
            return
        self.end_turn()  # (that of a job which was killed)
        self._file.touch(0o600)
        with self._editing() as notes:
            notes.patterns = patterns
            notes.counts = {}
            notes.sizes = notes.measure()

    def end_turn(self) -> None:
        """Call it when a Python process starts, and when the command has ended."""
        with suppress(OSError), self._editing() as notes:
            if (before := notes.sizes) is None:
                return
            notes.sizes = None
            self._interrupter = os.getpid()
            for log, size in notes.measure().items():
                if size > before.get(log, 0):
                    with suppress(OSError), open(log, "r+b") as file:
                        _remove_repeated(file, before.get(log, 0), notes)

    def begin_turn(self) -> None:
        """Call it when a Python process ends. One that another has started leaves that to the other."""
        if self._interrupter != os.getpid():
            return
        for output in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # (the script may have closed or replaced it)
                output.flush()
        with suppress(OSError), self._editing() as notes:
            notes.sizes = notes.measure()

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
    logs.end_turn()
    atexit.register(logs.begin_turn)
    return logs


def _remove_repeated(log: BinaryIO, start: int, notes: _Notes) -> None:
    """Remove those lines after ``start`` that repeat earlier ones, and note the rest."""

    def read(first: int, end: int) -> bytes:
        return os.pread(log.fileno(), end - first, first)

    def is_there(piece: Sequence[int]) -> bool:
        return piece[1] <= start and crc32(read(piece[0], piece[1])) == piece[2]

    pieces = notes.pieces[log.name] = list(takewhile(is_there, notes.pieces.get(log.name, ())))
    earlier = [line for first, end, _ in pieces for line in read(first, end).splitlines(keepends=True)]
    count = min(notes.counts.get(log.name, 0), len(earlier))
    log.seek(start)
    lines = (added := log.read()).splitlines(keepends=True)
    notes.counts[log.name] = count + len(lines)
    pairs = zip_longest(lines, earlier[count : count + len(lines)], fillvalue=b"")
    kept = b"".join(line for line, former in pairs if not former or _TIME.sub(b"", line) != _TIME.sub(b"", former))
    if kept != added:
        _replace_end(log, start, kept)
    if new := b"".join(lines[len(earlier) - count :]):
        end = start + len(kept)
        pieces.append([end - len(new), end, crc32(new)])


def _replace_end(log: BinaryIO, start: int, content: bytes) -> None:
    """Replace what has been read from ``start`` on. Another job may have appended a line since, or be about to."""
    fcntl.fcntl(log, fcntl.F_SETFL, os.O_APPEND)
    later = log.read()
    log.truncate(start)
    log.write(content + later)
