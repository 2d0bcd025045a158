"""The backup of one run, in a folder or a bucket.

    files/DIGEST-RANDOM     the content of a file or of a piece of it, which later backups reuse
    NUMBER-RANDOM.json      a :class:`Backup`, which is written after its files

Nothing is overwritten, and a backup counts only if all its files have their sizes. So a writer may die at any moment.
The backup before the newest one stays too, in case that gets damaged.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from stretto.checkpoint.filesystem import FileSystem, LocalFolder, RemoteStore, open_file_system
from stretto.checkpoint.retries import StoreFailure
from stretto.core.decoding import decode_json
from stretto.errors import DataError
from stretto.hooks.settings import Options
from stretto.joined.backup.upkeep import remove_unneeded
from stretto.joined.files.output_folder import FolderEntry, read_chunks
from stretto.joined.saved.header import Worth

STATE_DIGEST: Final = "state"
"""Begins the digests that only name a saved state or a piece of it. That has a checksum of its own."""
KEPT: Final = b".stretto-kept/"
"""Begins the paths of the files that are not in the output folder. Their places in a journal follow."""
_FILES: Final = "files"
_HELPERS: Final = 3
_MANIFEST: Final = re.compile(r"\d+-[0-9a-f]+\.json")

type ReadFile = Callable[[FolderEntry], Iterable[bytes]]


class Damage(DataError):
    """A file of a backup is not as it was written."""


class Backup(Struct, frozen=True, kw_only=True):
    """Later releases must read it, so only fields with defaults may be added.

    Attributes:
        number: counts the backups of the run.
        host: the index of the host whose files it has.
        is_complete, resumes: those of its saved state, and of its launch.
        begun, wall: when the first backup and this one were taken, in seconds since 1970.
        traffic: the bytes that were sent for all of them.
        state, output: the saved run, and the entries of the output folder and of :data:`KEPT`.
        pieces: the digests and sizes of the pieces in which a large file is stored, by its digest.
        gaps: sentences about what it lacks.
        lacking: the checkpoints that its state counts on and that it lacks, relative to the output folder.
        used: the checksums of the modules and small files that its command has used.
        options, machines, folder, command: what a resume must know. See :func:`hash_command`.
    """

    run: str
    number: int
    host: int | None = None
    global_step: int
    is_complete: bool = True
    resumes: tuple[str, ...] = ()
    begun: float
    wall: float
    traffic: int = 0
    state: FolderEntry
    output: list[FolderEntry]
    pieces: dict[str, list[tuple[str, int]]] = {}
    gaps: tuple[str, ...] = ()
    lacking: tuple[bytes, ...] = ()
    options: Options
    machines: int
    folder: str
    command: str
    used: dict[str, str] = {}

    @property
    def worth(self) -> Worth:
        return self.is_complete, self.global_step

    @property
    def in_output(self) -> list[FolderEntry]:
        return [entry for entry in self.output if not entry.path.startswith(KEPT)]

    def supersedes(self, former: Backup) -> bool:
        """Return whether the backup of an earlier run has nothing that this one needs."""
        return former.worth <= self.worth and not any(entry.path in self.lacking for entry in former.output)

    @property
    def files(self) -> dict[str, FolderEntry]:
        """What is stored and sent, by digests: small files, and the pieces of large ones."""
        return {piece.digest: piece for entry in (*self.output, self.state) for piece in self.split(entry)}

    def split(self, entry: FolderEntry) -> list[FolderEntry]:
        """Return the pieces of a file, in order."""
        pieces = self.pieces.get(entry.digest, [(entry.digest, entry.size)])
        return [replace(entry, digest=digest, size=size) for digest, size in pieces if size]

    def age_at(self, wall: float) -> float:
        """Return the seconds since its state was saved."""
        return max(0.0, wall - self.state.modified / 1e9)


def hash_command(command: Sequence[str], run: str) -> str:
    """A command may contain a password, so a backup has only its hash."""
    return hashlib.pbkdf2_hmac("sha256", os.fsencode("\0".join(command)), run.encode(), 50_000).hex()


class BackupStore:
    """Each failure is a ``StrettoError``."""

    def __init__(self, location: str | Path) -> None:
        self._system = open_file_system(location, is_private=True)
        self._rejected: set[str] = set()
        self._names: dict[tuple[str, int], str] = {}
        self._found: Backup | None = None

    @classmethod
    def in_bucket(cls, url: str, run: str) -> BackupStore:
        return cls(f"{url}/{run}")

    def __str__(self) -> str:
        return str(self._system)

    def probe(self) -> str:
        """Write something. Return a text that differs between machines if the store is a folder on each one's disk."""
        name = f"probe-{secrets.token_hex(4)}"
        self._system.write(name, [b"probe"])
        remove_unneeded(self._system, [name])
        return self._system.claim("shared") if isinstance(self._system, LocalFolder) else ""

    def find(self) -> Backup | None:
        """Return the newest whole backup."""
        self._found = next(self._list_whole(), ("", None))[1]
        return self._found

    def reject(self, backup: Backup) -> None:
        """Pass over this damaged backup from now on, and over any other with the same saved run."""
        self._rejected.add(backup.state.digest)

    @property
    def is_damaged(self) -> bool:
        """Whether it has had a backup, and has no whole one."""
        sizes = self._system.list_folder("")
        return any(size for name, size in sizes.items() if _MANIFEST.fullmatch(name)) and not any(self._list_whole())

    @property
    def has_fallback(self) -> bool:
        return len(self._find_needed()) > 1

    def _list_whole(self) -> Iterator[tuple[str, Backup]]:
        """Yield manifests with their backups, the newest first. A bucket that refuses deletions has hundreds."""
        while True:
            names = self._list_manifests()
            for _, alike in groupby(sorted(names, key=_number_of, reverse=True), _number_of):
                read = [(name, self._read_manifest(name)) for name in sorted(alike)]
                if whole := [(name, one) for name, one in read if one is not None and self._is_whole(one)]:
                    yield max(whole, key=lambda found: found[1].global_step)
            if self._list_manifests() == names:  # (otherwise a writer has just replaced it)
                return

    def _is_whole(self, backup: Backup) -> bool:
        return backup.state.digest not in self._rejected and not self.find_missing(backup)

    def _find_needed(self) -> dict[str, Backup]:
        """Return the newest whole backup, and the newest one with another saved run, by their manifests."""
        found: dict[str, Backup] = {}
        for name, backup in self._list_whole():
            if all(backup.state.digest != newer.state.digest for newer in found.values()):
                found[name] = backup
            if len(found) > 1:
                break
        return found

    def _list_manifests(self) -> set[str]:
        return set(filter(_MANIFEST.fullmatch, self._system.list_folder("")))

    def _read_manifest(self, name: str) -> Backup | None:
        try:
            return decode_json(read_if_present(self._system, name), Backup)
        except msgspec.MsgspecError:
            return None

    def find_missing(self, backup: Backup) -> list[FolderEntry]:
        listed = self._system.list_folder(_FILES)
        self._names = {(name.partition("-")[0], size): name for name, size in listed.items()}
        return [entry for entry in backup.files.values() if (entry.digest, entry.size) not in self._names]

    def read(self, entry: FolderEntry) -> Iterator[bytes]:
        """Yield a file or a piece of the backup that was found last."""
        if self._found is None:
            raise DataError(f"the backup in {self} was deleted")
        for piece in self._found.split(entry):
            with self._system.open(f"{_FILES}/{self._names[piece.digest, piece.size]}") as file:
                yield from _checked(piece, read_chunks(file, piece.size), "has a wrong checksum")

    def add(self, backup: Backup, read: ReadFile, *, in_parallel: bool = False) -> None:
        """Only the files that the store lacks are read, ``in_parallel`` if the store allows that too."""
        missing = deque(self.find_missing(backup))
        errors: list[BaseException] = []

        def copy() -> None:
            try:
                while not errors and (entry := _pop(missing)) is not None:
                    chunks = _checked(entry, read(entry), "has changed while it was copied")
                    self._system.write(f"{_FILES}/{entry.digest}-{secrets.token_hex(4)}", chunks)
            except BaseException as e:
                errors.append(e)

        is_safe = not isinstance(self._system, RemoteStore) or self._system.fs.async_impl
        helpers = [threading.Thread(target=copy, daemon=True) for _ in range(_HELPERS * (in_parallel and is_safe))]
        for helper in helpers:
            helper.start()
        copy()
        for helper in helpers:
            helper.join()
        if errors:
            raise errors[0]
        self._system.write(f"{backup.number}-{secrets.token_hex(4)}.json", [msgspec.json.encode(backup)])
        if self.find_missing(backup):
            raise DataError(f"files in {self} were deleted during the backup")

    def prune(self, coming: Backup | None = None) -> None:
        """Delete what neither the last two backups nor the ``coming`` one needs. Only one writer may do that."""
        manifests = self._list_manifests()
        kept = self._find_needed()
        remove_unneeded(self._system, sorted(manifests - kept.keys()), are_files=True)
        needed = {(entry.digest, entry.size) for one in (*kept.values(), coming) if one for entry in one.files.values()}
        listed = self._system.list_folder(_FILES).items()
        unneeded = [f"{_FILES}/{name}" for name, size in listed if (name.partition("-")[0], size) not in needed]
        remove_unneeded(self._system, unneeded, are_files=True)
        with suppress(StoreFailure):  # (that needs a permission of its own)
            self._system.abort_uploads(lambda _: True)

    def clear(self) -> None:
        remove_unneeded(self._system, [*self._list_manifests(), _FILES])


