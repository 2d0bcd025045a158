"""Takes a backup from the disk of a host. The script never waits for that."""

from __future__ import annotations

import dataclasses
import hashlib
import math
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final, Self

from msgspec.structs import replace

from stretto.hooks.files.journal import OUTPUT, Journal
from stretto.hooks.files.saved_versions import FETCHED, SavedFile, place_of_name
from stretto.hooks.shared import attachments
from stretto.hooks.shared.saved_files import MAX_SETTINGS_BYTES
from stretto.joined.backup.lost_files import find_lost
from stretto.joined.backup.outgoing import Outgoing
from stretto.joined.backup.selection import Selection
from stretto.joined.backup.store import KEPT, STATE_DIGEST, Backup, hash_command
from stretto.joined.files.output_files import Look, look_at_all, look_between_checkpoints, name_some
from stretto.joined.files.output_folder import FolderEntry, describe_entry, digest_of, read_chunks, restrict_mode
from stretto.joined.files.run_files import find_root, list_regular, locate_files, look_as_dropped, look_at_saved
from stretto.joined.launch import Launch
from stretto.joined.protocol.divisions import division_of
from stretto.joined.protocol.resuming import is_at_end
from stretto.joined.saved.header import Header, read_attachment, read_checksum, read_header
from stretto.launch.hosts.run_folder import RunFolder

_POLL_SECONDS: Final = 0.1
_MAX_OPEN: Final = 256
_ROOM: Final = 4
"""A file is copied aside only if the disk has room for this many, since the script must still be able to save."""
_RECENT_SECONDS: Final = 60.0
"""If its saved state is older, the leader is asked for a new one."""
_SAVE_SECONDS: Final = 360.0
"""How long a backup waits for that. The leader can save only after a round."""
_PIECE_BYTES: Final = 1 << 24
_MAX_PIECES: Final = 128


class StepNote:
    """Tells other processes that this machine leads, and when its script was last between two checkpoints."""

    def __init__(self, place: RunFolder) -> None:
        self._place = place
        self._path = place.path / "stepped"

    def write(self, wall: float) -> None:
        """The script has made a step since that time."""
        with suppress(OSError):
            self._path.with_suffix(".new").write_text(repr(wall))
            self._path.with_suffix(".new").replace(self._path)

    def end(self) -> None:
        with suppress(OSError):
            self._path.replace(self._path.with_suffix(".last"))

    def read_last(self) -> float | None:
        """The same as :meth:`read`, but also after the end. None if this machine has never led."""
        for path in (self._path, self._path.with_suffix(".last")):
            with suppress(OSError, ValueError):
                return float(path.read_text())
        return None

    def read(self) -> float | None:
        with suppress(OSError, ValueError):
            return float(self._path.read_text()) if self._place.is_running else None
        return None

    def wait_for_step(self) -> None:
        begun = time.time()
        while (wall := self.read()) is not None:
            if wall > begun:
                return
            time.sleep(_POLL_SECONDS)
        raise _NotTraining


class _NotTraining(Exception):
    """The script may have died while it wrote a file."""


