"""Tells the machine process which :mod:`.shortcuts` the script is using."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from contextlib import suppress

from .shortcuts import FLAGS, RAISED


class Shortcuts:
    """The shortcuts that one process uses. It notes them in ``file`` at once, since it may exit in any way."""

    def __init__(self, file: str = "", disabled: Collection[str] = ()) -> None:
        self._file = file
        self.disabled = disabled
        self._flags = dict.fromkeys(FLAGS, False)

    def begin(self, shortcut: str) -> bool:
        """Note that the script has come to a shortcut, and return whether it may be taken."""
        self._set(shortcut, True)
        return shortcut not in self.disabled

    def end(self, shortcut: str) -> None:
        """Note that nothing is left of a shortcut, so that it cannot cause a later error."""
        self._set(shortcut, False)

    def on_exit(self) -> None:
        self._set(RAISED, hasattr(sys, "last_value"))

    def _set(self, flag: str, value: bool) -> None:
        if self._flags[flag] == value or not self._file:
            return
        self._flags[flag] = value
        with suppress(OSError), open(self._file, "r+b") as file:  # (the machine process may be gone)
            os.pwrite(file.fileno(), bytes([value]), FLAGS.index(flag))
