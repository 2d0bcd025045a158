"""The output folder of a machine process, from the start of the run to the delivery of the result."""

from __future__ import annotations

import os
import shlex
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from stretto.core.logging import logger
from stretto.core.user_messages import Detail, report
from stretto.errors import DataError, StrettoError
from stretto.hooks.files.undo_log import list_open_files
from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_files import OWN, Listing, describe_archive, list_files, name_some
from stretto.joined.files.output_folder import Copy, Stream
from stretto.joined.launch import Launch
from stretto.joined.machine.earlier_files import return_archive
from stretto.joined.machine.host import ThisHost
from stretto.joined.machine.output import FileService
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Status
from stretto.joined.result import handover
from stretto.joined.result.places import folder_of
from stretto.joined.result.records import (
    Holding,
    Ticket,
    digest_listing,
    load_owner,
    load_ticket,
    save_holding,
    save_owner,
    save_ticket,
)
from stretto.launch.hosts.run_folder import RunFolder

_TICK_SECONDS: Final = 0.02
"""The times of files come from a coarse clock."""
_MIN_BYTES_PER_WEIGHT: Final = 0.5
"""What a script writes is no model if it has less than this."""


class _Ending(Struct, frozen=True):
    """What machines tell each other about their folders at the end. ``names``: of the leader's files."""

    has_files: bool
    is_saved: bool
    is_home: bool
    names: frozenset[bytes]


