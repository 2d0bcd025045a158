"""Keeps a replaying script from printing its lines again, and from appending them to its logs."""

from __future__ import annotations

import atexit
import io
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from stat import S_ISREG
from typing import Any, Final

from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from .mode import Mode

_HELD_TEXTS: Final = 200
_TICK_SECONDS: Final = 0.02
"""The times of files come from a coarse clock."""


class _Log(io.TextIOWrapper):
    is_repeated: Callable[[str], bool]

    def write(self, text: str, /) -> int:
        return len(text) if isinstance(text, str) and self.is_repeated(text) else super().write(text)


class RepeatedOutput:
    """A filter on what a replay prints and logs. A log gets only the lines of the steps since its last change."""

    def __init__(self, mode: Mode) -> None:
        self._mode = mode
        self._started = time.time()
        self._written_until: dict[str, float] = {}
        self.recorded_at = 0.0
        self._held = deque[str](maxlen=_HELD_TEXTS)
        self._is_ending = False
        self._has_notes: Callable[[Path], bool] = lambda _: False

    def watch_logs(self, has_notes: Callable[[Path], bool]) -> None:
        """``has_notes`` tells which logs ``script/history/appended_logs.py`` filters by their steps instead."""
        self._has_notes = has_notes
        points.OPEN.set(Feature.REPLAY, self._open)

    def watch_terminal(self) -> None:
        points.TERMINAL_WRITE.set(Feature.REPLAY, self._print)
        for file in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            if isinstance(file, io.TextIOWrapper):
                points.TERMINAL_WRITE.add_target(file, "write")
        atexit.register(self._show_last_words)

    def begin_interval(self, recorded_at: float) -> None:
        self.recorded_at = recorded_at
        self._held.clear()
        self._is_ending = False

    def has_text(self, path: str) -> bool:
        """Return whether the script writes this file as text, which a replay gets right."""
        return path in self._written_until

    def _open(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        file = proceed(*args, **kwargs)
        if not (isinstance(file, io.TextIOWrapper) and file.writable() and isinstance(file.name, str)):
            return file
        path = os.path.realpath(file.name)
        found = os.fstat(file.fileno())
        if not found.st_size:
            self._written_until[path] = -math.inf
        elif found.st_mtime < self._started:
            self._written_until[path] = found.st_mtime + _TICK_SECONDS
        until = self._written_until.setdefault(path, math.inf)  # Another machine writes to it.
        if "a" not in file.mode or not S_ISREG(found.st_mode) or until == -math.inf:
            return file
        options = {name: getattr(file, name) for name in ("encoding", "errors", "line_buffering")}
        log = _Log(file.detach(), newline=args[5] if args[5:] else kwargs.get("newline"), **options)
        vars(log).update(vars(file), is_repeated=partial(self._is_in_log, Path(path), until))
        return log

    def _is_in_log(self, path: Path, until: float, text: str) -> bool:
        return self.recorded_at <= until and self._is_repeated(text) and not self._has_notes(path)

    def _is_repeated(self, text: str) -> bool:
        if not (self._mode.replays and self._mode.is_in_loop):
            return False
        self._is_ending |= text.startswith("Traceback")
        return not self._is_ending

    def _print(self, proceed: Callable[[str], int], text: str, /) -> int:
        if not self._is_repeated(text):
            return proceed(text)
        self._held.append(text)
        return len(text)

    def _show_last_words(self) -> None:
        """They may say why a script has ended before it caught up."""
        self._is_ending = True
        if self._mode.replays:
            sys.stderr.write("".join(self._held))
