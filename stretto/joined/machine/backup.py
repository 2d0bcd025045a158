"""What a machine process does for the backup: it shows its steps, writes to the bucket, and restores a backup."""

from __future__ import annotations

import os
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, NamedTuple

from stretto.core.command_secrets import KNOWN_FORMS, find_secrets
from stretto.core.logging import logger
from stretto.core.redaction import redact
from stretto.core.user_messages import CommonWarning, Detail, report
from stretto.errors import DataError, StrettoError, UsageError
from stretto.joined.backup.buckets import describe_needs
from stretto.joined.backup.keeper import BackupKeeper, describe_backup
from stretto.joined.backup.outgoing import Outgoing
from stretto.joined.backup.presence import Presence
from stretto.joined.backup.source import BackupSource, StepNote
from stretto.joined.backup.store import Backup, BackupStore
from stretto.joined.backup.upkeep import BucketUpkeep
from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_files import Look
from stretto.joined.launch import Launch
from stretto.joined.machine.host import ThisHost
from stretto.joined.result.places import folder_of
from stretto.launch.hosts.programs import terminal_environment
from stretto.launch.hosts.run_folder import RunFolder

_POLL_SECONDS: Final = 0.2
_NOTICE_SECONDS: Final = 3.0
_LAST_SECONDS: Final = 120.0
"""How long a stopped machine waits for its last backup."""
_OF_STORES: Final = re.compile(r"(AWS|AZURE|FSSPEC|GCSFS|GOOGLE|HF|OSS)_.*|.*_proxy", re.IGNORECASE)
_KNOWN_FORMS: Final = tuple(re.compile(form.encode()) for form in KNOWN_FORMS)
_SEARCHED_BYTES: Final = 16 << 20
"""Settings precede the tensors of a checkpoint, and the lines of a log."""


class SecretFinder:
    """Finds the files that must not go into a bucket. ``Trainer`` pickles its ``hub_token`` into each checkpoint.

    It knows the ``given`` secrets, and the values of the variables and options that are named like secrets.
    """

    def __init__(self, given: Iterable[str], environ: Mapping[str, str], command: Sequence[str]) -> None:
        self._secrets = {os.fsencode(value) for value in (*given, *find_secrets(command, environ)) if value}

    def has_secret(self, look: Look) -> bool:
        with look.open() as file:
            text = file.read(_SEARCHED_BYTES)
        return any(secret in text for secret in self._secrets) or any(form.search(text) for form in _KNOWN_FORMS)


class FoundBackup(NamedTuple):
    store: BackupStore
    backup: Backup

    def restore(self, state: Path, output: Path | None) -> None:
        """Write the saved state to a file, and add the script's files to a folder."""
        entries = self.backup.output
        progress = CopyProgress("restoring the backup", logger.info)
        progress.expect(sum(entry.size for entry in (self.backup.state, *entries)))
        try:
            with progress:
                if output is not None:
                    output_folder.fill(output, entries, lambda entry: progress.count(self.store.read(entry)))
                output_folder.write_file(state, progress.count(self.store.read(self.backup.state)))
        except OSError as e:
            raise DataError(f"this machine cannot restore the backup ({e}); correct that, and resume again") from e
        report(Detail(f"the backup is restored, with the work up to step {self.backup.global_step:,}"))
        for gap in self.backup.gaps:
            logger.warning(f"that backup is partial: {gap}")


