"""Decides when the next backup is made, keeps its traffic within the limit, and tells the user."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from stretto.joined.backup.store import Backup, BackupStore, ReadFile
from stretto.joined.output_files import megabytes
from stretto.joined.output_folder import FolderEntry

_HOUR: Final = 3600.0
_MIN_SECONDS: Final = 10.0
_MAX_SECONDS: Final = 1800.0
_AT_RISK: Final = 0.05
"""Between these limits, this part of the time so far lies between two backups."""
_BUSY: Final = 0.1
"""The part of the time in which a backup may compete with the training for the leader's link."""
_QUIET_SECONDS: Final = 600.0
_MAX_GAPS: Final = 10
_SILENT_FAILURES: Final = 2
"""An attempt also fails when the leader is lost, or when the script replaces a file."""


class BackupKeeper:
    """Writes the backups of one run. It begins with the traffic of one hour in hand.

    Args:
        where: the place, as words for the user.
        limit: in gigabytes an hour.
    """

    def __init__(
        self, where: str, limit: float, say: Callable[[str], None], now: Callable[[], float] = time.monotonic
    ) -> None:
        self._where = where
        self._limit = limit
        self._say = say
        self._now = now
        self._begun = now()
        self._due_at = self._begun + _MIN_SECONDS
        self._told_at = -math.inf
        self._said: set[str] = set()
        self._failures = 0
        self._sent = 0
        """Since the last whole backup."""

    @property
    def is_due(self) -> bool:
        return self._now() >= self._due_at

    def pause(self, at_least: float = 0.0) -> None:
        usual = min(_MAX_SECONDS, max(_MIN_SECONDS, _AT_RISK * (self._now() - self._begun)))
        self._due_at = max(self._due_at, self._now() + max(usual, at_least))

    def on_failure(self, reason: str, *, is_last: bool) -> None:
        self._failures += 1
        if is_last:
            self._say(f"the last backup has failed ({reason})")
        elif self._failures == _SILENT_FAILURES + 1:
            self._told_at = -math.inf
            self._say(
                f"the backup fails, so new work is only on the hosts ({reason}). The run trains on and tries again"
            )

    def write(
        self, store: BackupStore, backup: Backup, read: ReadFile, *, is_last: bool, may_prune: Callable[[], bool]
    ) -> bool:
        """Return whether the store has got the backup."""
        previous = store.find()
        if previous is not None and is_last and backup.worth < previous.worth:
            return False
        size = sum(entry.size for entry in store.find_missing(backup))
        backup = replace(backup, traffic=(previous.traffic if previous else 0) + self._sent + size)
        if not self._can_afford(backup, size, is_last=is_last):
            return False
        if self._failures and may_prune():
            store.prune(backup)
        self._copy(store, backup, read)
        if may_prune():
            store.prune()
        self._tell(backup, is_last=is_last)
        return True

    def _can_afford(self, backup: Backup, size: int, *, is_last: bool) -> bool:
        """The last backup may take the traffic of a further hour."""
        earned = max(self._now() - self._begun, backup.wall - backup.begun) + _HOUR * (1 + is_last)
        wait = _HOUR * backup.traffic / (self._limit * 1e9) - earned
        if wait > 0:
            self.pause(wait)
            if is_last or backup.number == 1 or wait > _MAX_SECONDS:
                fate = "is left out" if is_last else f"waits for {math.ceil(wait / 60):,} minutes"
                self._say(
                    f"the next backup takes {megabytes(size)}, so it {fate}, and new work is only on the hosts. "
                    f"--backup-limit allows {self._limit:g} GB an hour"
                )
        return wait <= 0

    def _copy(self, store: BackupStore, backup: Backup, read: ReadFile) -> None:
        def count(entry: FolderEntry) -> Iterator[bytes]:
            for chunk in read(entry):
                self._sent += len(chunk)
                yield chunk

        begun = self._now()
        try:
            store.add(backup, count)
        finally:
            self.pause((self._now() - begun) * (1 / _BUSY - 1))
        self._sent = 0
        self._failures = 0

    def _tell(self, backup: Backup, *, is_last: bool) -> None:
        if not is_last and self._now() - self._told_at >= _QUIET_SECONDS:
            self._told_at = self._now()
            self._say(describe_backup(backup, self._where))
        for gap in (gap for gap in backup.gaps if gap not in self._said and len(self._said) < _MAX_GAPS):
            self._said.add(gap)
            self._say(f"the backup is partial: {gap}")


def describe_backup(backup: Backup | None, where: str) -> str:
    if backup is None:
        return f"the work is only on the hosts: there is no backup {where}"
    size = sum(entry.size for entry in backup.files.values())
    return (
        f"the work up to step {backup.global_step:,} is safe {where} ({megabytes(size)}; all backups have sent "
        f"{megabytes(backup.traffic)})"
    )
