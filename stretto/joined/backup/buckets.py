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
    """Return the name and the launch of the bucket's only run with this command, or with ``part`` in its name."""
    names = sorted(filter(_RUN_NAME.fullmatch, open_file_system(launch.bucket).list_folder("")), reverse=True)
    backups = list(filter(None, (BackupStore.in_bucket(launch.bucket, name).find() for name in names)))
    meant = [
        one for one in backups if (part in one.run if part else one.command == hash_command(launch.command, one.run))
    ]
    continued = {name for one in meant for name in one.resumes}
    meant = [one for one in meant if one.run not in continued]
    if len(meant) > 1:
        listed = ", ".join(f"{one.run} (step {one.global_step:,})" for one in meant)
        raise UsageError(
            f"--resume: {redact(launch.bucket)} has several such runs; name one with --resume-from: {listed}"
        )
    for one in meant:
        return one.run, Launch(
            command=(), options=one.options, machines=one.machines, output=one.folder, resumes=one.resumes
        )
    advice = (
        f"name one with --resume-from, such as {backups[0].run}"
        if backups
        else "check the URL, or start anew without --resume"
    )
    which = f"a run named {part!r}" if part else "this command"
    raise UsageError(f"--resume: {redact(launch.bucket)} has no backup of {which}; {advice}")
