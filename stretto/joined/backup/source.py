"""Takes a backup from the disk of a host. The script never waits for that."""

from __future__ import annotations

import dataclasses
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

from stretto.hooks.leader_messages import TrainingHistory
from stretto.hooks.shared.checkpoints import is_checkpoint_name, list_checkpoints, list_whole
from stretto.joined.backup.store import Backup, hash_command
from stretto.joined.launch import Launch
from stretto.joined.output_files import Look, look_at_all, look_between_checkpoints, name_some
from stretto.joined.output_folder import FolderEntry, describe_entry, read_chunks
from stretto.joined.saved_header import Header, read_header
from stretto.launch.hosts.run_folder import RunFolder

_POLL_SECONDS: Final = 0.1
_MAX_OPEN: Final = 256
_ROOM: Final = 4
"""A file is copied aside only if the disk has room for this many, since the script must still be able to save."""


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
    """A context manager. It holds large files open, since the script may delete a checkpoint during a slow copy.

    Args:
        previous: the backup that the store has.
        has_secret: finds the files that must be left out.
    """

    def __init__(
        self,
        launch: Launch,
        place: RunFolder,
        previous: Backup | None,
        has_secret: Callable[[Look], bool] = lambda _: False,
    ) -> None:
        self._launch = launch
        self._place = place
        self._previous = previous
        self._has_secret = has_secret
        self._known = {entry.path: entry for entry in previous.output} if previous else {}
        self._held = ExitStack()
        self._looks: dict[str, Look] = {}
        self._gaps: list[str] = []
        self._lacking: set[bytes] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()

    def take(self) -> Backup | None:
        """Return None unless this machine has led and saved. The files may be later than the state.

        Raises:
            OSError: a file has changed meanwhile.
        """
        if not self._place.has_saved_state or StepNote(self._place).read_last() is None:
            return None
        path = self._hold(self._place.saved_state)
        status = path.stat()
        header = read_header(path)
        output = self._take_output(header)
        state = Look(b"the saved state", path, status.st_mode, status.st_size, status.st_mtime_ns)
        return Backup(
            run=self._place.name,
            number=self._previous.number + 1 if self._previous else 1,
            global_step=header.state.global_step,
            is_complete=header.is_complete,
            resumes=self._launch.resumes,
            begun=self._previous.begun if self._previous else time.time(),
            wall=time.time(),
            state=self._describe(self._place.path, state),
            output=output,
            gaps=tuple(self._gaps),
            lacking=tuple(sorted(self._lacking)),
            options=self._launch.options,
            machines=self._launch.machines,
            folder=self._launch.output,
            command=hash_command(self._launch.command, self._place.name),
        )

    def read(self, entry: FolderEntry) -> Iterator[bytes]:
        if entry.digest not in self._looks:
            raise OSError("the host no longer has it")
        with self._looks[entry.digest].open() as file:
            yield from read_chunks(file, entry.size)

    def _hold(self, path: Path) -> Path:
        return Path(f"/proc/self/fd/{self._held.enter_context(path.open('rb')).fileno()}")

    def _take_output(self, header: Header) -> list[FolderEntry]:
        if not self._launch.output:
            self._gaps.append("it has none of the script's files or checkpoints, since the run has no --output")
            return []
        folder = Path(os.path.realpath(os.path.expanduser(self._launch.output_of(header.machine or 0))))
        settled = self._look_between_checkpoints(folder)
        checkpoints = _Selection(folder, header.history)
        self._gaps += [f"it lacks the checkpoints in {one}, which is outside --output" for one in checkpoints.outside]
        stepped = StepNote(self._place).read_last() or 0.0
        found = look_at_all(folder, lambda _: True).values() if settled is None else settled
        looks = [look for look in found if checkpoints.is_chosen(look.name) or not checkpoints.find(look.name)]
        others = [look for look in looks if not checkpoints.find(look.name)]
        unsure = {look.name for look in others if settled is None and look.modified >= stepped * 1e9}
        if unsure:
            self._gaps.append(f"it lacks the latest {name_some(unsure)}, which the script may not have written in full")
        kept = {name for name in self._known if name in unsure or checkpoints.is_missed(name)}
        self._lacking = {os.fsencode(path) for path in checkpoints.missed} - kept
        entries = self._describe_all(folder, [look for look in looks if look.name not in unsure], checkpoints) + [
            self._known[name] for name in kept
        ]
        return sorted(entries, key=lambda entry: entry.path)

    def _look_between_checkpoints(self, folder: Path) -> list[Look] | None:
        """Return None if the script has ended, or writes all the time."""
        with suppress(OSError, _NotTraining):
            return look_between_checkpoints(folder, StepNote(self._place).wait_for_step, lambda _: True)
        return None

    def _describe_all(self, folder: Path, looks: list[Look], checkpoints: _Selection) -> list[FolderEntry]:
        looks = sorted(looks, key=lambda look: -look.modified)
        large = [index for index, look in enumerate(looks) if not look.is_small][:_MAX_OPEN]
        for index in large:
            looks[index] = dataclasses.replace(looks[index], path=self._hold(looks[index].path))
        for index in large:
            if not (checkpoints.find(looks[index].name) or self._find_unchanged(looks[index])):
                looks[index] = self._copy_aside(looks[index])
        entries = [self._describe(folder, look) for look in looks]
        if skipped := {os.path.basename(entry.path): entry.reason for entry in entries if entry.reason}:
            self._gaps.append(f"it lacks {name_some(skipped)}")
        return [entry for entry in entries if not entry.reason]

    def _copy_aside(self, look: Look) -> Look:
        """``torch.save`` overwrites a file in place, perhaps more often than a slow link can send it."""
        if shutil.disk_usage(self._place.path).free < _ROOM * look.size:
            return look
        file = self._held.enter_context(tempfile.TemporaryFile(dir=self._place.path))  # noqa: SIM115
        with look.open() as source:
            file.writelines(read_chunks(source, look.size))
        file.flush()
        os.utime(file.fileno(), ns=(look.modified, look.modified))
        if not look.is_valid():
            raise OSError(f"{os.fsdecode(look.name)} has changed")
        return dataclasses.replace(look, path=Path(f"/proc/self/fd/{file.fileno()}"))

    def _find_unchanged(self, look: Look) -> FolderEntry | None:
        entry = self._known.get(look.name)
        return (
            entry
            if entry and not look.is_small and (entry.size, entry.modified) == (look.size, look.modified)
            else None
        )

    def _describe(self, folder: Path, look: Look) -> FolderEntry:
        if (entry := self._find_unchanged(look)) is None:
            if stat.S_ISREG(look.mode) and folder != self._place.path and self._has_secret(look):
                return FolderEntry(look.name, kind="skipped", reason="it contains a secret")
            entry = describe_entry(folder, look)
        self._looks[entry.digest] = look
        return entry


