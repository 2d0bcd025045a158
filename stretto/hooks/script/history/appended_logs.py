"""Keeps a script that trains alone from appending the lines of repeated steps to its logs again.

A save has the size of each log. What follows there is from the steps that a restart repeats, or from another job with
the same log. So it is never cut off. Instead, the script's text is dropped for as long as it equals what is there.
"""

from __future__ import annotations

import io
import json
import mmap
import os
import time
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from ...shared.logging import logger

_MAX_LOGS: Final = 64


class AppendedLog:
    """A text file, of which ``found`` is the status when this process first opens it.

    Attributes:
        has_saved_lines: whether it is known to have all that the script wrote before the save.
    """

    def __init__(self, path: str, found: os.stat_result) -> None:
        self._path = path
        self._found = found
        self._next = found.st_size  # Where the text begins that the script has yet to repeat.
        self._line = ""  # The dropped beginning of the present line.
        self._added = 0
        self.files = WeakSet[io.TextIOWrapper]()
        self.has_saved_lines = False

    def measure(self) -> int:
        """Return the size up to the script's place."""
        for file in list(self.files):
            with suppress(ValueError, RuntimeError):  # (it is closed, or a signal has interrupted a write)
                file.flush()
        return self._next if self._next < self._found.st_size else os.path.getsize(self._path)

    def go_back(self, size: int | None, saved_at: float) -> None:
        """Take its size in the save; None if the script had not opened it by then."""
        if size is None:
            if self._found.st_size and self._found.st_mtime > saved_at:
                self._warn()
        elif size <= self._found.st_size:
            with suppress(OSError):
                self._remove_first_lines(size)
            self._next = size
            self.has_saved_lines = True

    def _remove_first_lines(self, size: int) -> None:
        """Take back what this process has repeated before it learned of the save."""
        end = self._found.st_size
        if not self._added or self.measure() != end + self._added:
            return
        with open(self._path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            is_repeated = content.find(content[end:], 0, size) >= 0
        if is_repeated:
            with open(self._path, "ab") as log:
                log.truncate(end)

    def find_new(self, text: str, encoding: str) -> str:
        """Return what to write in place of this text."""
        data = text.encode(encoding, "replace")
        self._added += len(data)
        if self._next == self._found.st_size or not data:
            return text
        there = self._read(min(len(data), self._found.st_size - self._next))
        if there and data.startswith(there):
            self._next += len(there)
            self._line = (self._line + text).rpartition("\n")[2]
            return data[len(there) :].decode(encoding, "replace")
        self._next = self._found.st_size
        self._warn()
        return self._line + text

    def _read(self, count: int) -> bytes:
        with suppress(OSError), open(self._path, "rb") as file:
            return os.pread(file.fileno(), count, self._next)
        return b""

    def _warn(self) -> None:
        logger.warning(f"{os.path.relpath(self._path)!r} may have two entries for each step that the restart repeats")


class AppendedLogs:
    """The logs of this process. Their names are relative, since the next machine may have another working folder."""

    def __init__(self) -> None:
        self._folder = os.getcwd()
        self._logs: dict[str, AppendedLog] = {}
        self._sizes: dict[str, int] = {}
        self._saved_at = 0.0

    def follow(self, path: str, found: os.stat_result) -> AppendedLog:
        """The script has opened this file to append to it."""
        name = os.path.relpath(path, self._folder)
        if name in self._logs and found.st_size:
            return self._logs[name]
        log = AppendedLog(path, found)
        if name in self._logs or len(self._logs) < _MAX_LOGS:
            self._logs[name] = log
            if self._saved_at:
                log.go_back(self._sizes.get(name), self._saved_at)
        return log

    def describe(self) -> str:
        sizes = dict(self._sizes)
        for name, log in list(self._logs.items()):
            with suppress(OSError):
                sizes[name] = log.measure()
        return json.dumps({"time": time.time(), "sizes": sizes})

    def receive(self, saved: str) -> None:
        if saved and not self._saved_at:
            found = json.loads(saved)
            self._saved_at = found["time"]
            self._sizes = found["sizes"]
            for name, log in list(self._logs.items()):
                log.go_back(self._sizes.get(name), self._saved_at)
