"""What a launcher does with the bucket of ``--backup``."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Final

from stretto.checkpoint.filesystem import LocalFolder, open_file_system
from stretto.core.optional_packages import install_command
from stretto.core.redaction import redact
from stretto.errors import StrettoError, UsageError
from stretto.joined.backup.store import Backup, BackupStore, hash_command
from stretto.joined.launch import OFF, Launch
from stretto.launch.hosts.run import is_called

_RUN_NAME: Final = re.compile(r"\d{8}-\d{6}-[\w.-]+")
_PROTOCOLS_OF_PACKAGE: Final = {
    "s3fs>=2024.6": ("s3", "s3a"),
    "gcsfs>=2024.6": ("gs", "gcs"),
    "adlfs": ("abfs", "abfss", "az"),
    "huggingface_hub": ("hf",),
    "ocifs": ("oci",),
    "ossfs": ("oss",),
    "paramiko": ("sftp", "ssh"),
    "smbprotocol": ("smb",),
}
"""s3fs and gcsfs pin fsspec. Without a lower bound, a newer fsspec would get their releases from before that pin."""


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


def list_requirements(launch: Launch) -> list[str]:
    """Return the packages that a host needs for the bucket of a run, and for those of the runs that it continues."""
    used = {url.partition("://")[0] for url in (launch.bucket, *launch.former_buckets)}
    return [package for package, protocols in _PROTOCOLS_OF_PACKAGE.items() if not used.isdisjoint(protocols)]


def describe_needs(launch: Launch) -> str:
    """Return what this machine must have to reach the buckets of a run."""
    missing = [one for one in list_requirements(launch) if find_spec(re.split("[<=>]", one)[0]) is None]
    return f"a package: {install_command(*missing)}" if missing else "access to it, with the credentials of its store"


def list_runs(url: str) -> list[str]:
    """Return the names of the runs in a bucket, the newest first. Those of a folder's other users do not count."""
    system = open_file_system(url)
    names = sorted(filter(_RUN_NAME.fullmatch, system.list_folder("")), reverse=True)
    return [name for name in names if not isinstance(system, LocalFolder) or os.access(system.root / name, os.R_OK)]


def read_backups(url: str) -> Iterator[Backup]:
    """Yield the last backup of each run in a bucket, the newest run first."""
    for name in list_runs(url):
        if backup := BackupStore.in_bucket(url, name).find():
            yield backup


def launch_in(backup: Backup) -> Launch:
    """Return what a backup records of the launch of its run."""
    return Launch(
        command=(), options=backup.options, machines=backup.machines, output=backup.folder, resumes=backup.resumes
    )


def find_run(launch: Launch, part: str) -> tuple[str, Launch]:
    """Return the name and the launch of the bucket's only run with this command, or with ``part`` in its name."""
    try:
        backups = list(read_backups(launch.bucket))
    except StrettoError as e:
        raise UsageError(f"--resume: {e}. To find the run, this machine needs {describe_needs(launch)}") from None
    meant = [
        one
        for one in backups
        if (is_called(part, one.run, one.resumes) if part else one.command == hash_command(launch.command, one.run))
    ]
    continued = {name for one in meant for name in one.resumes}
    meant = [one for one in meant if one.run not in continued]
    if len(meant) > 1:
        listed = ", ".join(f"{one.run} (step {one.global_step:,})" for one in meant)
        raise UsageError(
            f"--resume: {redact(launch.bucket)} has several such runs; name one with --resume-from: {listed}"
        )
    for one in meant:
        return one.run, launch_in(one)
    advice = (
        f"name one with --resume-from, such as {backups[0].run}"
        if backups
        else "check the URL, or start anew without --resume"
    )
    which = f"a run named {part!r}" if part else "this command"
    raise UsageError(f"--resume: {redact(launch.bucket)} has no backup of {which}; {advice}")