class _Selection:
    """The checkpoints of ``Trainer`` or Lightning that a resume needs. Names are relative to the output folder.

    Attributes:
        outside: the folders of checkpoints that are not in the output folder.
        missed: see :meth:`is_missed`.
    """

    def __init__(self, output: Path, history: TrainingHistory | None) -> None:
        self.outside: list[Path] = []
        self._folders: set[Path] = set()
        self._chosen: set[Path] = set()
        self.missed: set[Path] = set()
        for index, folder in enumerate(Path(os.path.realpath(one)) for one in (history.folders if history else ())):
            if history is not None and folder.is_relative_to(output):
                self._choose(history, index, folder.relative_to(output), [path.name for path in list_whole(folder)])
            elif list_checkpoints(folder):
                self.outside.append(folder)

    def _choose(self, history: TrainingHistory, index: int, inner: Path, whole: list[str]) -> None:
        """A script that keeps all its checkpoints needs only some."""
        remembered = {name for at, name in history.checkpoints if at == index}
        needed = {*whole, *remembered}
        if history.needed is not None:
            needed = {*history.needed, *whole[-1:], *(set(whole) - remembered)}  # (a later one may be the best)
        self._folders.add(inner)
        self._chosen |= {inner / name for name in needed.intersection(whole)}
        self.missed |= {inner / name for name in needed.difference(whole)}

    def find(self, name: bytes) -> Path | None:
        """Return the checkpoint to which an entry belongs."""
        path = Path(os.fsdecode(name))
        found = (one for one in (path, *path.parents) if one.parent in self._folders and is_checkpoint_name(one.name))
        return next(found, None)

    def is_chosen(self, name: bytes) -> bool:
        return self.find(name) in self._chosen

    def is_missed(self, name: bytes) -> bool:
        """Return whether the saved state counts on a checkpoint that this host has deleted since, or has yet to get."""
        return self.find(name) in self.missed
