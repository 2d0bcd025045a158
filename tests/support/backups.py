"""Backups without a training."""

import hashlib

from stretto.joined.backup.store import Backup, BackupStore, hash_command
from stretto.joined.files.output_folder import FolderEntry
from stretto.joined.launch import Launch


def write_backup(store: BackupStore, run: str, launch: Launch, step: int) -> None:
    content = f"the state of step {step}".encode()
    backup = Backup(
        run=run,
        number=step,
        global_step=step,
        resumes=launch.resumes,
        begun=0.0,
        wall=0.0,
        state=FolderEntry(path=b"state", mode=0o100600, size=len(content), digest=hashlib.sha256(content).hexdigest()),
        output=[],
        options=launch.options,
        machines=launch.machines,
        folder=launch.output,
        command=hash_command(launch.command, run),
    )
    store.add(backup, lambda _: [content])
