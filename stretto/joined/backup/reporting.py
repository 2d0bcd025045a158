"""Tells the user what would be left of a run without its hosts."""

from __future__ import annotations

import threading
import time
from typing import Final, NamedTuple

from stretto.core.redaction import redact
from stretto.errors import StrettoError
from stretto.joined.backup.keeper import describe_backup, minutes
from stretto.joined.backup.pacing import MAX_AGE
from stretto.joined.backup.store import Backup, BackupStore
from stretto.joined.launch import OFF, Launch
from stretto.launch.hosts.run_folder import RunFolder

AT_HOME: Final = "on this machine"
_ANSWER_SECONDS: Final = 10.0


class Safety(NamedTuple):
    """What would outlive the hosts. Without a known backup, there is only the sentence.

    Attributes:
        age: the seconds since the state of that step was saved.
    """

    text: str
    step: int | None = None
    age: float | None = None

    @property
    def is_recent(self) -> bool:
        return self.age is not None and self.age <= MAX_AGE


def describe_plan(launch: Launch, *, is_attached: bool) -> str:
    """Return where the work will be safe."""
    if launch.machines == 1 and launch.bucket:
        return f"a backup goes to {redact(launch.bucket)}, and stays until you delete it"
    if launch.machines == 1 and launch.is_invited:
        return "the work is saved only where it trains (--backup URL keeps it in a bucket too)"
    if launch.backup == OFF:
        return "the work is only on the hosts, since --backup is off"
    if launch.bucket:
        return f"the leader keeps a backup for --resume in {redact(launch.bucket)}, which stays until you delete it"
    if launch.is_invited:
        return "the work is only on the machines of the run (--backup URL keeps it in a bucket too)"
    if is_attached:
        return f"this machine keeps a backup while it is attached, with up to {launch.backup_limit:g} GB an hour"
    return "new work is only on the hosts; stretto attach keeps a backup here, and --backup URL one in a bucket"


def find_at_home(runs: tuple[str, ...]) -> Backup | None:
    """Return the backup of the first of these runs that has one on this machine."""
    return next(filter(None, (BackupStore(RunFolder(run, None).backup).find() for run in runs)), None)


def find_safety(run: str, launch: Launch) -> Safety:
    runs = (run, *launch.resumes)
    if launch.bucket:
        return _ask_bucket(launch.bucket, runs)
    if not launch.has_backup_at_home:
        return Safety(describe_plan(launch, is_attached=False))
    return _describe(find_at_home(runs), AT_HOME)


def _describe(backup: Backup | None, where: str) -> Safety:
    text = describe_backup(backup, where)
    if backup is None:
        return Safety(text)
    age = backup.age_at(time.time())
    gaps = "".join(f"; {gap}" for gap in backup.gaps)
    return Safety(f"{text}. That backup is {minutes(age)} old{gaps}", backup.global_step, age)


def _ask_bucket(url: str, runs: tuple[str, ...]) -> Safety:
    """Clients of object stores may try for minutes."""
    unknown = "this machine cannot read the backup ({}); stretto logs shows what the leader has saved"
    answers = [Safety(unknown.format(f"{redact(url)} does not answer"))]

    def ask() -> None:
        try:
            backup = next(filter(None, (BackupStore.in_bucket(url, run).find() for run in runs)), None)
            answers.append(_describe(backup, f"in {redact(url)}"))
        except StrettoError as e:
            answers.append(Safety(unknown.format(e)))

    thread = threading.Thread(target=ask, name="stretto backup", daemon=True)
    thread.start()
    thread.join(_ANSWER_SECONDS)
    return answers[-1]
