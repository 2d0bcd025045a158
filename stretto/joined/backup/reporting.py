"""Tells the user what would be left of a run without its hosts."""

from __future__ import annotations

import threading
from typing import Final

from stretto.core.redaction import redact
from stretto.errors import StrettoError
from stretto.joined.backup.keeper import describe_backup
from stretto.joined.backup.store import Backup, BackupStore
from stretto.joined.launch import OFF, Launch
from stretto.launch.hosts.run_folder import RunFolder

AT_HOME: Final = "on this machine"
_ANSWER_SECONDS: Final = 10.0


def describe_plan(launch: Launch, *, is_attached: bool) -> str:
    """Return one of the first lines."""
    traffic = f"with up to {launch.backup_limit:g} GB of traffic an hour"
    if launch.backup == OFF:
        return "the work is only on the hosts, since --backup is off"
    if launch.bucket:
        return f"the leader keeps a backup in {redact(launch.bucket)}, {traffic}"
    if launch.is_invited:
        return "the work is only on the machines of the run; --backup URL keeps it in a bucket too"
    if is_attached:
        return f"this machine keeps a backup while it is attached, {traffic}; see --backup"
    return "new work is only on the hosts; stretto attach keeps a backup here, and --backup URL one in a bucket"


def find_at_home(runs: tuple[str, ...]) -> Backup | None:
    """Return the backup of the first of these runs that has one on this machine."""
    return next(filter(None, (BackupStore(RunFolder(run, None).backup).find() for run in runs)), None)


def describe_safety(run: str, launch: Launch) -> tuple[int | None, str]:
    """Return the step up to which the work is known to be safe, and a sentence about that."""
    runs = (run, *launch.resumes)
    if launch.bucket:
        return _ask_bucket(launch.bucket, runs)
    if not launch.has_backup_at_home:
        return None, describe_plan(launch, is_attached=False)
    return _describe(find_at_home(runs), AT_HOME)


def _describe(backup: Backup | None, where: str) -> tuple[int | None, str]:
    gaps = "".join(f"; {gap}" for gap in backup.gaps) if backup else ""
    return backup.global_step if backup else None, describe_backup(backup, where) + gaps


def _ask_bucket(url: str, runs: tuple[str, ...]) -> tuple[int | None, str]:
    """Clients of object stores may try for minutes."""
    unknown = "this machine cannot read the backup ({}); stretto logs shows what the leader has saved"
    answers: list[tuple[int | None, str]] = [(None, unknown.format(f"{redact(url)} does not answer"))]

    def ask() -> None:
        try:
            backup = next(filter(None, (BackupStore.in_bucket(url, run).find() for run in runs)), None)
            answers.append(_describe(backup, f"in {redact(url)}"))
        except StrettoError as e:
            answers.append((None, unknown.format(e)))

    thread = threading.Thread(target=ask, name="stretto backup", daemon=True)
    thread.start()
    thread.join(_ANSWER_SECONDS)
    return answers[-1]