class MachineBackup:
    """Works in threads, for which no step and no round waits.

    Attributes:
        identity: that of the bucket, after :meth:`find`. See :meth:`BackupStore.probe`.
    """

    def __init__(
        self, launch: Launch, host: ThisHost, place: RunFolder, estimate_save: Callable[[], float] = float
    ) -> None:
        self._launch = launch
        self._host = host
        self._place = place
        self._note = StepNote(place)
        self._note.end()
        self._leads = False
        self._has_led_last = False
        self._closed = threading.Event()
        self._is_urgent = threading.Event()
        self._urgent_states = deque[IO[bytes]](maxlen=1)
        self._saves = False
        self._store: BackupStore | None = None
        self._safe_step = -1
        self._has_named_files = False
        self._former: list[FoundBackup] = []
        self.identity = ""
        self._environ = _load_credentials(launch)
        self._where = f"in {redact(launch.bucket)}"
        self._keeper = BackupKeeper(self._where, launch.backup_limit, report, estimate_save=estimate_save)
        self._upkeep = BucketUpkeep(launch, place.name)
        self._presence = Presence(launch, place, place.path.name, logger.warning)
        self._threads = [threading.Thread(target=self._show_steps, name="stretto steps", daemon=True)]
        if launch.bucket:
            self._threads.append(threading.Thread(target=self._keep, name="stretto backup", daemon=True))
        for thread in self._threads:
            thread.start()

    def follow(self, leader: int | None, machine: int | None) -> None:
        """A run whose scripts have failed has no leader. The last one then owes the last backup."""
        self._leads = leader is not None and leader == machine
        if leader is not None:
            self._has_led_last = self._leads

    def hurry(self, state: Path) -> None:
        """A signal has announced the end of the job, and this file has its state. Any thread may call it."""
        with suppress(OSError):
            self._urgent_states.append(state.open("rb"))  # (it is about to be renamed)
        self._wake()

    def _wake(self) -> None:
        self._keeper.is_superseded = True
        self._is_urgent.set()

    def warn_of_files(self, names: Sequence[str]) -> None:
        """The script has written these, and the run has no ``--output``."""
        if names and not self._has_named_files and (self._launch.bucket or self._launch.has_backup_at_home):
            self._has_named_files = True
            logger.warning(
                f"the backup lacks the files that the script writes, such as {min(names)!r}. To keep them, name their "
                "folder with --output"
            )

    def close(self, *, saves: bool) -> None:
        """Any thread may call it."""
        if self._place.has_saved_state or not saves:
            self._place.remove_backup()
        Outgoing(self._place).clear()
        is_first = not self._closed.is_set()
        self._saves = saves
        self._closed.set()
        self._wake()
        for thread in self._threads if saves else self._threads[:1]:
            thread.join(_NOTICE_SECONDS)
            if thread.is_alive() and is_first:
                logger.info("writing a last backup; Ctrl-C skips it")
            thread.join(_LAST_SECONDS)
            if thread.is_alive():
                logger.warning(f"the last backup takes over {_LAST_SECONDS:g} s, so the bucket keeps the one before")
        if self._has_led_last:
            self._upkeep.close(is_finished=not saves)
        self._presence.close()

    def find(self, *, is_needed: bool) -> FoundBackup | None:
        """Return the latest backup that this machine can read.

        Args:
            is_needed: false if a machine has a saved state. Then the run goes on while the bucket is down.
        """
        self._check_outside_output()
        stores = [BackupStore(self._place.backup)]
        found = [FoundBackup(store, backup) for store in stores if (backup := store.find())]
        try:
            found += self._search_buckets()
        except StrettoError as e:
            if is_needed:
                raise UsageError(f"--backup: {e}. This machine needs {describe_needs(self._launch)}") from None
            text = f"the run continues from what its machines have saved, without a look at the backup: {e}"
            report(CommonWarning(text))
        return max(found, key=lambda one: one.backup.worth, default=None)

    def _check_outside_output(self) -> None:
        url = self._launch.bucket
        if url.startswith("file://") and self._launch.output:
            folder = Path(url.removeprefix("file://")).expanduser().resolve()
            if folder.is_relative_to(folder_of(self._launch, 0).resolve()):
                raise UsageError(f"--backup {url} is inside --output, and would copy itself; name another folder")

    def _search_buckets(self) -> list[FoundBackup]:
        if self._launch.bucket:
            self.identity = self._open_store().probe()
        urls = {self._launch.bucket, *self._launch.former_buckets} - {""}
        stores = (BackupStore.in_bucket(url, run) for run in (self._place.name, *self._launch.resumes) for url in urls)
        found = [FoundBackup(store, backup) for store in stores if (backup := store.find())]
        self._former = [one for one in found if one.backup.run != self._place.name]
        return found[:1]

    def _open_store(self) -> BackupStore:
        """A new client would look up its credentials and connect again."""
        self._store = self._store or BackupStore.in_bucket(self._launch.bucket, self._place.name)
        return self._store

    def _show_steps(self) -> None:
        """The steps before the first look and before the script's exit count too. A last backup needs one."""
        last = 0
        seen_at = 0.0
        is_closed = False
        while not is_closed:
            is_closed = self._closed.wait(_POLL_SECONDS)
            if not is_closed:
                self._check_age()
            now = time.time()
            script = self._host.script
            is_rewound = script is not None and script.is_rewound
            if script is not None and self._has_led_last and not is_rewound:
                if (step := script.global_step) > last:
                    self._note.write(seen_at)
                last = step
                seen_at = now
            if is_closed or is_rewound or not self._leads or script is None or script.is_over:
                self._note.end()

    def _check_age(self) -> None:
        if self._launch.bucket and self._leads:
            self._keeper.check_age()
        else:
            self._keeper.forget_age()

    def _keep(self) -> None:
        keeper = self._keeper
        while not self._closed.is_set():
            if self._is_urgent.wait(_POLL_SECONDS):
                self._is_urgent.clear()
                self._upload_urgent()
            elif keeper.pacing.is_due and self._note.read() is not None and self._place.has_saved_state:
                self._upload(keeper, is_last=False)
                keeper.pacing.pause()
        self._threads[0].join()
        if self._saves:
            self._upload_last()

    def _upload_urgent(self) -> None:
        if self._urgent_states:
            if self._note.read_last() is None:  # (in the first steps)
                time.sleep(2 * _POLL_SECONDS)
            with self._urgent_states.pop() as file:
                self._upload_last(Path(f"/proc/self/fd/{file.fileno()}"))

    def _upload_last(self, state: Path | None = None) -> None:
        backup = self._upload(self._keeper, is_last=True, state=state) if self._has_led_last else None
        if backup is not None and backup.global_step != self._safe_step:
            self._safe_step = backup.global_step
            logger.info(describe_backup(backup, self._where))

    def _upload(self, keeper: BackupKeeper, *, is_last: bool, state: Path | None = None) -> Backup | None:
        """Return what the bucket has afterward, unless it fails."""
        keeper.is_superseded = False
        script = self._host.script
        was_rewound = self._host.continuation.is_rewound
        run = self._place.load()
        finder = SecretFinder((run.secret, run.invitation) if run else (), self._environ, self._launch.command)
        try:
            store = self._open_store()
            with BackupSource(self._launch, self._place, store.find(), finder.has_secret, state) as source:
                backup = source.take(keeper.pacing.find_budget(is_last=is_last), is_last=is_last)
                if was_rewound or self._host.continuation.is_rewound or self._host.script is not script:
                    return None  # A new start of the script has hidden its files.
                if backup and keeper.write(store, backup, source.read, is_last=is_last, may_prune=self._may_prune):
                    source.release()
                    self._remove_superseded(backup)
                    if self._may_prune():
                        self._upkeep.after_backup()
            return store.find()
        except (OSError, StrettoError) as e:
            keeper.on_failure(str(e), is_last=is_last)
            return None

    def _remove_superseded(self, backup: Backup) -> None:
        """A former run whose backup has changed since this one began is still training somewhere."""
        while self._former and backup.supersedes(self._former[-1].backup) and self._may_prune():
            former = self._former.pop().backup
            store = BackupStore.in_bucket(self._launch.bucket, former.run)
            if store.find() == former:
                store.clear()

    def _may_prune(self) -> bool:
        """The next leader may be writing already."""
        return self._leads and not self._closed.is_set()


def _load_credentials(launch: Launch) -> dict[str, str]:
    """Give this process the variables of the user's terminal that clients of stores read. Return all its variables."""
    if launch.is_invited or not (launch.bucket or launch.former_buckets):
        return dict(os.environ)
    environ = terminal_environment(os.environ)[0]
    os.environ.update({name: value for name, value in environ.items() if _OF_STORES.fullmatch(name)})
    return environ
