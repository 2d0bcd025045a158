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
from typing import IO, Final

from msgspec.structs import replace

from stretto.core.command_secrets import KNOWN_FORMS, find_secrets
from stretto.core.logging import logger
from stretto.core.redaction import redact
from stretto.core.user_messages import CommonWarning, Detail, report
from stretto.errors import DataError, StrettoError, UsageError
from stretto.joined.backup.buckets import describe_needs
from stretto.joined.backup.keeper import BackupKeeper, describe_backup
from stretto.joined.backup.outgoing import Outgoing
from stretto.joined.backup.pacing import find_least_pause
from stretto.joined.backup.presence import Presence
from stretto.joined.backup.restoring import FoundBackup
from stretto.joined.backup.source import BackupSource, StepNote
from stretto.joined.backup.store import Backup, BackupStore, Damage, describe_damage
from stretto.joined.backup.upkeep import BucketUpkeep
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_files import Look
from stretto.joined.launch import Launch
from stretto.joined.machine.host import ThisHost
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group
from stretto.joined.result.places import folder_of
from stretto.joined.saved.header import NOTHING
from stretto.joined.saved.run import SavedRun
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


class MachineBackup:
    """Works in threads, for which no step and no round waits."""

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
        self._former: list[FoundBackup] = []
        self._identity = ""
        """That of the bucket. See :meth:`BackupStore.probe`."""
        self._environ = _load_credentials(launch)
        self._where = f"in {redact(launch.bucket)}"
        self._keeper = BackupKeeper(
            self._where,
            launch.backup_limit,
            report,
            estimate_save=estimate_save,
            least_pause=find_least_pause(launch.bucket),
        )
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

    def restore_if_better(
        self, group: Group, own: SavedRun | None, make_room: Callable[[Path], None]
    ) -> SavedRun | None:
        """If a backup is worth more than all saved states, one machine restores it, and the others forget theirs.

        All machines call it together. ``make_room`` gets the output folder before that is filled.

        Raises:
            DataError: no machine has a saved state, and all backups are damaged.
        """
        saved = max(gather(group, own.header.worth if own else NOTHING, tuple[bool, int]).values())
        stores = self._list_stores(is_needed=saved == NOTHING)
        if len(set(gather(group, self._identity, str).values()) - {""}) > 1:
            raise UsageError(
                f"--backup {self._launch.bucket} is a folder on each machine's own disk, and would be lost with it; "
                "mount a shared disk there, or name a bucket"
            )
        while True:
            found = _find_best(stores)
            offers = gather(group, found.backup.worth if found else NOTHING, tuple[bool, int])
            source = max(sorted(offers), key=offers.__getitem__)
            if offers[source] <= saved:
                break
            restored = self._restore(found, group.label, make_room) if found and source == group.label else None
            if gather(group, restored is not None, bool).get(source):
                return restored
        damage = describe_damage(stores) if saved == NOTHING else ""
        if damage := max(gather(group, damage, str).values()):
            raise DataError(damage)
        return own

    def _restore(self, found: FoundBackup, label: int, make_room: Callable[[Path], None]) -> SavedRun | None:
        """Return None if the backup is damaged."""
        machine = label % self._launch.machines
        make_room(output := folder_of(self._launch, machine))
        progress = CopyProgress("restoring the backup", logger.info)
        progress.expect(sum(entry.size for entry in (found.backup.state, *found.backup.output)))
        try:
            with progress:
                self._place.backup.mkdir(exist_ok=True)
                saved = found.read_state(self._place.backup / "restored.safetensors", progress)
                kept = self._host.continuation.open_fetched(saved.header.config.options.seed, machine)
                found.restore_files(output if self._launch.output else None, kept, progress)
        except Damage as e:
            found.warn_of(e)
            found.store.reject(found.backup)
            return None
        except OSError as e:
            raise DataError(f"this machine cannot restore the backup ({e}); correct that, and resume again") from e
        report(Detail(f"the backup is restored, with the work up to step {found.backup.global_step:,}"))
        for gap in found.backup.gaps:
            logger.warning(f"that backup is partial: {gap}")
        return SavedRun(replace(saved.header, machine=machine), saved.tensors)  # (its folders are another machine's)

    def _list_stores(self, *, is_needed: bool) -> list[BackupStore]:
        """Return the store of what a launcher has sent, and those in buckets that may have a backup, the newest first.

        Args:
            is_needed: false if a machine has a saved state. Then the run goes on while the bucket is down.
        """
        self._check_outside_output()
        stores = [BackupStore(self._place.backup)]
        try:
            stores += self._search_buckets()
        except StrettoError as e:
            if is_needed:
                raise UsageError(f"--backup: {e}. This machine needs {describe_needs(self._launch)}") from None
            text = f"the run continues from what its machines have saved, without a look at the backup: {e}"
            report(CommonWarning(text))
        return stores

    def _check_outside_output(self) -> None:
        url = self._launch.bucket
        if url.startswith("file://") and self._launch.output:
            folder = Path(url.removeprefix("file://")).expanduser().resolve()
            if folder.is_relative_to(folder_of(self._launch, 0).resolve()):
                raise UsageError(f"--backup {url} is inside --output, and would copy itself; name another folder")

    def _search_buckets(self) -> list[BackupStore]:
        if self._launch.bucket:
            self._identity = self._open_store().probe()
        urls = {self._launch.bucket, *self._launch.former_buckets} - {""}
        stores = [BackupStore.in_bucket(url, run) for run in (self._place.name, *self._launch.resumes) for url in urls]
        found = [FoundBackup(store, backup) for store in stores if (backup := store.find())]
        self._former = [one for one in found if one.backup.run != self._place.name]
        return stores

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
                    if self._former and store.has_fallback:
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


def _find_best(stores: Sequence[BackupStore]) -> FoundBackup | None:
    """Of those in buckets, that of the newest run counts, even if this run has begun again."""
    sent, *in_buckets = stores
    firsts = (next((FoundBackup(x, one) for x in some if (one := x.find())), None) for some in ([sent], in_buckets))
    return max(filter(None, firsts), key=lambda one: one.backup.worth, default=None)


def _load_credentials(launch: Launch) -> dict[str, str]:
    """Give this process the variables of the user's terminal that clients of stores read. Return all its variables."""
    if launch.is_invited or not (launch.bucket or launch.former_buckets):
        return dict(os.environ)
    environ = terminal_environment(os.environ)[0]
    os.environ.update({name: value for name, value in environ.items() if _OF_STORES.fullmatch(name)})
    return environ
