"""Reads a backup. A damaged one gives way to the one before it."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.joined.backup.store import KEPT, Backup, BackupStore, Damage, describe_damage
from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_folder import FolderEntry
from stretto.joined.saved.run import SavedRun, read_run


class FoundBackup(NamedTuple):
    """Each method raises :class:`Damage` if a checksum is wrong, and ``OSError`` if this disk fails."""

    store: BackupStore
    backup: Backup

    def read_state(self, scratch: Path, progress: CopyProgress | None = None) -> SavedRun:
        """Return the saved run. ``scratch`` is a path for a temporary file."""
        try:
            output_folder.write_file(scratch, self._read(self.backup.state, progress))
            try:
                return read_run(scratch)
            except DataError as e:
                raise Damage("the saved run has a wrong checksum") from e
        finally:
            scratch.unlink(missing_ok=True)

    def restore_files(self, output: Path | None, kept: Path, progress: CopyProgress | None = None) -> None:
        """Add the files of the output to that folder, and all others to ``kept``, where a restart looks for them."""
        others = [replace(x, path=x.path.removeprefix(KEPT)) for x in self.backup.output if x.path.startswith(KEPT)]
        if others:
            output_folder.fill(kept, others, lambda entry: self._read(entry, progress), may_replace=lambda _: True)
        if output is not None:
            output_folder.fill(output, self.backup.in_output, lambda entry: self._read(entry, progress))

    def _read(self, entry: FolderEntry, progress: CopyProgress | None) -> Iterable[bytes]:
        return self.store.read(entry) if progress is None else progress.count(self.store.read(entry))

    def warn_of(self, damage: Damage) -> None:
        logger.warning(f"the backup of step {self.backup.global_step:,} in {self.store} is damaged: {damage}")


def find_intact(folders: Sequence[Path], *, is_needed: bool = True) -> tuple[FoundBackup, SavedRun] | None:
    """Return the newest backup with the right checksums in the first of these folders that has one, and its run.

    Raises:
        DataError: one ``is_needed`` and all are damaged, or this disk fails.
    """
    stores = {folder: BackupStore(folder) for folder in folders}
    for folder, store in stores.items():
        while (backup := store.find()) is not None:
            found = FoundBackup(store, backup)
            try:
                for entry in backup.output:
                    deque(store.read(entry), maxlen=0)
                return found, found.read_state(folder / f"state-{os.getpid()}")
            except Damage as e:
                found.warn_of(e)
                store.reject(backup)
            except OSError as e:
                raise DataError(f"the backup in {store} cannot be checked ({e}); correct that, and try again") from e
    if is_needed and (text := describe_damage(stores.values())):
        raise DataError(text)
    return None
