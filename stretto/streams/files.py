"""A growing file as a source: one message a line."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from io import BufferedReader, BytesIO
from itertools import dropwhile, islice
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.streams.source import BlockSource, Start, decode_line

_INTERVALS: Final = 0.001, 0.05
"""The least and the most seconds between two looks at a file that does not grow. Between them, it is a tenth of the
time since the last message, so frequent messages are found soon."""
_SETTLED: Final = 0.5
"""Seconds without change after which a file counts as complete, if another one has taken its place. Programs that write
logs use the former file for a moment."""
_ROTATED: Final = r"[.-][\d_.-]+"
"""What programs that rotate logs add to the name of the former file: a number or a date."""
_BLOCK: Final = 1 << 16


class FileLines(BlockSource):
    """Yields the lines of a file, without their ends, and waits for more.

    A line counts when its end is written. Empty lines are skipped. If the file is replaced or emptied, as when logs are
    rotated, the new one is read from its beginning, after the rest of the former one. A position is the offset after a
    line, with the length and a checksum of that line: so another file under the same name is noticed after a restart,
    too. The former one is then looked for beside it, such as ``clicks.jsonl.1``.
    """

    def __init__(self, path: str, start: Start) -> None:
        if start == "committed":
            raise UsageError(f"{path}: a file stores no positions; agent.checkpoint() does")
        self._path, self._from_end = Path(path), start == "latest"
        self._offset = 0
        self._last_line = (0, 0)
        """The length and the checksum of the line before the offset."""
        self._former: Path | None = None
        """A file that had this name before, and is read first."""

    def seek(self, position: Any) -> None:
        """See :class:`~stretto.streams.source.MessageSource`."""
        self._offset, self._last_line, self._former = 0, (0, 0), None
        if position is None:
            if self._from_end:
                self._from_end = False  # (if there is no file yet, all of it comes later)
                with self._path.open("rb") as file:
                    self._offset = _end_of_last_line(file)
            return
        self._offset, *last_line = position
        self._last_line = (last_line[0], last_line[1])
        with self._path.open("rb") as file:
            if not self._was_rewritten(file):
                return
        self._former = self._find_former()
        if self._former:
            logger.info(f"{self._path} is another file than before: first the rest of {self._former} is read")
        else:
            self._offset, self._last_line = 0, (0, 0)
            logger.warning(
                f"{self._path} is another file than before, and the former one is not beside it: the new one is read "
                "from its beginning. Lines that were added to the former one since then are not trained"
            )

    def _find_former(self) -> Path | None:
        """Returns the file that the position belongs to; None if it is not there, or nothing of it was read."""
        for path in self._rotated() if self._last_line[0] else ():
            with path.open("rb") as file:
                if not self._was_rewritten(file):
                    return path
        return None

    def _find_next(self, file: BufferedReader) -> Path | None:
        """Returns the file that had this name after ``file``; None if that is the present one."""
        rotated, read = self._rotated(), os.fstat(file.fileno())
        later = dropwhile(lambda path: not os.path.samestat(path.stat(), read), rotated)
        return next(islice(later, 1, None), None)

    def _rotated(self) -> list[Path]:
        """Returns the files that had this name before, the oldest first."""
        name = re.compile(re.escape(self._path.name) + _ROTATED)
        beside = [path for path in self._path.absolute().parent.iterdir() if name.fullmatch(path.name)]
        return sorted(beside, key=lambda path: path.stat().st_mtime_ns)

    def blocks(self) -> Iterator[list[tuple[Any, Any]]]:
        """See :class:`~stretto.streams.source.BlockSource`."""
        while True:
            with (self._former or self._path).open("rb") as file:
                yield from self._read(file, is_former=self._former is not None)
                if self._was_rewritten(file):  # (what it had before may be copied beside it)
                    self.seek((self._offset, *self._last_line))
                else:  # (the name may have changed hands more than once meanwhile)
                    self._offset, self._last_line, self._former = 0, (0, 0), self._find_next(file)

    def _read(self, file: BufferedReader, *, is_former: bool) -> Iterator[list[tuple[Any, Any]]]:
        """Yields the lines of one file, until there is another one in its place."""
        file.seek(self._offset)
        begun, unchanged_since, replaced, told = b"", time.monotonic(), is_former, False
        last_message = unchanged_since
        while True:
            block = file.read(_BLOCK)
            if len(block) == _BLOCK:
                block += file.readline()
            if self._was_rewritten(file):  # (since the last check, so that this block is from the middle of new lines)
                return
            complete, line = block[: block.rfind(b"\n") + 1], block[block.rfind(b"\n") + 1 :]
            settled = line == begun and time.monotonic() - unchanged_since > _SETTLED
            if complete or (line and replaced and settled):
                yield self._messages(complete or line)
                if self._was_rewritten(file):  # (the training may have taken long)
                    return
                file.seek(self._offset)
                begun, unchanged_since, told = b"", time.monotonic(), False
                last_message = unchanged_since
                continue
            if settled and replaced:
                return
            if settled and line and not told:
                told = True
                logger.warning(f"{self._path}: the last line is not trained before its end (a line break) is written")
            if line != begun:
                begun, unchanged_since = line, time.monotonic()
            yield []
            shortest, longest = _INTERVALS
            time.sleep(min(longest, max(shortest, (time.monotonic() - last_message) / 10)))
            if self._was_rewritten(file):
                return
            if not replaced and self._was_replaced(file):
                replaced, unchanged_since = True, time.monotonic()
            file.seek(self._offset)

    def _messages(self, block: bytes) -> list[tuple[Any, Any]]:
        """Returns the lines that are not empty, each with the position after it, and continues after them."""
        found, offset, last_line = [], self._offset, self._last_line
        for line in BytesIO(block):
            first, offset, last_line = not offset, offset + len(line), (len(line), crc32(line))
            text = decode_line(line, first=first)
            if text:
                found.append(((offset, *last_line), text))
        self._offset, self._last_line = offset, last_line
        return found

    def _was_replaced(self, file: BufferedReader) -> bool:
        try:
            return not os.path.samestat(self._path.stat(), os.fstat(file.fileno()))
        except FileNotFoundError:
            return False  # (the next one is not created yet)

    def _was_rewritten(self, file: BufferedReader) -> bool:
        """Whether the file has lost the line before the offset."""
        length, checksum = self._last_line
        if os.fstat(file.fileno()).st_size < self._offset:
            return True
        return crc32(_read_at(file, self._offset - length, length)) != checksum


def _read_at(file: BufferedReader, offset: int, count: int) -> bytes:
    """Returns what the file has there now, and not what its buffer has. (Windows has no ``pread``.)"""
    before = file.raw.tell()
    file.raw.seek(offset, os.SEEK_SET)
    data = file.raw.read(count)
    file.raw.seek(before, os.SEEK_SET)
    return data or b""


def _end_of_last_line(file: BufferedReader) -> int:
    """Returns the offset at which the last line begins that is not complete."""
    start = file.seek(0, os.SEEK_END)
    while start:
        stop, start = start, max(0, start - _BLOCK)
        found = _read_at(file, start, stop - start).rfind(b"\n")
        if found >= 0:
            return start + found + 1
    return 0
