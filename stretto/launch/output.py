"""The output of agents, line by line with the agent's number as prefix.

A traceback is held back until it is known whether it is the cause of a failure, or the consequence of another agent's.
"""

from __future__ import annotations

import os
import re
import sys
import sysconfig
from itertools import pairwise
from pathlib import Path
from typing import IO, Final

from stretto.core.user_messages import CommonWarning, Detail, UserMessage, decode
from stretto.core.words import Words

_CHUNK: Final = 1 << 16
_LONGEST_LINE: Final = 1 << 16
_CURSOR_UP: Final = b"\x1b[A"
"""Ends each state of a nested progress bar, which the next one overwrites."""
_MAX_HELD_LINES: Final = 5000
_TRACEBACK: Final = "Traceback (most recent call last):"
_ERROR_LINE: Final = re.compile(r"(?:(?:server )?\d+\| )?(?!stretto: )([A-Za-z_][\w.]*(?:: .*)?)$")
"""A line that names an exception; no other line of a traceback has a name in its first column."""
_PREFIX: Final = r"((?:server )?\d+\| )?"
_FRAME: Final = re.compile(rf'{_PREFIX}  File "([^"]+)", line \d+')
_INDENTED: Final = re.compile(rf"{_PREFIX}  ")
_RANK: Final = re.compile(r"\[rank\d+\]: ")
"""What ``torch.distributed`` puts before each line of a traceback."""
_LIBRARIES: Final = (str(Path(__file__).parents[1]), *(sysconfig.get_path(name) for name in ("stdlib", "purelib")))
_INTERRUPTION: Final = re.compile(
    r"$|KeyboardInterrupt:? *$|[\w.]*SignalException|Exception ignored in|During handling of the|The above exception"
)
_OWN_ERROR: Final = "stretto.errors."


class MessageLine(str):
    """A line that was written from a ``message``."""

    message: UserMessage


def read_message(sent: str, words: Words, prefix: str) -> str:
    """Return the line for what a process has sent through its pipe for messages."""
    try:
        message = decode(sent)
    except ValueError:  # (Stretto may have been upgraded during the run)
        return f"{prefix}stretto: {sent}"
    line = MessageLine(f"{prefix}stretto: {' '.join(message.describe(words).splitlines())}")
    line.message = message
    return line


def as_detail(line: str) -> str:
    """Return a line that only ``--all-output`` and the log show."""
    detail = MessageLine(line)
    detail.message = Detail(line)
    return detail


def message_of(line: str) -> UserMessage | None:
    """Return the value behind a line. What a script has printed has none, whatever it says."""
    return line.message if isinstance(line, MessageLine) else None


def kind_of(line: str, is_error: bool) -> str:
    """Return the kind of :class:`~stretto.launch.hosts.run_folder.Line` that a line of a process is."""
    message = message_of(line)
    if isinstance(message, CommonWarning):
        return "common"
    if message is not None and message.is_detail:
        return "quiet-err"
    return "err" if is_error else "out"


class Pipe:
    """A pipe of an agent, read by lines; an incomplete line waits for its end."""

    def __init__(self, source: IO[bytes], prefix: str) -> None:
        os.set_blocking(source.fileno(), False)
        self.source = source
        self.open = True
        self.prefix = prefix
        self._rest = b""

    def read(self) -> list[str]:
        """Return the lines that are available now. Of a line that a progress bar overwrites, only the last state is
        returned.
        """
        try:
            data = os.read(self.source.fileno(), _CHUNK)
        except BlockingIOError:
            return []
        *lines, self._rest = (self._rest + data).split(b"\n")
        if self._rest and (not data or len(self._rest) > _LONGEST_LINE):
            lines.append(self._rest)
            self._rest = b""
        self.open = bool(data)
        return [self.prefix + _decode_line(line) for line in lines if not line.endswith(_CURSOR_UP)]

    @property
    def unfinished_line(self) -> str:
        """What a terminal would show after the last line, such as a progress bar."""
        return _decode_line(self._rest)

    def read_all(self) -> list[str]:
        """Return everything that is available, including an incomplete last line."""
        lines: list[str] = []
        while self.open and (more := self.read()):
            lines += more
        if self._rest:
            lines.append(self.prefix + _decode_line(self._rest))
            self._rest = b""
        return lines

    def close(self) -> None:
        self.open = False
        self.source.close()