class MachineResult:
    """Owns what this machine has of the result.

    Args:
        place: the folder of the run; None on a machine of ``--local``.
        say: shows a line that concerns the whole run.
    """

    def __init__(
        self, launch: Launch, host: ThisHost, group: Group, place: RunFolder | None, say: Callable[[Detail | str], None]
    ) -> None:
        self._launch = launch
        self._host = host
        self._group = group
        self._place = place
        self._say = say
        self._service = FileService("output", group.label, self._send) if launch.output else None
        self._is_home = launch.is_home or (launch.gpus is not None and group.label == 0)
        self._fetching: threading.Thread | None = None
        self._updating: threading.Thread | None = None
        self._updated_at: float | None = None
        self._source = 0
        self._mirroring = threading.Lock()
        self._may_mirror = False
        self._mirror: Path | None = None
        self._mirrored = frozenset[bytes]()
        self._has_come_home = False

    def close(self) -> None:
        if self._service is not None:
            self._service.close()
            if self._launch.is_home and self._place is not None and (folder := self._served_folder()) is not None:
                save_ticket(self._place.name, replace(load_ticket(self._place.name), found=list_files(folder)))

    def _served_folder(self) -> Path | None:
        return self._mirror if self._host.script is None else folder_of(self._launch, self._host.script.machine)

    def _send(self, stream: Stream) -> None:
        if (folder := self._served_folder()) is not None:
            output_folder.send(folder, stream, stream, self._wait_for_step)

    def _wait_for_step(self) -> None:
        if (script := self._host.script) is not None:
            while script.is_rewound and not script.has_exited:
                time.sleep(0.05)
            global_step = script.global_step
            while (
                script.state in ("stepping", "ending") and script.global_step == global_step and not script.has_exited
            ):
                time.sleep(0.005)

    # The start

    def begin(self) -> None:
        """Let the folders of invited machines follow that of the first one. All machines of a new run call it."""
        if self._place is None or not (self._launch.output and self._launch.is_invited):
            return
        name = self._place.name
        found = handover.survey(folder_of(self._launch, self._group.label), (name,))
        owners = set(gather(self._group, found.owner, str).values())
        own = [(found, {owner: load_ticket(owner) for owner in owners})] if self._is_home else []
        homes = filter(None, gather(self._group, own, list[tuple[handover.Survey, dict[str, Ticket]]]).values())
        if found.owner == name:
            return
        outdated = found.owned
        empty = found.empty
        for home, tickets in next(homes, []):
            empty = home.empty
            is_cleared = home.owner == found.owner and not home.files  # (the first machine had checkpoints too)
            if not is_cleared:
                outdated = handover.find_outdated(found, tickets[found.owner], home.files)
        with _explaining(found.folder):
            _tell([handover.take(found, name, outdated), handover.describe_kept(found, outdated)])
            if outdated:
                handover.create_folders(Path(found.folder), empty)
        if self._is_home:
            save_ticket(name, Ticket(destination=found.folder, found=found.files))

    def is_ready(self, machine: int, leader: Status | None, config: RunConfig) -> bool:
        """Return whether the command for this share may start. It may need the files of the leader first."""
        if leader is not None:
            self._source = leader.label
        self._may_mirror = False
        if self._is_updating or self._mirroring.locked():
            time.sleep(0.01)
            return False
        if self._fetching is None and leader is not None and self._service is not None:
            if _have_like_files(machine, leader, config):
                report(
                    Detail(f"machine {machine} fetches the files of machine {leader.name} before its command starts")
                )
                self._fetching = threading.Thread(target=self._catch_up, args=(self._service, machine), daemon=True)
                self._fetching.start()
            else:
                logger.warning(f"machine {machine} gets no files, since all checkpoints are of other shares")
        if self._fetching is not None:
            self._fetching.join(0.01)
            if self._fetching.is_alive():
                return False
        self._fetching = None
        self.take_back(folder_of(self._launch, machine))
        return True

    def take_back(self, folder: Path) -> None:
        if self._place is not None and self._launch.output:
            runs = (self._place.name, *self._launch.resumes)
            with _explaining(folder):
                _tell(handover.take_back(folder, runs, keeps_results=self._is_of_sweep(folder)))

    def _is_of_sweep(self, folder: Path) -> bool:
        """Return whether the same command has written another training there. A lone script replays without it."""
        if self._launch.machines > 1 or self._launch.accepts_changes or not self._launch.resumes:
            return False
        owner = RunFolder(load_owner(folder).run, 0).load()
        return owner is not None and owner.job.command == self._launch.command

    def _catch_up(self, service: FileService, machine: int) -> None:
        folder = folder_of(self._launch, machine)
        try:
            copy = service.fetch(lambda: self._source, folder, lambda: self.take_back(folder))
            if self._place is not None:  # (a folder that the leader shares has not been taken yet)
                save_owner(folder, replace(load_owner(folder), run=self._place.name))
        except (OSError, StrettoError) as e:
            logger.warning(f"machine {machine} starts without the leader's files ({e}). It still gets the weights")
        else:
            report(Detail(f"the leader's files have come: {copy.summary}"))
            _mention_missing(copy, ())

    def update(self, script: RunningScript, leader: Status, config: RunConfig) -> None:
        """Once a script without a framework has caught up, fetch what the leader has saved meanwhile."""
        has_framework = script.history is not None and script.history.state
        if self._service is None or has_framework or self._is_updating:
            return
        caught_up_at = script.undo_log.caught_up_at
        if caught_up_at not in (None, self._updated_at) and _have_like_files(script.machine, leader, config):
            self._updated_at = caught_up_at
            self._source = leader.label
            arguments = (self._service, script, config, caught_up_at)
            self._updating = threading.Thread(target=self._fetch_missed, args=arguments, daemon=True)
            script.set_fetching(True)
            self._updating.start()

    @property
    def _is_updating(self) -> bool:
        return self._updating is not None and self._updating.is_alive()

    def _fetch_missed(
        self, service: FileService, script: RunningScript, config: RunConfig, caught_up_at: float
    ) -> None:
        folder = Path(script.undo_log.config.root)
        open_files = list_open_files()

        def may_replace(name: bytes) -> bool:
            path = folder / os.fsdecode(name)
            is_newer = path.is_file() and path.stat().st_mtime >= caught_up_at
            return not is_newer and path not in open_files and path.parent.exists()

        # A script with its past has replaced only what the leader's replaces too.
        has_past = division_of(config).fast_forwards and not script.has_false_past
        # Even an empty folder in the archive tells the backup that a script may have forgotten its best model.
        archive = Path(script.undo_log.config.archive)
        declined = archive.with_name(f"{OWN}outdated") if has_past else archive
        try:
            service.fetch(lambda: self._source, folder, may_replace=may_replace, declined=declined)
        except (OSError, StrettoError) as e:
            logger.warning(
                f"machine {script.machine} lacks what the leader has saved while it caught up ({e}). It trains on"
            )
        finally:
            if has_past:
                shutil.rmtree(declined, ignore_errors=True)
            script.set_fetching(False)

    # While another machine trains alone

    def allow_mirror(self) -> None:
        """Call it while this machine runs no command."""
        self._may_mirror = True

    def mirror(self, machine: int, source: int) -> None:
        """Fetch the folder of the machine with this label, so that its files outlive it. Another thread calls it."""
        folder = folder_of(self._launch, machine)
        is_shared = self._launch.gpus is not None and folder == folder_of(self._launch, machine + 1)
        with self._mirroring:
            if self._service is None or not self._may_mirror or is_shared:
                return
            self._mirror = folder
            self._service.call(source, partial(self._receive_mirror, folder))

    def _receive_mirror(self, folder: Path, stream: Stream) -> None:
        """Only the first copy keeps what was in its way. Otherwise each version of each file would fill the disk."""
        is_shared = True

        def make_room() -> None:
            nonlocal is_shared
            is_shared = False
            self.take_back(folder)

        progress = CopyProgress(f"fetching {folder}", logger.debug)
        may_replace = (lambda _: True) if self._mirrored else None
        copy = output_folder.receive(folder, stream, stream, progress, make_room, may_replace)
        if not is_shared:
            self._remove_outdated(folder, copy)

    def _remove_outdated(self, folder: Path, copy: Copy) -> None:
        """Remove what an earlier copy has brought, and the trainer has deleted since, such as old checkpoints."""
        for name in self._mirrored - copy.names - copy.skipped.keys():
            path = Path(os.fsdecode(name))
            with suppress(OSError):
                (folder / path).unlink()
                for parent in path.parents[:-1]:
                    (folder / parent).rmdir()
        self._mirrored = copy.names

    # The end

    def deliver(self, holders: Sequence[Status], machine: int | None, weights: int, keep: Callable[[], str]) -> bool:
        """Record who has the result, and bring it to the first machine. Return whether the model is known to be saved.

        Args:
            holders: the machines whose scripts have ended with the final model, the leader first.
            weights: the number of trained weights.
            keep: makes sure that the final weights stay, and returns how the user gets them.
        """
        self._may_mirror = False
        final = holders[0]
        folder = folder_of(self._launch, machine or 0)
        if self._updating is not None and self._host.script is not None:
            self._updating.join()
            with _explaining(folder):
                return_archive(self._host.script.undo_log)
        holding, endings = self._compare_folders(holders, folder, weights)
        if self._service is None:
            if final.label == self._group.label:
                _mention_archive(Path.cwd())
            return False
        source = folder_of(self._launch, final.machine or 0)
        if final.label in endings and not (endings[final.label].has_files or holding.is_saved):
            advice = keep()
            gather(self._group, 0, int)  # (the error of one machine ends all)
            raise DataError(
                f"the command of machine {final.name} has written nothing to {source}, the folder of --output, so the "
                f"run counts as failed. If the script saves elsewhere, look in {final.folder} on that machine. {advice}"
            )
        sources = [one for one in holders if _can_supply(endings.get(one.label), is_saved=holding.is_saved)] or [final]
        if self._launch.is_invited:  # (otherwise the launcher fetches the folder, and says so)
            self._name_source(sources[0], holding, has_home=any(one.is_home for one in endings.values()))
        try:
            is_whole = self._is_home and self._bring_home(self._service, sources, folder, holding)
        finally:
            self._await_delivery()
        if self._is_home:
            _mention_archive(folder)
        if not holding.is_saved and (self._launch.is_invited or self._place is None):
            self._say(f"{source} lacks the final model: the script has saved none after its last exchange. {keep()}")
        elif is_whole and self._launch.is_invited and (self._launch.machines > 1 or len(self._group.labels) > 1):
            logger.info(f"the result is here in {folder}, so you can release the other machines")
        return holding.is_saved

    def _await_delivery(self) -> None:
        """Learn whether the first machine has the result. The others send or relay until then."""
        if any(gather(self._group, self._has_come_home, bool).values()) and self._place is not None:
            self._place.write_note("delivered", "yes")

    def _compare_folders(
        self, holders: Sequence[Status], folder: Path, weights: int
    ) -> tuple[Holding, dict[int, _Ending]]:
        labels = [holder.label for holder in holders]
        label = self._group.label
        files = list_files(folder) if self._launch.output else {}
        is_leader = label == labels[0]
        is_saved = self._count_new_bytes(folder, files) >= _MIN_BYTES_PER_WEIGHT * weights
        holding = Holding(
            folder=self._launch.output and str(folder.absolute()),
            files=files,
            is_leader=is_leader,
            has_model=is_leader or (label in labels and is_saved),
            is_saved=is_saved,
        )
        self._record(holding)  # (the run may end at any moment after the gather, and this machine may be cut off)
        own = _Ending(bool(files), is_saved, self._is_home, frozenset(files if is_leader else ()))
        endings = gather(self._group, own, _Ending)
        is_saved = any(endings[one].is_saved for one in labels if one in endings)
        has_model = label in labels and (not self._launch.output or _can_supply(own, is_saved=is_saved))
        expected = endings.get(labels[0], own).names
        self._record(holding := replace(holding, has_model=has_model, is_saved=is_saved, expected=expected))
        return holding, endings

    def _count_new_bytes(self, folder: Path, files: Listing) -> int:
        """Return the size of the files that the script has written since it last waited for the other machines."""
        if self._host.script is None or not files:
            return 0
        since = _clock_of(folder) - (time.monotonic() - self._host.script.released_at) - _TICK_SECONDS
        return sum(stamp.size for stamp in files.values() if stamp.modified >= since * 1e9)

    def _record(self, holding: Holding) -> None:
        if self._place is None:
            return
        try:
            save_holding(self._place, holding)
        except OSError as e:
            logger.warning(f"this machine cannot record its result in {self._place.path} ({e.strerror})")
        else:
            self._place.write_note("result", "yes" * (holding.has_model and holding.is_leader))
            self._place.write_note("copy", digest_listing(holding.files) * holding.has_model)

    def _name_source(self, source: Status, holding: Holding, *, has_home: bool) -> None:
        folder = folder_of(self._launch, source.machine or 0)
        if holding.is_saved:
            line = f"the files of the final model are in {folder} on machine {source.name}"
            self._say(Detail(line) if self._is_home else line)
        if not has_home:
            remote = shlex.quote(f"{source.host}:{source.folder / folder}")
            logger.warning(
                f"the first machine is gone, so it gets no copy. Fetch the files, as with: scp -r {remote} ."
            )

    def _bring_home(self, service: FileService, sources: Sequence[Status], folder: Path, holding: Holding) -> bool:
        """Return whether nothing is missing."""
        copy = Copy(frozenset(holding.files), {}, "")
        if sources[0].label != self._group.label:
            if self._fetching is not None:
                self._fetching.join()
            labels = cycle(source.label for source in sources if source.label != self._group.label)
            try:
                with self._mirroring:
                    copy = service.fetch(lambda: next(labels), folder)
                    self._remove_outdated(folder, copy)
                logger.info(copy.summary)
            except OSError as e:
                failure = f"the files of machine {sources[0].name} have not come ({e})"
                if not holding.has_model:
                    source = folder_of(self._launch, sources[0].machine or 0)
                    raise DataError(f"{failure}; copy {source} from there") from e
                logger.warning(f"{failure}. The script of this machine has ended with the same model")
        missing = holding.expected - copy.names - copy.skipped.keys()
        self._has_come_home = not missing
        if self._place is not None:
            files = list_files(folder)
            save_ticket(self._place.name, Ticket(destination=holding.folder, fetched=files, missing=missing))
            self._record(replace(holding, files=files, has_model=holding.has_model or not missing))
        return not _mention_missing(copy, holding.expected)


def _have_like_files(machine: int, leader: Status, config: RunConfig) -> bool:
    """Return whether the leader's checkpoints count their steps as this machine's do."""
    return division_of(config).count_steps_alike(machine, leader.machine or 0)


def _mention_archive(folder: Path) -> None:
    if warning := describe_archive(folder):
        logger.warning(warning)


def _can_supply(ending: _Ending | None, *, is_saved: bool) -> bool:
    """``is_saved``: whether any script has saved the final model."""
    return ending is not None and ending.has_files and ending.is_saved == is_saved


def _clock_of(folder: Path) -> float:
    """Return the time that a new file gets. A network disk has a clock of its own."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder, prefix=OWN) as file:
        return os.fstat(file.fileno()).st_mtime
    return time.time()


def _mention_missing(copy: Copy, expected: Iterable[bytes]) -> bool:
    if missing := dict.fromkeys(set(expected) - copy.names, "only on the leader") | copy.skipped:
        logger.warning(f"the copy lacks {name_some(missing)}")
    return bool(missing)


def _tell(lines: Iterable[str]) -> None:
    for line in filter(None, lines):
        logger.info(line)


@contextmanager
def _explaining(folder: Path | str) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        raise DataError(f"this machine cannot take over {folder}: {e}") from e
