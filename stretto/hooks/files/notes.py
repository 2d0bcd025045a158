"""What the copies of a command under ``--local`` tell each other about their files, in a folder of the run.

A *copy* is one start of the command. So a machine that has restarted has had several, whose names begin with
its number.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from zlib import crc32

from .config import SharingConfig


def machine_of(copy: str) -> str:
    return copy.partition("-")[0]


@dataclass
class Note:
    """What the copies have done to one path. Each list and each key names copies.

    Attributes:
        shown: the copy whose version is at the path itself.
        writers: those that have written it, and have not deleted it since.
        hidden: where their other versions are.
        replayed: those that have written their version while they caught up.
        readers: those that have read another one's version, each with the size that it had.
        removers: those that have deleted it, each with whether it had written it.
        renames: how often each has renamed it.
        base: its size before any copy appended to it.
        hidden_below: a new log with fewer bytes exists only for its writers and readers.
        is_from_leader: whether a copy has written it while it led the training.
        is_new: whether a copy has created it after its first step.
        finders: those that were then told that it exists, and so may not write it.
    """

    name: str
    shown: str = ""
    writers: list[str] = field(default_factory=list)
    hidden: dict[str, str] = field(default_factory=dict)
    replayed: list[str] = field(default_factory=list)
    readers: dict[str, int] = field(default_factory=dict)
    removers: dict[str, bool] = field(default_factory=dict)
    renames: dict[str, int] = field(default_factory=dict)
    base: int | None = None
    hidden_below: int = 0
    is_from_leader: bool = False
    is_new: bool = False
    finders: list[str] = field(default_factory=list)

    @property
    def path(self) -> Path:
        return Path(self.name)

    @property
    def key(self) -> str:
        return hashlib.sha1(os.fsencode(self.name)).hexdigest()


class Notes:
    """One copy's access to the notes. Read and change them only while they are :meth:`locked`."""

    def __init__(self, config: SharingConfig) -> None:
        self._config = config
        self.folder = Path(config.folder)
        self.copy = config.copy

    @contextmanager
    def locked(self) -> Iterator[None]:
        folder = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            yield
        finally:
            fcntl.flock(folder, fcntl.LOCK_UN)  # (another thread may have forked)
            os.close(folder)

    # The paths

    def _file_of(self, path: Path) -> Path:
        return self.folder / f"{Note(str(path)).key}.json"

    def _mark_of(self, last_name: str) -> str:
        """Return the file that exists once a path with this last part has a note."""
        return f"{self.folder}/name-{crc32(os.fsencode(last_name))}"

    def may_have(self, name: object) -> bool:
        """Return False if the real path of a name has no note. That is much faster than finding this path."""
        if not isinstance(name, (str, bytes, os.PathLike)):
            return False
        last = os.path.basename(os.fsdecode(name))
        return last in ("", ".", "..") or os.access(self._mark_of(last), os.F_OK) or os.path.islink(name)

    def has(self, path: Path) -> bool:
        """This needs no lock."""
        return os.path.lexists(self._file_of(path))

    def read(self, path: Path) -> Note:
        return Note(**json.loads(self._file_of(path).read_bytes())) if self.has(path) else Note(str(path))

    def read_all(self) -> list[Note]:
        return [Note(**json.loads(file.read_bytes())) for file in self.folder.glob("*.json")]

    def save(self, note: Note) -> None:
        Path(self._mark_of(note.path.name)).touch()
        self._write(self._file_of(note.path), json.dumps(vars(note)))

    @contextmanager
    def editing(self, path: Path) -> Iterator[Note]:
        note = self.read(path)
        try:
            yield note
        finally:
            self.save(note)

    def is_private(self, note: Note) -> bool:
        """Return whether the path belongs to this copy's machine, as far as the command and the writers tell."""
        return self._config.names_machine and all(machine_of(copy) == machine_of(self.copy) for copy in note.writers)

    def note_change(self, path: Path) -> bool:
        """Return whether no copy that still runs has noted one of this path before."""
        mark = self._file_of(path).with_suffix(".changed")
        if is_first := not mark.exists():
            mark.unlink(missing_ok=True)
            mark.symlink_to(f"copy-{self.copy}")
        return is_first

    def _write(self, file: Path, text: str) -> None:
        """A copy may be killed at any moment."""
        (unfinished := self.folder / "unfinished").write_text(text, encoding="ascii")
        unfinished.replace(file)

    # The copies

    def enter(self) -> None:
        """Note that this copy runs, by a link that breaks if its machine process is killed."""
        (self.folder / f"copy-{self.copy}").symlink_to(f"/proc/{self._config.pid}")

    def leave(self) -> None:
        """Note that this copy has failed or is discarded, so that the others leave nothing to it."""
        (self.folder / f"copy-{self.copy}").unlink(missing_ok=True)

    def is_alive(self, copy: str) -> bool:
        return os.access(self.folder / f"copy-{copy}", os.F_OK)

    def find_others(self, copies: Iterable[str]) -> list[str]:
        """Return those that have not failed, apart from this one."""
        return [copy for copy in copies if copy != self.copy and self.is_alive(copy)]

    @property
    def leads(self) -> bool:
        with suppress(FileNotFoundError):
            return (self.folder / "leader").read_text(encoding="ascii") == self.copy
        return False

    def take_lead(self) -> None:
        self._write(self.folder / "leader", self.copy)

    def note_reliance(self) -> None:
        (self.folder / f"relies-{self.copy}").touch()

    @property
    def relies_on_others(self) -> bool:
        """Whether this copy has missed steps, or has used the files of another one."""
        return self._config.is_restart or os.access(f"{self.folder}/relies-{self.copy}", os.F_OK)

    def note_collision(self) -> None:
        (self.folder / f"collided-{self.copy}").touch()

    @property
    def has_collided(self) -> bool:
        return os.path.lexists(self.folder / f"collided-{self.copy}")
