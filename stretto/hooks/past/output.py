"""Keeps a replaying script from printing its lines again, and from appending them to its logs."""

from __future__ import annotations

import atexit
import builtins
import io
import os
import sys
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from ..frameworks.patching import replace
from .mode import Mode

_HELD_TEXTS: Final = 200


class _Log(io.TextIOWrapper):
    is_repeated: Callable[[str], bool]

    def write(self, text: str, /) -> int:
        return len(text) if self.is_repeated(text) else super().write(text)


class RepeatedOutput:
    """The files whose text is dropped. A log that the script begins anew gets all its lines from the replay."""

    def __init__(self, mode: Mode) -> None:
        self._mode = mode
        self._had_lines: dict[object, bool] = {}
        self._held = deque[str](maxlen=_HELD_TEXTS)
        self._is_ending = False

    def watch_logs(self) -> None:
        replace(io, "open", self._open)
        builtins.open = io.open

    def watch_terminal(self) -> None:
        for file in {id(one): one for one in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)}.values():
            if isinstance(file, io.TextIOWrapper):
                replace(file, "write", self._print)
        atexit.register(self._show_last_words)

    def on_interval(self) -> None:
        self._held.clear()
        self._is_ending = False

    def _open(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        file = original(*args, **kwargs)
        is_log = isinstance(file, io.TextIOWrapper) and "a" in getattr(file, "mode", "")
        if not (is_log and self._had_lines.setdefault(file.name, os.fstat(file.fileno()).st_size > 0)):
            return file
        options = {name: getattr(file, name) for name in ("encoding", "errors", "line_buffering")}
        log = _Log(file.detach(), newline=args[5] if args[5:] else kwargs.get("newline"), **options)
        vars(log).update(vars(file), is_repeated=self._is_repeated)
        return log

    def _is_repeated(self, text: str) -> bool:
        if not (self._mode.replays and self._mode.is_in_loop):
            return False
        self._is_ending |= text.startswith("Traceback")
        return not self._is_ending

    def _print(self, original: Callable[[str], int], text: str, /) -> int:
        if not self._is_repeated(text):
            return original(text)
        self._held.append(text)
        return len(text)

    def _show_last_words(self) -> None:
        """They may say why a script has ended before it caught up."""
        self._is_ending = True
        sys.stderr.write("".join(self._held))
