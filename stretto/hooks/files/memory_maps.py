"""Notices that a replay repeats or skips changes to a large file which the script has mapped into memory."""

from __future__ import annotations

import fcntl
import mmap
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from .journal import Journal

_MAX_CHECKED_BYTES: Final = 1 << 30
"""Of a larger file, the time of modification must tell."""
_BLOCK_BYTES: Final = 1 << 20


class MemoryMaps:
    """The mapped files of one process that stay in place for a replay, as data does.

    Attributes:
        writes: how often the training has assigned to each ``memmap`` of NumPy, by the name of its file.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._before_replay: dict[Path, int | None] = {}
        self.writes = Counter[Any]()

    def on_map(self, path: Path) -> None:
        """Call it in a replay."""
        self._journal.refresh()
        is_in_place = path not in self._journal.replayed and path not in self._journal.list_results()
        if is_in_place and path not in self._before_replay:
            self._before_replay[path] = identify_content(path)

    def _count_writes(self) -> Counter[Path]:
        return sum((Counter({Path(name).resolve(): count}) for name, count in self.writes.items()), Counter[Path]())

    def describe(self) -> dict[str, tuple[int, int | None]]:
        """Return the count of writes and the content of each one that the training writes, by its name."""
        results = self._journal.list_results() if self.writes else {}
        counts = ((path, count) for path, count in self._count_writes().items() if path not in results)
        return {self._journal.name_of(path): (count, identify_content(path)) for path, count in counts}

    def arrive(self, described: Mapping[str, Sequence[Any]]) -> list[Path]:
        """Return those that a replay has changed once more, or that lack its writes and differ from the save's."""
        wrong = {path for path, before in self._before_replay.items() if identify_content(path) not in (before, None)}
        counts = self._count_writes()
        for name, (count, content) in described.items():
            if (skipped := count - counts[path := self._journal.path_of(name)]) > 0:
                self.writes[path] += skipped
                wrong |= {path} if identify_content(path) not in (content, None) else set()
        return sorted(wrong)


def find_writable(descriptor: int, access: int) -> Path | None:
    """Return the file that a new ``mmap`` can change."""
    with suppress(OSError, ValueError):
        is_open_for_writing = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR
        if is_open_for_writing and access in (mmap.ACCESS_DEFAULT, mmap.ACCESS_WRITE):
            path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
            return path if path.is_file() else None
    return None


def identify_content(path: Path) -> int | None:
    """Return a number that changes with any byte of a file; None if that cannot be read."""
    with suppress(OSError), open(path, "rb") as file:
        if (status := os.fstat(file.fileno())).st_size > _MAX_CHECKED_BYTES:
            return status.st_mtime_ns
        checksum = 0
        for block in iter(partial(file.read, _BLOCK_BYTES), b""):
            checksum = crc32(block, checksum)
        return checksum
    return None