def describe_damage(stores: Iterable[BackupStore]) -> str:
    """Return an error about those of a run's stores that have only damaged backups; empty if there are none."""
    if not (damaged := " and ".join(str(store) for store in stores if store.is_damaged)):
        return ""
    return (
        f"the backup in {damaged} is damaged, and there is no earlier one. Put a whole copy in its place, or delete "
        "that folder and repeat the command, which then begins a new run"
    )


def _pop(entries: deque[FolderEntry]) -> FolderEntry | None:
    with suppress(IndexError):
        return entries.popleft()
    return None


def read_if_present(system: FileSystem, path: str) -> bytes:
    """Return the content of a file. A missing one is empty."""
    try:
        return system.read(path)
    except StoreFailure:
        raise
    except DataError:
        return b""


def _number_of(manifest: str) -> int:
    return int(manifest.partition("-")[0])


def _checked(entry: FolderEntry, chunks: Iterable[bytes], flaw: str) -> Iterator[bytes]:
    """The last chunk is held back until the checksum is known, so that a wrong file never has the right size."""
    digest = None if entry.digest.startswith(STATE_DIGEST) else hashlib.sha256()
    held = b""
    try:
        for chunk in chunks:
            yield held
            held = chunk
            if digest is not None:
                digest.update(chunk)
    except OSError as e:
        raise DataError(f"cannot read {os.fsdecode(entry.path)}: {e}") from e
    if digest is not None and digest.hexdigest() != entry.digest:
        raise Damage(f"{os.fsdecode(entry.path)} {flaw}")
    yield held
