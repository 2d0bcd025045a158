"""Keeps the files of a backup on the leader until they have arrived, so that an interrupted copy can continue."""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

import msgspec

from stretto.core.decoding import decode_json
from stretto.joined.backup.store import Backup
from stretto.joined.files.output_files import Look, Stamp
from stretto.launch.hosts.run_folder import RunFolder

_IDLE_SECONDS: Final = 600.0
"""After a longer interruption, a recent state is worth more than what has arrived, unless that took even longer."""

type _Record = tuple[Backup, dict[str, Stamp]]


class Outgoing:
    """A folder of links, which are named by digests. Without it, a copy still works, but would begin again."""

    def __init__(self, place: RunFolder) -> None:
        self._folder = place.outgoing
        self._record = self._folder / "backup.json"
        self._progress = self._folder / "progress"

    def create_file(self) -> IO[bytes]:
        """Open a new file that lasts until :meth:`clear`."""
        self._folder.mkdir(exist_ok=True)
        return (self._folder / f"copy-{secrets.token_hex(8)}").open("xb")

    def keep(self, backup: Backup, looks: Mapping[str, Look]) -> None:
        with suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            for digest, look in looks.items():
                _link(look, self._folder / digest)
            stamps = {digest: Stamp(look.size, look.modified) for digest, look in looks.items()}
            self._record.write_bytes(msgspec.json.encode((backup, stamps)))

    def note_progress(self) -> None:
        with suppress(OSError):
            self._progress.touch()

    @property
    def has_begun(self) -> bool:
        return self._progress.exists() and self._record.exists()

    def find(self, number: int) -> tuple[Backup, dict[str, Look]] | None:
        """Return the backup with this number and its files, if its copy is worth continuing."""
        with suppress(OSError, msgspec.MsgspecError):
            backup, stamps = decode_json(self._record.read_bytes(), _Record)
            stopped = self._progress.stat().st_mtime
            is_recent = time.time() - stopped < max(_IDLE_SECONDS, stopped - backup.wall)
            looks = {digest: Look(b"", self._folder / digest, 0, *stamp) for digest, stamp in stamps.items()}
            is_intact = all(look.path.stat().st_mtime_ns == look.modified for look in looks.values())
            if backup.number == number and is_recent and is_intact:
                return backup, looks
        return None

    def clear(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)


def _link(look: Look, path: Path) -> None:
    """A file on another disk lasts only until the script deletes it."""
    if look.is_small:
        path.write_bytes(look.tail)
        os.utime(path, ns=(look.modified, look.modified))
        return
    try:
        path.hardlink_to(look.path.resolve())
    except OSError:
        path.symlink_to(look.path.resolve())
