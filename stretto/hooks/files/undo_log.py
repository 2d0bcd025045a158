"""The originals of the files that a command has replaced or deleted."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from glob import iglob
from pathlib import Path
from typing import Any, Final

from .config import UndoConfig
from .versions import temporary_beside

ARCHIVE: Final = ".before-restart"
"""The folder in which the user finds the originals that were not put back."""
DISCARDED: Final = "first-start"
_UNDONE: Final = "while-catching-up"


class UndoLog:
    """A folder that has each original under its absolute path. The command and its machine process share it."""

    def __init__(self, config: UndoConfig) -> None:
        self.config = config
        self._originals = Path(config.folder, "originals")

    def add(self, path: Path) -> None:
        """Hold this version of a file, unless an earlier one is held."""
        Path(self.config.folder).mkdir(mode=0o700, exist_ok=True)
        link_or_copy(path, self._originals / path.relative_to("/"))

    def add_to_archive(self, path: Path) -> None:
        link_or_copy(path, self._place_in_archive(path))

    def set_aside(self, top: Path, since: float = 0.0) -> None:
        """Move a file or a folder of a discarded start into the archive. Files from before ``since`` stay."""
        for path in list(walk_files(top)):
            with suppress(FileNotFoundError):  # (another machine was quicker)
                if path.lstat().st_mtime >= since:
                    move_file(path, self._place_in_archive(path, DISCARDED))
        remove_empty_folders(top)

    def discard_changes(self) -> None:
        """Put the originals back, and set aside what has taken their places."""
        for original, path in self._list():
            self.set_aside(path)
            move_file(original, path)

    def note_rename(self, target: Path) -> None:
        """Call it before originals move to this path, from which :meth:`undo` is to remove them."""
        with suppress(FileNotFoundError), Path(self.config.folder, "renamed").open("ab") as file:
            file.write(os.fsencode(target) + b"\0")

    def undo(self, is_wanted: Callable[[Path], bool] = lambda _: True, *, keeps_changes: bool = False) -> None:
        """Put the originals back. With ``keeps_changes``, the archive gets the files that they displace."""
        self._remove_renamed()
        for original, path in self._list():
            if not is_wanted(path):
                continue
            if keeps_changes and path.is_file() and _identify(path) != _identify(original):
                move_file(path, self._place_in_archive(path, _UNDONE))
            move_file(original, path)

    def _remove_renamed(self) -> None:
        if not (notes := Path(self.config.folder, "renamed")).exists():
            return
        held = {_identify(original) for original, _ in self._list()}
        for target in map(os.fsdecode, notes.read_bytes().split(b"\0")[:-1]):
            for path in walk_files(Path(target)):
                if _identify(path) in held:
                    path.unlink()
            remove_empty_folders(Path(target))

    def drop(self, is_outdated: Callable[[Path], bool]) -> None:
        """Let these changes stand, without keeping their originals."""
        for original, path in self._list():
            if is_outdated(path):
                original.unlink(missing_ok=True)

    def archive_all(self) -> list[Path]:
        """Let the changes stand, and return the new places of the originals."""
        places = {original: self._place_in_archive(path) for original, path in self._list()}
        for original, place in places.items():
            move_file(original, place)
        return list(places.values())

    def list_replaced(self) -> set[Path]:
        """Return the paths whose originals are held."""
        return {path for _, path in self._list()}

    def _list(self) -> list[tuple[Path, Path]]:
        return [(one, "/" / one.relative_to(self._originals)) for one in walk_files(self._originals)]

    def _place_in_archive(self, path: Path, folder: str = "") -> Path:
        base = self.config.root if path.is_relative_to(self.config.root) else "/"
        make_archive(Path(self.config.archive).parent)
        return Path(self.config.archive, folder, path.relative_to(base))

    @property
    def caught_up_at(self) -> float | None:
        """When the script has caught up with the run; None if it has not."""
        with suppress(OSError):
            return Path(self.config.folder, "caught-up").stat().st_mtime
        return None

    def mark_caught_up(self, has_caught_up: bool) -> None:
        mark = Path(self.config.folder, "caught-up")
        if has_caught_up:
            mark.parent.mkdir(mode=0o700, exist_ok=True)
            mark.touch()
        else:
            mark.unlink(missing_ok=True)

    def remove(self) -> None:
        """Call it after :meth:`undo` or :meth:`archive_all`."""
        shutil.rmtree(self.config.folder, ignore_errors=True)


def make_archive(folder: Path) -> None:
    """Create a folder for files that may have been in a private one."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)


def resolve(name: Any, folder_descriptor: int = -1) -> Path:
    """Return the absolute path of a name, which may be that of a link."""
    named = Path(f"/proc/self/fd/{folder_descriptor}" if folder_descriptor >= 0 else "", os.fsdecode(name))
    return Path(os.path.realpath(named.parent), named.name)


def walk_files(path: Path) -> Iterator[Path]:
    """Yield the regular files and the links at or below a path. No link is followed."""
    if os.path.islink(path) or os.path.isfile(path):
        yield path
        return
    with suppress(OSError):
        for child in list(path.iterdir()):
            yield from walk_files(child)


def remove_empty_folders(top: Path) -> None:
    for folder, _, _ in os.walk(top, topdown=False):
        with suppress(OSError):
            os.rmdir(folder)


def _identify(path: Path) -> tuple[int, int]:
    found = path.lstat()
    return found.st_dev, found.st_ino


def list_open_files(process: str = "[0-9]*") -> set[Path]:
    """Return the files that any process has open for writing. To replace one would lose what it writes next."""
    found = set()
    for descriptor in iglob(f"/proc/{process}/fd/*"):
        with suppress(OSError):
            if os.lstat(descriptor).st_mode & 0o200:
                found.add(Path(os.readlink(descriptor)))
    return found


def link_or_copy(source: Path, target: Path) -> None:
    if os.path.lexists(target):
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target, follow_symlinks=False)
    except FileExistsError:
        return  # Another rank was quicker.
    except OSError:
        copy_file(source, target)


def move_file(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileNotFoundError):  # (another rank was quicker)
        try:
            source.replace(target)
        except OSError:
            copy_file(source, target)
        source.unlink()  # (renaming does nothing to two links of one file)


def copy_file(source: Path, target: Path) -> None:
    """Let the target appear whole or not at all, and with the permissions of the source."""
    with temporary_beside(target) as unfinished:
        if not source.is_symlink():
            unfinished.touch(0o600)
        shutil.copy2(source, unfinished, follow_symlinks=False)
        unfinished.replace(target)


def detach(path: Path, *, keeps_content: bool) -> None:
    """Give a path a file of its own, so that writing to it does not reach the original through a hard link."""
    found = path.stat()
    if found.st_nlink == 1:
        return
    if keeps_content:
        copy_file(path, path)
    else:
        path.unlink()
        path.touch(0o600)
        with suppress(OSError):  # (some disks have no permissions)
            path.chmod(stat.S_IMODE(found.st_mode))
