"""What the copies of a command under ``--local`` tell each other about their files."""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from .config import SharingConfig

WRITTEN: Final = "written"
REMOVED: Final = "removed"
CHANGED: Final = "changed"
OWNED: Final = "owned"
IN_USE: Final = "in_use"
RENAMED: Final = "renamed"
DISPLACED: Final = "displaced"
COLLIDED: Final = "collided"
OF_RUNNING_COPY: Final = (OWNED, IN_USE, RENAMED, DISPLACED)
"""These make the other copies leave something to this one, so they must go when it fails."""


class Notes:
    """What each copy has last done to a path. Each note is a file in a folder of the run."""

    def __init__(self, config: SharingConfig) -> None:
        self._config = config

    def _name(self, path: Path, action: str, machine: int) -> Path:
        return Path(self._config.folder, f"{hashlib.sha1(bytes(path)).hexdigest()}-{action}-{machine}")

    def add(self, path: Path, action: str) -> None:
        own = self._config.machine
        self._name(path, action, own).touch()
        if action in (WRITTEN, REMOVED):
            self._name(path, IN_USE, own).unlink(missing_ok=True)
            self._name(path, DISPLACED, own).unlink(missing_ok=True)
        if action == WRITTEN:
            self._add_while_alive(path, IN_USE)
        if action == REMOVED:
            self._name(path, WRITTEN, own).unlink(missing_ok=True)

    def _add_while_alive(self, path: Path, action: str) -> None:
        """Such a note is a link that breaks if the machine process is killed."""
        self._name(path, action, self._config.machine).symlink_to(f"/proc/{self._config.pid}")

    def count_rename(self, source: Path) -> bool:
        """Return whether another copy has made this rename already. The size of each note is its count."""
        with self._name(source, RENAMED, self._config.machine).open("ab") as note:
            note.write(b".")
            own = note.tell()
        others = (self._name(source, RENAMED, machine) for machine in self._others)
        return any(note.exists() and note.stat().st_size >= own for note in others)

    def keep_for_owner(self, path: Path) -> None:
        """Keep the file that another copy has opened last, since that copy may be about to rename it."""
        for machine in self._others:
            if self._name(path, OWNED, machine).exists() and self._name(path, IN_USE, machine).exists():
                self._forget(DISPLACED, machine)  # (one file for each copy is enough, and bounds the space)
                with suppress(OSError):  # (another disk)
                    os.link(path, self._name(path, DISPLACED, machine))

    def find_own_file(self, path: Path) -> Path:
        """Return where this copy's version of a file is."""
        return self._name(path, DISPLACED, self._config.machine) if self.has_own(path, DISPLACED) else path

    @property
    def _others(self) -> set[int]:
        return set(range(self._config.machines)) - {self._config.machine}

    def has_own(self, path: Path, action: str) -> bool:
        return self._name(path, action, self._config.machine).exists()

    def has_other(self, path: Path, action: str) -> bool:
        return any(self._name(path, action, machine).exists() for machine in self._others)

    def take(self, path: Path) -> None:
        """Become the only owner of a path."""
        for machine in range(self._config.machines):
            self._name(path, OWNED, machine).unlink(missing_ok=True)
        self._add_while_alive(path, OWNED)

    def forget(self, action: str = "*") -> bool:
        """Remove the notes of this copy, and return whether there were any."""
        return self._forget(action, self._config.machine)

    def _forget(self, action: str, machine: int) -> bool:
        notes = list(Path(self._config.folder).glob(f"*-{action}-{machine}"))
        for note in notes:
            note.unlink(missing_ok=True)
        return bool(notes)

    @contextmanager
    def locked(self) -> Iterator[None]:
        folder = os.open(self._config.folder, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            yield
        finally:
            fcntl.flock(folder, fcntl.LOCK_UN)  # (another thread may have forked)
            os.close(folder)
