"""What a terminal shows of a run: lines by their kind, and below them one line that changes."""

from __future__ import annotations

import math
import os
import re
import stat
import sys
import threading
import time
from contextlib import suppress
from typing import Final, Self

from stretto.core.user_messages import Detail
from stretto.launch.output import kind_of
from stretto.launch.process_poller import LineHandler

_REMEMBERED: Final = 1000
_SAME_EVENT_SECONDS: Final = 60.0
_TRACEBACK: Final = re.compile(r"Traceback.{0,20}\(most recent call last\)")
_RANK: Final = re.compile(r"\[rank\d+\]: ")
_ERASE: Final = "\r\x1b[K"
_CONTROL: Final = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x1f]")


def has_terminal() -> bool:
    """Return whether there is a terminal for the last line. In a pipeline a program such as tee may write to it."""
    if not sys.stderr.isatty() or os.environ.get("TERM", "dumb") == "dumb":
        return False
    return sys.stdout.isatty() or stat.S_ISREG(os.fstat(1).st_mode)


def count_columns() -> int:
    with suppress(OSError):  # (the terminal may be closed)
        return os.get_terminal_size(2).columns or 80
    return 80


class Display:
    """The terminal of a run, for any threads. As a context manager, it erases the last line at its end.

    Attributes:
        is_brief: whether it leaves out what joined machines repeat, and all details.
    """

    def __init__(self, show: LineHandler, *, is_brief: bool = False) -> None:
        self.is_brief = is_brief
        self._show = show
        self._first_speakers: dict[str, tuple[str, float]] = {}
        self._in_traceback: set[str] = set()
        self._has_terminal = has_terminal()
        self._lock = threading.Lock()
        self._bar = self._progress = self._drawn = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._bar = ""
        self.set_progress("")

    def show(self, line: str, is_error: bool) -> None:
        """Show a line of a process on this machine, or leave it out."""
        self.show_kind(kind_of(line, is_error), line)

    def say(self, message: Detail | str) -> None:
        """Show a line of the launcher itself."""
        self.show_kind("quiet-err" if isinstance(message, Detail) else "err", f"stretto: {message}")

    def show_kind(self, kind: str, line: str) -> None:
        """Show a line of a kind that :class:`~stretto.launch.hosts.run_folder.Line` lists, or leave it out."""
        if kind.startswith("quiet" if self.is_brief else "recalled"):
            return
        with self._lock:
            if self.is_brief and not kind.endswith("out") and self._is_repeated(kind, line):
                return
            if self._drawn:
                _write(_ERASE)
            self._show(line, not kind.endswith("out"))
            if self._drawn:
                _write(self._drawn)

    def _is_repeated(self, kind: str, line: str) -> bool:
        """Return whether another machine has said the same. Tracebacks stay whole, though they share their frames."""
        speaker, separator, text = _RANK.sub("", line, count=1).partition("| ")
        is_in_traceback = speaker in self._in_traceback or _TRACEBACK.search(text) is not None
        self._in_traceback.discard(speaker)
        if is_in_traceback and (_TRACEBACK.search(text) or text.startswith(" ")):
            self._in_traceback.add(speaker)
        is_of_its_machine = kind != "common" and text.startswith("stretto: ")
        if is_in_traceback or is_of_its_machine or not (separator and speaker.isdigit()):
            return False
        if len(self._first_speakers) > _REMEMBERED:
            del self._first_speakers[next(iter(self._first_speakers))]
        first, until = self._first_speakers.get(text, (speaker, 0.0))
        if first != speaker and time.monotonic() < until:
            return True
        self._first_speakers[text] = speaker, math.inf if kind == "common" else time.monotonic() + _SAME_EVENT_SECONDS
        return False

    def set_bar(self, text: str) -> None:
        """Show the unfinished line of a script, which goes before Stretto's own progress."""
        self._bar = _CONTROL.sub("", text).rstrip()
        self._draw()

    def set_progress(self, text: str) -> None:
        self._progress = text
        self._draw()

    def _draw(self) -> None:
        if not self._has_terminal:
            return
        with self._lock:
            text = (self._bar or self._progress)[: count_columns() - 1] if _is_in_foreground() else ""
            if text != self._drawn:
                self._drawn = text
                _write(_ERASE + text)


def _is_in_foreground() -> bool:
    with suppress(OSError):
        return os.tcgetpgrp(2) == os.getpgrp()
    return True  # (the terminal has no job control)


def _write(text: str) -> None:
    with suppress(OSError):
        sys.stderr.write(text)
        sys.stderr.flush()
