"""Follows the logs that a command appends to, since the other jobs of a sweep may append to them too.

Such a log is never hidden or cut. Instead, a restarted command leaves out as many lines as the log has got from it
since the save.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Final
from zlib import crc32

_LOG_NAME: Final = re.compile(r"(log|hist|metric|loss|result)[^./]*(\.(txt|json))?$|\.([ct]sv|jsonl)$", re.IGNORECASE)


def is_named_like_log(name: object) -> bool:
    return isinstance(name, (str, os.PathLike)) and bool(_LOG_NAME.search(os.fsdecode(name)))


def has_events(path: Path) -> bool:
    """TensorBoard merges all files of a folder that have this in their names."""
    return "tfevents." in path.name


def name_as_stale(events: Path) -> Path:
    """Return a path at which TensorBoard ignores this file."""
    return events.with_name(f".stale-{events.name.replace('tfevents.', '')}")


@dataclass
class LogEnd:
    """Where the command has left a log.

    Attributes:
        size: of the log; -1 if it is not known.
        lines: how many the command has appended up to its present step.
        most_lines: how many of its lines the log has.
        unconfirmed: the last bytes before ``size``. They are noted before they are written, so a kill may lose them.
    """

    size: int = -1
    lines: int = 0
    most_lines: int = 0
    unconfirmed: bytes = b""

    def has_foreign_lines(self, size: int) -> bool:
        return 0 <= self.size < size

    def add(self, data: bytes) -> bytes:
        """Count these bytes, and return those that the log lacks."""
        *repeated, new = data.split(b"\n", max(0, self.most_lines - self.lines))
        is_behind = self.lines + len(repeated) < self.most_lines
        self.lines += data.count(b"\n")
        self.most_lines = max(self.most_lines, self.lines)
        return b"" if is_behind else new

    def expect(self, data: bytes, size: int, *, is_piped: bool) -> None:
        """Note that these bytes are about to reach a log of this size. ``tee`` may not have written earlier ones."""
        lacking = self.size - size
        in_pipe = self.unconfirmed[-lacking:] if is_piped and 0 < lacking <= len(self.unconfirmed) else b""
        self.unconfirmed = in_pipe + data
        self.size = size + len(self.unconfirmed)

    def confirm(self, log: Path) -> None:
        """Stop counting the bytes that have never reached the log. The command must have ended."""
        start = self.size - len(self.unconfirmed)
        if not self.unconfirmed or log.stat().st_size < start:  # (somebody has cut the log)
            return
        with log.open("rb") as file:
            file.seek(start)
            found = file.read()
        agreements = (one == other for one, other in zip(found, self.unconfirmed, strict=False))
        lost = b"" if self.unconfirmed in found else self.unconfirmed[sum(takewhile(bool, agreements)) :]
        self.size -= len(lost)
        self.most_lines -= lost.count(b"\n")
        self.unconfirmed = b""


class LogEnds:
    """A small file for each log in the folder of the journal. All processes of the command share them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def _file_of(self, log: Path) -> Path:
        return self._folder / f"end-{crc32(os.fsencode(log))}"

    def read(self, log: Path) -> LogEnd:
        with suppress(OSError, ValueError):
            head, _, rest = self._file_of(log).read_bytes().partition(b"\n")
            size, lines, most_lines, *length = map(int, head.split())  # (older saves have no length)
            return LogEnd(size, lines, most_lines, rest[: sum(length)])
        return LogEnd()

    def write(self, log: Path, end: LogEnd) -> None:
        with open(os.open(self._file_of(log), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            head = b"%20d %20d %20d %20d\n" % (end.size, end.lines, end.most_lines, len(end.unconfirmed))
            file.write(head + end.unconfirmed)

    def note_size(self, log: Path, size: int) -> None:
        """From now on, only what exceeds this size is foreign. With -1, the next size that the command finds counts."""
        end = self.read(log)
        self.write(log, LogEnd(size, end.lines, end.most_lines))
