"""Reads an event log while it grows, and forwards it to the web page on another machine."""

from __future__ import annotations

import os
import threading
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from urllib.error import URLError
from urllib.request import Request, urlopen

import msgspec

from stretto.core.decoding import decode_json
from stretto.errors import DataError
from stretto.monitoring.events import decode_head

_INTERVAL: Final = 1.0
_BLOCK_BYTES: Final = 1 << 20
_MANY: Final = 100_000
_DAMAGED: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


@contextmanager
def forward_events(path: Path, address: str, token: str, log_message: Callable[[str], None]) -> Iterator[None]:
    """Send the events of a log to the page at ``address`` while this context is open.

    If the page cannot be reached, it prints that once and keeps trying.
    """
    stop = threading.Event()
    thread = threading.Thread(
        target=_forward, args=(path, address, token, log_message, stop), name="forward", daemon=True
    )
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _forward(path: Path, address: str, token: str, log_message: Callable[[str], None], stop: threading.Event) -> None:
    lines, reported, is_last = b"", False, False
    with path.open("rb") as file:
        while not is_last:
            is_last = stop.wait(_INTERVAL)  # read once more after the end of the context
            lines = lines or _complete_lines(file.read(_BLOCK_BYTES), lambda rest: file.seek(-rest, 1))
            if lines:
                try:
                    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/jsonl"}
                    with urlopen(Request(f"{address}events", lines, headers), timeout=10):
                        lines = b""
                except (URLError, OSError) as e:
                    if not reported:
                        log_message(f"cannot send events to the page at {address} ({e}); trying again")
                    reported = True


def _complete_lines(block: bytes, unread: Callable[[int], object]) -> bytes:
    """Return the complete lines of a block, and unread the rest."""
    end = block.rfind(b"\n") + 1
    if end < len(block):
        unread(len(block) - end)
    return block[:end]


def read_event(line: bytes) -> dict[str, Any] | None:
    """Return the event in a line of the log, or None if the line is damaged."""
    try:
        decode_head(line)
        return decode_json(line, dict[str, Any])
    except _DAMAGED:
        return None


class Tail:
    """Reads the events of a file from its beginning on, or ``from_end``.

    Attributes:
        damaged: the number of lines that were no events.

    Raises:
        DataError: the file cannot be read.
    """

    def __init__(self, path: Path, *, from_end: bool = False) -> None:
        try:
            self._file = path.open("rb")
        except OSError as e:
            raise DataError(f"cannot read the event log {path}: {e.strerror}") from e
        self._offset = self._file.seek(0, os.SEEK_END) if from_end else 0
        self.damaged = 0

    def read_lines(self) -> Iterator[bytes]:
        """Yield the lines that were added since the last call. An incomplete line is read by a later call.

        They come in the order of their times, since a file may hold the logs of several machines, one after the other.
        Only their times and places are kept in memory meanwhile.
        """
        times, starts, lengths, is_sorted = array("d"), array("q"), array("l"), True
        self._file.seek(self._offset)
        for line in self._file:
            if not line.endswith(b"\n"):
                break
            try:
                wall = decode_head(line).wall
            except _DAMAGED:
                self.damaged += 1
            else:
                is_sorted = is_sorted and (not times or wall >= times[-1])
                times.append(wall)
                starts.append(self._offset)
                lengths.append(len(line))
            self._offset += len(line)
        for index in range(len(times)) if is_sorted else _order(times):
            self._file.seek(starts[index])
            yield self._file.read(lengths[index])

    def read_new(self) -> Iterator[dict[str, Any]]:
        """Do the same, and yield the events."""
        return filter(None, map(read_event, self.read_lines()))

    def close(self) -> None:
        self._file.close()


def _order(times: array[float]) -> Iterable[int]:
    """Return the indices of the times, from the earliest one on."""
    if len(times) < _MANY:
        return sorted(range(len(times)), key=times.__getitem__)
    import numpy  # noqa: PLC0415  (it needs a tenth of the memory)

    return map(int, numpy.frombuffer(times).argsort(kind="stable"))