class BackupSource:
    """The files that this machine offers for a backup.

    A context manager. It holds large files open, since the script may delete a checkpoint during a slow copy.

    Args:
        previous: the backup that the store has.
        has_secret: finds the files that must be left out.
        state: a file with a later state than the saved one.
    """

    def __init__(
        self,
        launch: Launch,
        place: RunFolder,
        previous: Backup | None,
        has_secret: Callable[[Look], bool] = lambda _: False,
        state: Path | None = None,
    ) -> None:
        self._state = state or place.saved_state
        self._launch = launch
        self._place = place
        self._host = int(place.path.name)
        self._previous = previous
        self._has_secret = has_secret
        self._known = {entry.path: entry for entry in (previous.state, *previous.output)} if previous else {}
        self._held = ExitStack()
        self._looks: dict[str, Look] = {}
        self._gaps: list[str] = []
        self._lacking: set[bytes] = set()
        self._has_ended = False
        self._cost_of_gaps = ""
        self._outgoing = Outgoing(place)
        self._stored = {entry.digest for entry in (*previous.output, previous.state)} if previous else set()
        self._offsets: dict[str, tuple[Look, int]] = {}
        """Where each piece begins, by its digest."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()
        if not self._outgoing.has_begun:
            self._outgoing.clear()

    def take(self, budget: float = math.inf, *, is_last: bool = False) -> Backup | None:
        """Return the backup whose copy was interrupted, or a new one; None unless this machine has led and saved.

        Args:
            budget: periodic checkpoints are left out if the backup would send more bytes.

        Raises:
            OSError: a file has changed meanwhile.
        """
        if not self._state.exists() or StepNote(self._place).read_last() is None:
            return None
        number = self._previous.number + 1 if self._previous else 1
        if not is_last and (found := self._outgoing.find(number)):
            backup, self._looks = found
            self._hold_largest()
        else:
            self._outgoing.clear()
            self._wait_for_recent_state()
            backup = self._take_new(number, budget)
            if not is_last:
                if self._has_ended:  # (the result follows, or another leader's backup, or the last one)
                    return None
                self._keep(backup)
        self._locate_pieces(backup)
        return replace(backup, wall=time.time())

    def release(self) -> None:
        """Call it when the backup has arrived."""
        self._outgoing.clear()

    def _wait_for_recent_state(self) -> None:
        """A save of a large model delays the training, so the regular ones are rare."""
        saved = self._state.stat().st_mtime
        note = StepNote(self._place)
        if (note.read() or 0.0) <= saved or time.time() - saved < _RECENT_SECONDS:
            return
        deadline = time.monotonic() + _SAVE_SECONDS
        with suppress(OSError):  # (on a full disk, the old state is all there is)
            self._place.save_request.touch()
        while self._place.save_request.exists() and note.read() is not None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def _take_new(self, number: int, budget: float) -> Backup:
        """Unless one machine trains alone, the files may be later than the state."""
        path = self._hold(self._state)
        status = path.stat()
        header = read_header(path)
        files = list_regular((read_attachment(path, header, attachments.FILES) or {}).get("files", {}))
        take = partial(self._take_files_of_save, files) if header.has_attachments else self._take_output
        output = sorted(take(header, budget - status.st_size), key=lambda entry: entry.path)
        look = Look(b"the saved state", path, status.st_mode, status.st_size, status.st_mtime_ns)
        state = FolderEntry(look.name, look.size, look.modified, look.mode, STATE_DIGEST + read_checksum(path))
        self._looks[state.digest] = look
        return Backup(
            run=self._place.name,
            number=number,
            host=self._host,
            global_step=header.total_steps,
            is_complete=header.is_complete,
            resumes=self._launch.resumes,
            begun=self._previous.begun if self._previous else time.time(),
            wall=time.time(),
            state=state,
            output=output,
            pieces={entry.digest: pieces for entry in (state, *output) if (pieces := self._split(entry))},
            gaps=tuple(self._gaps),
            lacking=tuple(sorted(self._lacking)),
            options=self._launch.options,
            machines=self._launch.machines,
            folder=self._launch.output,
            command=hash_command(self._launch.command, self._place.name),
            used=self._place.used_files,
        )

    def _split(self, entry: FolderEntry) -> list[tuple[str, int]]:
        """Return the pieces of a large file. One that the store has stays as it is."""
        if self._previous is not None and entry.digest in self._stored:
            return self._previous.pieces.get(entry.digest, [])
        if entry.size <= _PIECE_BYTES:
            return []
        if entry.digest.startswith(STATE_DIGEST):
            return [(f"{entry.digest}.{number}", size) for number, size in enumerate(_list_sizes(entry.size))]
        return _hash_pieces(self._looks[entry.digest])

    def _keep(self, backup: Backup) -> None:
        new = {digest: look for digest, look in self._looks.items() if look.size and digest not in self._stored}
        if self._has_room(max((look.size for look in new.values()), default=0)):
            self._outgoing.keep(backup, new)

    def _has_room(self, size: int) -> bool:
        return shutil.disk_usage(self._place.path).free >= _ROOM * size

    def _locate_pieces(self, backup: Backup) -> None:
        for entry in (entry for entry in (*backup.output, backup.state) if entry.digest in self._looks):
            offset = 0
            for piece in backup.split(entry):
                self._offsets[piece.digest] = (self._looks[entry.digest], offset)
                offset += piece.size

    def read(self, entry: FolderEntry) -> Iterator[bytes]:
        """Yield one of :attr:`Backup.files`. If it is lost or has changed, the next attempt takes a new backup."""
        if entry.digest not in self._offsets:
            self._outgoing.clear()
            raise OSError("the host no longer has it")
        look, offset = self._offsets[entry.digest]
        self._outgoing.note_progress()
        digest = None if entry.digest.startswith(STATE_DIGEST) else hashlib.sha256()
        with look.open() as file:
            file.seek(offset)
            for chunk in read_chunks(file, entry.size):
                if digest is not None:
                    digest.update(chunk)
                yield chunk
        if digest is not None and digest.hexdigest() != entry.digest:
            self._outgoing.clear()

    def _hold_largest(self) -> None:
        for digest, look in sorted(self._looks.items(), key=lambda item: -item[1].size)[:_MAX_OPEN]:
            self._looks[digest] = dataclasses.replace(look, path=self._hold(look.path))

    def _hold(self, path: Path) -> Path:
        return Path(f"/proc/self/fd/{self._held.enter_context(path.open('rb')).fileno()}")

    def _take_output(self, header: Header, budget: float) -> list[FolderEntry]:
        if not self._launch.output:
            self._gaps.append("it has none of the script's files or checkpoints, since the run has no --output")
            return []
        folder = find_root(self._launch, header.machine or 0)
        settled = self._look_between_checkpoints(folder)
        checkpoints = Selection(folder, header.history)
        self._gaps += [f"it lacks the checkpoints in {one}, which is outside --output" for one in checkpoints.outside]
        stepped = StepNote(self._place).read_last() or 0.0
        found = list(look_at_all(folder, lambda _: True).values()) if settled is None else settled
        self._fit(checkpoints, found, header, budget)
        looks = [look for look in found if checkpoints.is_wanted(look.name)]
        others = [look for look in looks if not checkpoints.find(look.name)]
        unsure = {look.name for look in others if settled is None and look.modified >= stepped * 1e9}
        if unsure:
            self._gaps.append(f"it lacks the latest {name_some(unsure)}, which the script may not have written in full")
        return self._complete(folder, [look for look in looks if look.name not in unsure], checkpoints, unsure)

    def _take_files_of_save(self, files: Mapping[str, SavedFile], header: Header, budget: float) -> list[FolderEntry]:
        """Return what the command had written at the save, wherever that is, and the rest of the output folder."""
        self._cost_of_gaps = ". Without a file that the script has written, its training may have to begin again"
        journal = Journal(locate_files(self._launch, header.config.options.seed, header.machine or 0))
        versions = self._held.enter_context(look_at_saved(journal, files)).values()
        of_save = {(name := _name_in_backup(look.name)): dataclasses.replace(look, name=name) for look in versions}
        names = {name: _name_of_version(name) for name in files}
        folder = find_root(self._launch, header.machine or 0)
        # A later version of a large file could pass for that of the save.
        large = {names[name] for name, one in files.items() if one.size > MAX_SETTINGS_BYTES}
        found = {look.name: look for look in self._look_at_output(folder) if look.name not in large} | of_save
        checkpoints = Selection(
            folder, header.history, lambda one: Path(os.fsdecode(_name_of_version(journal.name_of(one))))
        )
        self._fit(checkpoints, list(found.values()), header, budget)
        looks = [look for name, look in found.items() if checkpoints.find(name) not in checkpoints.left_out]
        for look in (look_as_dropped(name) for name in files if checkpoints.find(names[name]) in checkpoints.left_out):
            looks.append(dataclasses.replace(look, name=_name_in_backup(look.name)))
        looks = [look for look in looks if look.name in of_save or checkpoints.is_wanted(look.name)]
        return self._complete(folder, looks, checkpoints, set())

    def _look_at_output(self, folder: Path) -> list[Look]:
        if not self._launch.output:
            return []
        return self._look_between_checkpoints(folder) or list(look_at_all(folder, lambda _: True).values())

    def _complete(
        self, folder: Path, looks: list[Look], checkpoints: Selection, unsure: set[bytes]
    ) -> list[FolderEntry]:
        """Return the entries of these files, and those of the previous backup that must stay."""
        kept = {name for name in self._known if name in unsure or checkpoints.is_missed(name)}
        self._lacking = {os.fsencode(path) for path in checkpoints.missed} - kept
        entries = self._describe_all(folder, looks, checkpoints)
        entries += [self._known[name] for name in kept - {entry.path for entry in entries}]
        return entries + (find_lost(self._previous, entries, self._host) if self._previous is not None else [])

    def _fit(self, checkpoints: Selection, looks: list[Look], header: Header, budget: float) -> None:
        costs = Counter[Path | None]()
        for look in (look for look in looks if not (look.is_small or self._find_unchanged(look))):
            costs[checkpoints.find(look.name)] += look.size
        if _replaces_checkpoints(header) and checkpoints.fit(costs, budget):
            loss = ", without the latest optimizer state" if header.optimizer is None else ""
            self._gaps.append(
                "it leaves out periodic checkpoints, which are too large for the link or for --backup-limit, but "
                f"never the best one. A resume continues from the saved state{loss}"
            )

    def _look_between_checkpoints(self, folder: Path) -> list[Look] | None:
        """Return None if the script has ended, or writes all the time."""
        try:
            return look_between_checkpoints(folder, StepNote(self._place).wait_for_step, lambda _: True)
        except (OSError, _NotTraining) as e:
            self._has_ended = isinstance(e, _NotTraining)
            return None

    def _describe_all(self, folder: Path, looks: list[Look], checkpoints: Selection) -> list[FolderEntry]:
        looks = sorted(looks, key=lambda look: -look.modified)
        large = [index for index, look in enumerate(looks) if not look.is_small][:_MAX_OPEN]
        for index in large:
            looks[index] = dataclasses.replace(looks[index], path=self._hold(looks[index].path))
        for index in large:
            if not (checkpoints.find(looks[index].name) or self._find_unchanged(looks[index])):
                looks[index] = self._copy_aside(looks[index])
        entries = [self._describe(folder, look) for look in looks]
        if skipped := {os.path.basename(entry.path): entry.reason for entry in entries if entry.reason}:
            self._gaps.append(f"it lacks {name_some(skipped)}{self._cost_of_gaps}")
        return [entry for entry in entries if not entry.reason]

    def _copy_aside(self, look: Look) -> Look:
        """``torch.save`` overwrites a file in place, perhaps more often than a slow link can send it."""
        if not self._has_room(look.size):
            return look
        file = self._held.enter_context(self._outgoing.create_file())
        with look.open() as source:
            file.writelines(read_chunks(source, look.size))
        file.flush()
        os.utime(file.fileno(), ns=(look.modified, look.modified))
        look.check()
        return dataclasses.replace(look, path=Path(f"/proc/self/fd/{file.fileno()}"))

    def _find_unchanged(self, look: Look) -> FolderEntry | None:
        entry = self._known.get(look.name)
        return (
            entry
            if entry and not look.is_small and (entry.size, entry.modified) == (look.size, look.modified)
            else None
        )

    def _describe(self, folder: Path, look: Look) -> FolderEntry:
        top = None if look.name.startswith(KEPT) else folder
        if (entry := self._find_unchanged(look)) is None:
            if stat.S_ISREG(look.mode) and self._has_secret(look):
                return FolderEntry(look.name, kind="skipped", reason="it contains a secret")
            entry = describe_entry(top, look)
        self._looks[entry.digest] = look
        return replace(entry, mode=restrict_mode(top, look)) if entry.mode else entry


def _name_of_version(name: str) -> bytes:
    """Return the name in a backup for that in the journal."""
    return _name_in_backup(os.fsencode(place_of_name(FETCHED, name)))


def _name_in_backup(place: bytes) -> bytes:
    """What belongs in the output folder keeps its name there. See :func:`look_at_saved`."""
    path = Path(os.fsdecode(place))
    output = Path(FETCHED, OUTPUT)
    return os.fsencode(path.relative_to(output)) if path.is_relative_to(output) else KEPT + place


def _replaces_checkpoints(header: Header) -> bool:
    """Return whether a resume needs no periodic checkpoint. At the end of a training, the last one is a result."""
    return header.is_complete and division_of(header.config).fast_forwards and not is_at_end(header.state)


def _list_sizes(total: int) -> list[int]:
    length = _PIECE_BYTES * math.ceil(total / (_PIECE_BYTES * _MAX_PIECES))
    return [min(length, total - offset) for offset in range(0, total, length)]


def _hash_pieces(look: Look) -> list[tuple[str, int]]:
    with look.open() as file:
        pieces = [(digest_of(file, size), size) for size in _list_sizes(look.size)]
    look.check()
    return pieces
