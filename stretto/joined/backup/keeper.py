"""Writes each backup that the limit allows, and tells the user what to expect and what is safe."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from stretto.core.user_messages import Detail
from stretto.joined.backup.pacing import GRACE_SECONDS, MAX_AGE, Pacing
from stretto.joined.backup.store import Backup, BackupStore, ReadFile
from stretto.joined.files.output_files import megabytes
from stretto.joined.files.output_folder import FolderEntry

_QUIET_SECONDS: Final = 600.0
_MEASURING_SECONDS: Final = 10.0
_MAX_GAPS: Final = 10
_SILENT_FAILURES: Final = 2
"""An attempt also fails when the leader is lost, or when the script replaces a file."""


class _Superseded(BaseException):
    """Ends a copy. A store would report an ``Exception`` as its own failure."""


class BackupKeeper:
    """Writes the backups of one run.

    Args:
        where: the place, as words for the user.
        limit: in gigabytes an hour. It does not hold for the first backup, nor for a last one.
        estimate_save: returns the seconds of a save, if the host itself writes a last backup at a preemption.

    Attributes:
        pacing: says when to call :meth:`write`.
        is_superseded: whether a last backup waits. A regular one that is less than half done then gives way.
    """

    def __init__(
        self,
        where: str,
        limit: float,
        say: Callable[[Detail | str], None],
        now: Callable[[], float] = time.monotonic,
        estimate_save: Callable[[], float] | None = None,
        least_pause: float = 0.0,
    ) -> None:
        self._estimate_save = estimate_save
        self._is_on_host = estimate_save is not None
        self.is_superseded = False
        self._where = where
        self._limit = limit
        self._say = say
        self._now = now
        self.pacing = Pacing(limit, now, least_pause)
        self._safe_at = now()
        """When the state of the newest backup was saved."""
        self._warned_at = -math.inf
        self._announced = 0
        self._obstacle = ""
        self._told_at = -math.inf
        self._has_warned = False
        """Whether the user was told that work is at risk, and not yet that it is safe again."""
        self._said: set[str] = set()
        self._failures = 0
        self._sent = 0
        """Since the last whole backup."""

    def check_age(self) -> None:
        """Warn if much work is at risk. Call it from another thread than :meth:`write`, since a copy may stall."""
        now = self._now()
        if now - max(self._safe_at, self._warned_at) > MAX_AGE:
            self._warned_at = now
            self._has_warned = True
            obstacle = self._obstacle or "no later state has arrived; see stretto status"
            self._say(f"the work of the last {minutes(now - self._safe_at)} is only on the hosts: {obstacle}")

    def forget_age(self) -> None:
        """Call it while another machine writes the backups."""
        self._safe_at = self._now()

    def on_failure(self, reason: str, *, is_last: bool) -> None:
        self._failures += 1
        self._obstacle = f"the backup fails ({reason})"
        if is_last:
            self._say(f"the last backup has failed ({reason})")
        elif self._failures == _SILENT_FAILURES + 1:
            self._has_warned = True
            self._say(
                f"the backup fails, so new work is only on the hosts ({reason}). The run trains on and tries again"
            )

    def write(
        self, store: BackupStore, backup: Backup, read: ReadFile, *, is_last: bool, may_prune: Callable[[], bool]
    ) -> bool:
        """Return whether the store has got the backup."""
        previous = store.find()
        has_begun_again = previous is not None and backup.global_step < previous.global_step
        if previous is not None and backup.worth < previous.worth and (is_last or has_begun_again):
            return False
        size = sum(entry.size for entry in store.find_missing(backup))
        backup = replace(backup, traffic=(previous.traffic if previous else 0) + self._sent + size)
        if not is_last:
            self._announce(size)
        can_afford = previous is None or is_last or self._can_afford(backup, size)
        if previous is not None:
            self._safe_at = self._now() - previous.age_at(backup.wall)
        if not can_afford:
            return False
        if self._failures and may_prune():
            store.prune(backup)
        try:
            self._copy(store, backup, read, size, is_last=is_last)
        except _Superseded:
            return False
        if may_prune():
            store.prune()
        self._tell(backup, is_last=is_last)
        return True

    def _announce(self, size: int) -> None:
        """Say what to expect, and say it again if the backups have grown enough to matter."""
        if not self._announced or size > max(2 * self._announced, self.pacing.budget):
            self._announced = max(1, size)
            least, greatest = self.pacing.intervals(size)
            later = f", and of up to {minutes(greatest)} in a long run" if greatest > least + 60 else ""
            work = f"{least:.0f} seconds" if least < 60 else minutes(least)
            text = (
                f"a loss without warning would cost the work of about {work}{later}, if the link keeps up. A backup "
                f"takes {megabytes(size)}, and --backup-limit allows {self._limit:g} GB an hour"
            )
            self._say(text if least > MAX_AGE else Detail(text))

    def _check_grace(self, copy_seconds: float) -> None:
        if self._estimate_save is not None and (seconds := self._estimate_save() + copy_seconds) > GRACE_SECONDS:
            self._estimate_save = None
            self._say(
                f"a last backup would take about {seconds:.0f} s, but some providers give only {GRACE_SECONDS:g} s "
                "after their notice. A preemption would then cost the work since the backup before. Choose a bucket "
                "nearer to this machine, or a higher --backup-limit"
            )

    def _can_afford(self, backup: Backup, size: int) -> bool:
        wait = self.pacing.time_to_afford(backup)
        limit = f"--backup-limit allows {self._limit:g} GB an hour"
        if wait > 0:
            self._obstacle = f"the next backup takes {megabytes(size)}, and {limit}"
            self.pacing.pause(wait)
            if wait > MAX_AGE:
                self._has_warned = True
                self._say(
                    f"the next backup takes {megabytes(size)}, so it waits for {minutes(wait)}, and new work is only "
                    f"on the hosts. {limit}"
                )
        return wait <= 0

    def _copy(self, store: BackupStore, backup: Backup, read: ReadFile, size: int, *, is_last: bool) -> None:
        def count(entry: FolderEntry) -> Iterator[bytes]:
            for chunk in read(entry):
                self._sent += len(chunk)
                self._obstacle = (
                    f"{megabytes(self._sent - before)} of the next backup's {megabytes(size)} have arrived. A faster "
                    "link, as to a bucket with --backup URL, or a higher --backup-limit would help"
                )
                if self.is_superseded and not is_last and 2 * (self._sent - before) < size:
                    raise _Superseded
                if self._now() > begun + _MEASURING_SECONDS and not is_last:
                    self._check_grace((self._now() - begun) * backup.state.size / (self._sent - before))
                yield chunk

        begun = self._now()
        before = self._sent
        store.add(backup, count, in_parallel=is_last and self._is_on_host)
        self._safe_at = begun - backup.age_at(backup.wall)
        self.pacing.on_copy(
            size, self._now() - begun, size=max(self._sent, backup.state.size), age=self._now() - self._safe_at
        )
        if size >= backup.state.size and not is_last:
            self._check_grace((self._now() - begun) * backup.state.size / size)
        self._wait_for_limit(backup, min(self._sent, backup.state.size))
        self._sent = 0
        self._failures = 0

    def _wait_for_limit(self, backup: Backup, next_size: int) -> None:
        """The leader should not save for a backup that would have to wait."""
        wait = self.pacing.time_to_afford(backup) + self.pacing.time_to_earn(next_size)
        self.pacing.pause(wait)
        self._obstacle = f"--backup-limit allows {self._limit:g} GB an hour" if wait > 0 else ""

    def _tell(self, backup: Backup, *, is_last: bool) -> None:
        if not is_last and (self._has_warned or self._now() - self._told_at >= _QUIET_SECONDS):
            text = describe_backup(backup, self._where)
            self._say(text if self._has_warned else Detail(text))
            self._told_at = self._now()
            self._has_warned = False
        for gap in (gap for gap in backup.gaps if gap not in self._said and len(self._said) < _MAX_GAPS):
            self._said.add(gap)
            self._say(f"the backup is partial: {gap}")


def minutes(seconds: float) -> str:
    """Return a duration for a message.

    >>> minutes(5), minutes(70), minutes(1790)
    ('under a minute', '1 minute', '30 minutes')
    """
    count = round(seconds / 60)
    return "under a minute" if seconds < 60 else f"{count:,} minute{'s' * (count > 1)}"


def describe_backup(backup: Backup | None, where: str) -> str:
    if backup is None:
        return f"the work is only on the hosts: there is no backup {where}"
    size = sum(entry.size for entry in backup.files.values())
    return (
        f"the work up to step {backup.global_step:,} is safe {where} ({megabytes(size)}; all backups have sent "
        f"{megabytes(backup.traffic)})"
    )
