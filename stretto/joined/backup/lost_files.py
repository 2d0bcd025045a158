"""Keeps the files that only a former leader had. One of them may be the best model."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from stretto.hooks.files.undo_log import ARCHIVE
from stretto.hooks.shared.checkpoints import is_checkpoint_name
from stretto.joined.backup.store import Backup, BackupStore
from stretto.joined.files import output_folder
from stretto.joined.files.output_files import look_at_all
from stretto.joined.files.output_folder import FolderEntry


def find_lost(backup: Backup, entries: Sequence[FolderEntry], host: int | None) -> list[FolderEntry]:
    """Return the files of a backup that this host's entries must not replace, with paths in the archive.

    A later file replaces that of another host, unless a restarted script may have written it without knowing the past.
    """
    digests = {entry.digest for entry in entries}
    missing = [entry for entry in backup.in_output if entry.size and entry.digest not in digests]
    modified = {entry.path: entry.modified for entry in entries}
    has_restarted = any(map(_is_archived, entries))

    def is_lost(entry: FolderEntry) -> bool:
        if _is_archived(entry) or any(map(is_checkpoint_name, Path(os.fsdecode(entry.path)).parts)):
            return False
        return backup.host not in (None, host) and (has_restarted or modified.get(entry.path, 0) <= entry.modified)

    folder = os.fsencode(f"{ARCHIVE}/{time.strftime('%Y%m%d-%H%M%S', time.localtime(backup.wall))}-backup/")
    earlier = [entry for entry in missing if _is_archived(entry) and entry.path not in modified]
    return earlier + [replace(entry, path=folder + entry.path) for entry in missing if is_lost(entry)]


def restore_lost(store: BackupStore, result: Path, host: int) -> None:
    """Add to the result of this host what only the backup has.

    Raises:
        OSError, DataError: the backup is still needed.
    """
    backup = store.find()
    if backup is None or (backup.host == host and not any(map(_is_archived, backup.output))):
        return
    entries = [output_folder.describe_entry(result, look) for look in look_at_all(result, lambda _: True).values()]
    output_folder.fill(result, find_lost(backup, entries, host), store.read)


def _is_archived(entry: FolderEntry) -> bool:
    return entry.path.startswith(os.fsencode(f"{ARCHIVE}/"))
