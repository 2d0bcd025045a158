"""Backups without a training."""

import hashlib
from collections.abc import Mapping

from msgspec.structs import replace

from stretto.joined.backup.store import STATE_DIGEST, Backup, BackupStore, hash_command
from stretto.joined.files.output_folder import FolderEntry
from stretto.joined.launch import Launch


def write_backup(
    store: BackupStore, run: str, launch: Launch, step: int, state: bytes = b"", files: Mapping[bytes, bytes] = {}
) -> None:
    contents = {b"state": state or f"the state of step {step}".encode(), **files}
    entries = [
        FolderEntry(path=name, mode=0o100600, size=len(content), digest=hashlib.sha256(content).hexdigest())
        for name, content in contents.items()
    ]
    backup = Backup(
        run=run,
        number=step,
        global_step=step,
        resumes=launch.resumes,
        begun=0.0,
        wall=0.0,
        state=replace(entries[0], digest=f"{STATE_DIGEST}{step}"),
        output=entries[1:],
        options=launch.options,
        machines=launch.machines,
        folder=launch.output,
        command=hash_command(launch.command, run),
    )
    store.add(backup, lambda entry: [contents[entry.path]])
