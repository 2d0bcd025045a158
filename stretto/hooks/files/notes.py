"""What the copies of a command under ``--local`` tell each other about their files."""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from .config import SharingConfig

WRITTEN: Final = "written"
REMOVED: Final = "removed"
CHANGED: Final = "changed"
OWNED: Final = "owned"
COLLIDED: Final = "collided"


class Notes:
    """What each copy has last done to a path. Each note is an empty file in a folder of the run."""

    def __init__(self, config: SharingConfig) -> None:
        self._config = config

    def _name(self, path: Path, action: str, machine: int) -> Path:
        return Path(self._config.folder, f"{hashlib.sha1(bytes(path)).hexdigest()}-{action}-{machine}")

    def add(self, path: Path, action: str) -> None:
        own = self._config.machine
        self._name(path, action, own).touch()
        if action == REMOVED:
            self._name(path, WRITTEN, own).unlink(missing_ok=True)

    def has_own(self, path: Path, action: str) -> bool:
        return self._name(path, action, self._config.machine).exists()

    def has_other(self, path: Path, action: str) -> bool:
        others = set(range(self._config.machines)) - {self._config.machine}
        return any(self._name(path, action, machine).exists() for machine in others)

    def take(self, path: Path) -> None:
        """Become the only owner of a path. This note is a link that breaks if the machine process is killed."""
        for machine in range(self._config.machines):
            self._name(path, OWNED, machine).unlink(missing_ok=True)
        self._name(path, OWNED, self._config.machine).symlink_to(f"/proc/{self._config.pid}")

    def forget(self, action: str = "*") -> bool:
        """Remove the notes of this copy, and return whether there were any."""
        notes = list(Path(self._config.folder).glob(f"*-{action}-{self._config.machine}"))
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
