"""Lists the files and folders that the first start of a command creates, in case all commands must start again.

A script would take them for those of an earlier training: it would resume from them, or refuse to overwrite them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_SET_UP: Final = "created-in-set-up"
_TRAINING: Final = "created-in-training"
_MAX_PATHS: Final = 10_000


class NewFiles:
    """Two lists in the folder of an undo log. The command writes them, and its machine process reads them."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._name = _SET_UP
        self._listed: set[Path] = set()

    def end_set_up(self) -> None:
        """Call it in each step. What a script creates before its first one may be data that took long to prepare."""
        if self._name == _SET_UP:
            self._name = _TRAINING
            self._listed = set()

    def has(self, path: Path) -> bool:
        return not self._listed.isdisjoint((path, *path.parents))

    def add(self, path: Path) -> None:
        """Call it just before a path is created. A folder stands for all that it will hold."""
        if self.has(path) or len(self._listed) >= _MAX_PATHS:
            return
        self._listed.add(path)
        with suppress(OSError):  # (a full disk must not fail the script here)
            self._folder.mkdir(mode=0o700, exist_ok=True)
            with (self._folder / self._name).open("ab") as file:
                file.write(os.fsencode(path) + b"\0")

    def read(self) -> tuple[list[Path], list[Path]]:
        """Return the paths of the set-up, and those of the training."""
        return self._read(_SET_UP), self._read(_TRAINING)

    def _read(self, name: str) -> list[Path]:
        with suppress(OSError):
            return [Path(os.fsdecode(raw)) for raw in (self._folder / name).read_bytes().split(b"\0")[:-1]]
        return []
