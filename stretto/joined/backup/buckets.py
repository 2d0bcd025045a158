"""What a launcher does with the bucket of ``--backup``."""

from __future__ import annotations

import re
from typing import Final

from stretto.checkpoint.filesystem import open_file_system
from stretto.core.redaction import redact
from stretto.errors import UsageError
from stretto.joined.backup.store import BackupStore, hash_command
from stretto.joined.launch import OFF, Launch

_RUN_NAME: Final = re.compile(r"\d{8}-\d{6}-[\w.-]+")


def check_url(text: str) -> str:
    """Return the value of ``--backup``. It becomes an argument of processes, which other users can see."""
    if text == OFF:
        return text
    if not re.fullmatch(r"(?!memory:)[\w+.-]+://.*[^/].*", text):
        raise UsageError(f"--backup {redact(text)}: give off, or a URL such as s3://bucket/runs or file:///mnt/runs")
    if re.search(r"://.*:.*@|\?", text):
        raise UsageError(
            f"--backup {redact(text)}: leave passwords and options out of the URL. Put them into the variables or the "
            "configuration of fsspec on each machine"
        )
    return text.rstrip("/")


def find_run(launch: Launch, part: str) -> tuple[str, Launch]:
    """Return the name and the launch of the bucket's newest run with this command, or with ``part`` in its name."""
    others = []
    for name in sorted(filter(_RUN_NAME.fullmatch, open_file_system(launch.bucket).list_folder("")), reverse=True):
        if (backup := BackupStore.in_bucket(launch.bucket, name).find()) is None:
            continue
        if part in name if part else backup.command == hash_command(launch.command, name):
            return name, Launch(command=(), options=backup.options, machines=backup.machines, output=backup.folder)
        others.append(name)
    advice = f"name one with --resume-from, such as {others[0]}" if others else "leave the option out"
    which = f"a run named {part!r}" if part else "this command"
    raise UsageError(f"--resume: {redact(launch.bucket)} has no backup of {which}; {advice}")