class MessagePipe(Pipe):
    """The named pipe through which a process and its children send :mod:`~stretto.core.user_messages`."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path, 0o600)
        super().__init__(path.open("r+b", buffering=0), "")  # (with a writer, it stays open between messages)
        self.path = path

    def close(self) -> None:
        super().close()
        self.path.unlink(missing_ok=True)


class HeldTraceback:
    """A filter that passes lines on until a traceback begins, and holds back everything from there."""

    def __init__(self) -> None:
        self._lines: list[str] = []
        self._released: str | None = None
        self._released_last: str | None = None
        self.held_since: float | None = None

    @property
    def lines(self) -> tuple[str, ...]:
        """What is held back now."""
        return tuple(self._lines)

    def filter(self, lines: list[str], now: float) -> list[str]:
        """Return the lines to show now."""
        if self.held_since is None:
            first = next((i for i, line in enumerate(lines) if _TRACEBACK in line), len(lines))
            if first == len(lines):
                return lines
            self._lines, self.held_since = lines[first:], now
            return lines[:first]
        self._lines += lines
        return self.release() if len(self._lines) > _MAX_HELD_LINES else []

    def first_error(self) -> str | None:
        """Return the first error of the traceback that is, or was, held back. Errors that occurred while it was handled
        come later.
        """
        in_traceback = False
        for line in self._lines:
            in_traceback = in_traceback or _TRACEBACK in line
            if in_traceback and (found := _ERROR_LINE.match(line)) is not None:
                return found[1]
        return self._released

    def list_errors(self) -> list[str]:
        """Return the error of each traceback that is held back now."""
        lines = (_RANK.sub("", line, count=1) for line in self._lines)
        endings = (line for before, line in pairwise(lines) if _INDENTED.match(before))
        return [found[1] for line in endings if (found := _ERROR_LINE.match(line)) is not None]

    def last_error(self) -> str | None:
        """Return the last error of the traceback that is, or was, held back: the one that ended the script."""
        return next(reversed(self.list_errors()), self._released_last)

    def release(self) -> list[str]:
        """Return everything that was held back; lines pass again afterwards.

        If the message of an error is from Stretto, it says what to do, so only the script's own lines are left in the
        traceback.
        """
        self._released, self._released_last = self.first_error(), self.last_error()
        lines, self._lines, self.held_since = self._lines, [], None
        return _without_library_frames(lines) if (self._released_last or "").startswith(_OWN_ERROR) else lines


class StopFilter:
    """Turns the tracebacks of a command that was asked to stop into details. An error of its own keeps its line."""

    def __init__(self) -> None:
        self._is_in_traceback = False

    def release(self, held: HeldTraceback, prefix: str) -> list[str]:
        """Return what was held back before the stop. The signal may have reached the command before its launcher."""
        is_of_stop = all(map(_INTERRUPTION.match, held.list_errors()))
        return [self.mark(line, prefix) if is_of_stop else line for line in held.release()]

    def mark(self, line: str, prefix: str) -> str:
        text = _RANK.sub("", line.removeprefix(prefix), count=1)
        begins = _TRACEBACK in text or _FRAME.match(text) is not None  # (those of several ranks are interleaved)
        self._is_in_traceback = begins or (self._is_in_traceback and text.startswith(" "))
        is_of_stop = self._is_in_traceback or _INTERRUPTION.match(text)
        return as_detail(line) if is_of_stop and message_of(line) is None else line


def _without_library_frames(lines: list[str]) -> list[str]:
    """Remove the frames of Stretto, of Python and of installed packages from a traceback."""
    shown, in_library = [], False
    for line in lines:
        if (frame := _FRAME.match(line)) is not None:
            in_library = frame[2].startswith(_LIBRARIES)
        elif _INDENTED.match(line) is None:
            in_library = False
        if not in_library:
            shown.append(line)
    return shown


def print_line(line: str, error: bool) -> None:
    """Write a line to standard output or error at once, whatever the stream's encoding."""
    stream = sys.stderr if error else sys.stdout
    stream.write(line.encode(stream.encoding or "utf-8", "replace").decode(stream.encoding or "utf-8") + "\n")
    stream.flush()


def _decode_line(line: bytes) -> str:
    """Return what a terminal would show last. A message of Stretto replaces the unfinished progress bar before it."""
    _, overwrites, last = line.rstrip(b"\r").rpartition(b"\r")
    return last[max(0, last.find(b"stretto: ")) if overwrites else 0 :].decode("utf-8", "replace")
