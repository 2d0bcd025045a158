"""Notices that a script is about to overwrite, move or delete a file from before its start.

Python's audit events come before the act, whichever library performs it. They miss what compiled code and other
processes write.
"""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

_CHANGED_PATHS: Final = {"open": 1, "os.remove": 1, "os.rename": 2, "os.truncate": 1, "shutil.rmtree": 1}
"""By event, how many of its first arguments are paths that lose their content."""
_CACHES: Final = (".cache", "__pycache__", ".triton", "torchinductor_")


class EarlierFiles:
    """``before_change`` gets the path of such a file. If it raises an exception, the file stays as it is."""

    def __init__(self, before_change: Callable[[str], None]) -> None:
        self._before_change = before_change
        self._begun = time.time()
        self._is_watching = False

    def watch(self) -> None:
        if not self._is_watching:
            self._is_watching = True
            sys.addaudithook(self._on_event)

    def find(self, path: object) -> str | None:
        """Return such a file at or below ``path``. Empty files, such as locks, and caches do not count."""
        if not isinstance(path, (str, bytes, os.PathLike)):
            return None
        return next(filter(self._is_earlier, _list_files(os.fsdecode(path))), None)

    def _is_earlier(self, path: str) -> bool:
        if any(part.startswith(_CACHES) for part in os.path.relpath(path).split(os.sep)):
            return False
        with suppress(OSError):
            found = os.stat(path)
            return stat.S_ISREG(found.st_mode) and found.st_size > 0 and found.st_mtime < self._begun
        return False

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _CHANGED_PATHS or (event == "open" and not arguments[2] & os.O_TRUNC):
            return
        if event == "os.remove" and arguments[1] != -1:
            return  # The name is relative to a folder of rmtree(), which was checked as a whole.
        for path in arguments[: _CHANGED_PATHS[event]]:
            if file := self.find(path):
                self._before_change(file)


def _list_files(path: str) -> Iterator[str]:
    if path:
        yield path
    for folder, _, names in os.walk(path):
        yield from (os.path.join(folder, name) for name in names)
