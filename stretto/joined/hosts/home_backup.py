"""Keeps the backup of a run on the machine that follows it over ssh, and sends it to the hosts of a resumed run."""

from __future__ import annotations

import shlex
import shutil
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from stretto.core.user_messages import Detail
from stretto.errors import DataError, StrettoError
from stretto.joined.backup.keeper import BackupKeeper
from stretto.joined.backup.reporting import AT_HOME, find_at_home, find_safety
from stretto.joined.backup.store import Backup, BackupStore
from stretto.joined.files.output_files import megabytes
from stretto.joined.launcher import launch_of, say
from stretto.joined.result.calls import Hosts
from stretto.joined.result.remote import AskWorth, SendBackup
from stretto.joined.saved.header import NOTHING, Worth
from stretto.launch.hosts.launcher import collect_signals
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs
from stretto.launch.hosts.ssh import HostError, for_all

_POLL_SECONDS: Final = 0.25
_NOTICE_SECONDS: Final = 3.0
_REFUSED_SECONDS: Final = 300.0
"""Frequent logins that fail could get this machine banned."""
_SPARE_BYTES: Final = 500_000_000
_DETACHED: Final = (128 + signal.SIGHUP, 128 + signal.SIGQUIT)


def follow_with_backup(
    run: Run, command: str | None, follow: Callable[[], int], show: Callable[[Detail | str], None]
) -> int:
    """Return ``follow()``, which is the exit code of an attached launcher. ``command`` is the ssh command."""
    if not (run.job.command and launch_of(run).has_backup_at_home):
        return follow()
    fetcher = _BackupFetcher(Hosts(run, command), show)
    try:
        code = follow()
        if code not in _DETACHED:
            fetcher.finish()
        return code
    finally:
        fetcher.close()


class _BackupFetcher:
    """Works in a thread. Of several terminals that follow a run, only one does."""

    def __init__(self, hosts: Hosts, show: Callable[[Detail | str], None]) -> None:
        self._hosts = hosts
        self._show = show
        self._launch = launch_of(hosts.run)
        self._place = RunFolder(hosts.run.name, None)
        self._store = BackupStore(self._place.backup)
        self._keeper = BackupKeeper(AT_HOME, self._launch.backup_limit, self._say)
        self._leader = 0
        self._ending = threading.Event()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="stretto backup", daemon=True)
        self._thread.start()

    def finish(self) -> None:
        """Fetch what the hosts have saved at a stop or a preemption notice, unless the run has a result."""
        run = self._place.load() or self._hosts.run
        if run.outcome is not None and (run.outcome.kind == "finished" or run.outcome.is_before_training):
            return
        if not run.ends_at_once:
            self._ending.set()
            self._wait()
        safety = find_safety(run.name, self._launch)
        if safety.step is not None:
            self._say(f"{safety.text}, and works on any hosts")

    def _wait(self) -> None:
        with collect_signals(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT) as received:
            self._thread.join(_NOTICE_SECONDS)
            if self._thread.is_alive() and not received:
                self._say("fetching a last backup; Ctrl-C skips it")
            while self._thread.is_alive() and not received:
                self._thread.join(_POLL_SECONDS)

    def close(self) -> None:
        self._is_closed = True
        self._ending.set()
        while self._thread.is_alive():
            self._hosts.interrupt()
            self._thread.join(_POLL_SECONDS)

    def _say(self, text: Detail | str) -> None:
        if not self._is_closed:
            with suppress(OSError):  # (a closed terminal)
                self._show(text)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._ending.wait(_POLL_SECONDS)
            try:
                self._place.create()
                with self._place.lock("keep") as lock:
                    if lock is not None:
                        self._keep()
                        return
            except OSError as e:
                self._say(f"the work is only on the hosts, since {self._place.path} cannot be written ({e.strerror})")
                return

    def _keep(self) -> None:
        self._keeper.forget_age()
        threading.Thread(target=self._watch_age, name="stretto backup age", daemon=True).start()
        while not self._ending.wait(_POLL_SECONDS):
            if self._keeper.pacing.is_due:
                self._fetch(is_last=False)
                self._keeper.pacing.pause()
        self._fetch(is_last=True)

    def _watch_age(self) -> None:
        while not self._ending.wait(_NOTICE_SECONDS):
            self._keeper.check_age()

    def _fetch(self, *, is_last: bool) -> None:
        run = self._hosts.run = self._place.load() or self._hosts.run
        problems = []
        for index in sorted(run.present, key=lambda index: (index != self._leader, index)):
            try:
                if self._is_closed or (run.hosts[index].agents and self._fetch_from(index, is_last=is_last)):
                    return
            except StrettoError as e:
                problems.append(str(e))
                if isinstance(e, HostError) and e.is_refusal:
                    self._keeper.pacing.pause(_REFUSED_SECONDS)
        if problems:
            self._keeper.on_failure(". ".join(problems), is_last=is_last)

    def _fetch_from(self, index: int, *, is_last: bool) -> bool:
        """Return whether this host had a backup to give."""
        request = SendBackup(
            self._place.name, index, self._launch, self._store.find(), is_last, self._keeper.pacing.budget
        )
        with self._hosts.open_backup(request) as (backup, read, confirm):
            if backup is None:
                return False
            self._leader = index
            self._store.prune(backup)
            self._check_room(backup)
            if self._keeper.write(self._store, backup, read, is_last=is_last, may_prune=lambda: True) and not is_last:
                confirm()
                if self._store.has_fallback:
                    self._remove_superseded(backup)
            return True

    def _remove_superseded(self, backup: Backup) -> None:
        for name in self._launch.resumes:
            if (former := find_at_home((name,))) is None or backup.supersedes(former):
                RunFolder(name, None).remove_backup()

    def _check_room(self, backup: Backup) -> None:
        needed = sum(entry.size for entry in self._store.find_missing(backup)) + _SPARE_BYTES
        if shutil.disk_usage(self._place.path).free < needed:
            raise DataError(f"it needs {megabytes(needed)} of free space in {self._place.path}")


def send_backup(run: Run) -> None:
    """Before a resumed run starts, give one of its hosts the backup of this machine, unless they have a later state."""
    folders = [RunFolder(name, None).backup for name in run.job.resumes]
    if not any(folder.exists() for folder in folders):
        return
    hosts = Hosts(run, None)
    training = [index for index, host in enumerate(run.hosts) if host.agents]
    on_hosts = max(for_all(lambda index: hosts.ask(index, AskWorth(run.job.resumes), Worth), training))
    if on_hosts != NOTHING and ((newest := find_at_home(run.job.resumes)) is None or newest.worth <= on_hosts):
        return
    from stretto.joined.backup.restoring import find_intact  # noqa: PLC0415  (it imports PyTorch)

    if (found := find_intact(folders, is_needed=on_hosts == NOTHING)) is not None:
        (store, backup), _ = found
        if backup.worth > on_hosts:
            say(f"sending the backup of step {backup.global_step:,} to {run.hosts[training[0]].name}")
            hosts.send_backup(training[0], backup, store)


def mention_old_backups(but: tuple[str, ...]) -> None:
    """Each may be the only copy of its run, so only the user deletes it."""
    names = [run.name for run in known_runs() if run.name not in but and not RunFolder(run.name, None).is_backed_up]
    if backups := list(filter(None, (find_at_home((name,)) for name in names))):
        size = sum(entry.size for backup in backups for entry in backup.files.values())
        say(
            f"the backups of earlier runs take {megabytes(size)} here. To delete the oldest, run: "
            f"rm -r {shlex.quote(str(RunFolder(backups[-1].run, None).backup))}"
        )
