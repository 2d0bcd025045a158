"""The versions of a run's files that its saves describe.

Before the command replaces or deletes such a version, it gets a link below ``kept/`` in the journal's folder:

    recent-TIME/PATH    for the save of that time, as long as a machine has that save
    TIME/PATH           for the finished training that has ended at that time
    first/PATH          what the first start has found
    fetched/NAME        what has come from a backup or from another machine
    dropped/NAME        an empty file for an old checkpoint that the user has deleted, or that a backup has left out
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

from ..shared.checkpoints import LEFT_OUT_TIME
from ..shared.saved_files import MAX_SETTINGS_BYTES, sample_digest
from .journal import Journal, Written
from .undo_log import copy_file, link_or_copy, walk_files

FETCHED: Final = "fetched"
DROPPED: Final = "dropped"
_RECENT: Final = "recent-"
_ROOM: Final = 4
"""A large file is kept only if the disk has room for this many, since the script must still be able to save."""
_WRONG_TIME: Final = 333_333_334
"""The time of modification that marks a file which is not the run's. It follows the file until that is written anew."""


@dataclass
class SavedFile(Written):
    """A file or a folder at the moment of a save.

    Attributes:
        size: -1 if the run has no such file.
        digest: see :func:`sample_digest`.
        modified: in nanoseconds. It tells large files with the same digest apart.
        link: the target of a symbolic link.
        is_open: whether it is no log, and the script has yet to close it. Another thread may be writing it.
        is_left_out: whether an empty file stands for it. See :func:`mark_left_out`.
    """

    size: int = 0
    digest: str = ""
    modified: int = 0
    mode: int = 0o777
    link: str = ""
    is_open: bool = False
    is_left_out: bool = False

    @property
    def written(self) -> Written:
        return Written(**{key: vars(self)[key] for key in vars(Written())})

    def is_at(self, path: Path) -> bool:
        """Return whether a file has these bytes, and no others."""
        return self.begins(path) and path.lstat().st_size == self.size

    def is_certainly_at(self, path: Path) -> bool:
        """Call it for a file that :meth:`begins` so. The digest covers only a part of a large one."""
        return self.is_stream or self.size <= MAX_SETTINGS_BYTES or self.modified in (0, path.lstat().st_mtime_ns)

    def begins(self, path: Path) -> bool:
        """The same, but a log may have grown since. So may a small file, to which the script begins to append."""
        with suppress(OSError):
            size = path.lstat().st_size
            if path.is_symlink():
                return size == self.size and self.link in ("", os.readlink(path))
            may_grow = self.is_stream or 0 <= self.size <= MAX_SETTINGS_BYTES
            fits = size == self.size or (may_grow and size > self.size)
            return fits and not self.link and sample_digest(path, self.size) == self.digest
        return False


def place_of_name(folder: str, name: str) -> Path:
    return Path(folder, name.lstrip("/"))


def drop(journal: Journal, path: Path) -> None:
    place = journal.folder / "kept" / place_of_name(DROPPED, journal.name_of(path))
    place.parent.mkdir(parents=True, exist_ok=True)
    place.touch()


def mark_wrong(path: Path) -> None:
    """Mark a later version, or put an empty file in the place of a lost one, so that the script tries to read it."""
    if not path.is_file() or path.is_symlink() or path.stat().st_nlink > 1:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.touch(0o600)
    os.utime(path, (_WRONG_TIME, _WRONG_TIME))


def mark_left_out(path: Path, mode: int) -> None:
    """Put an empty file in the place of a dropped one. The script may list and delete it, but not read it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.touch(mode)
    os.utime(path, (LEFT_OUT_TIME, LEFT_OUT_TIME))


def is_wrong(path: Path) -> bool:
    with suppress(OSError, ValueError):
        return path.stat().st_mtime == _WRONG_TIME
    return False


def begin_keeping(journal: Journal, saved_at: float) -> None:
    (journal.folder / "kept" / f"{_RECENT}{saved_at!r}").mkdir(parents=True, exist_ok=True)


def place_for_save(journal: Journal, saved_at: float, path: Path) -> Path:
    return journal.folder / "kept" / f"{_RECENT}{saved_at!r}" / path.relative_to("/")


def list_kept(journal: Journal, path: Path, since: float) -> list[Path]:
    """Return the versions of a path that the saves after this time have."""
    places = (place_for_save(journal, saved_at, path) for saved_at in _list_recent(journal) if saved_at > since)
    return list(filter(os.path.isfile, places))


def end_keeping(journal: Journal, but: Collection[float]) -> None:
    """Drop the versions that only other saves describe than those of these times."""
    for saved_at, folder in _list_recent(journal).items():
        if saved_at not in but:
            shutil.rmtree(folder, ignore_errors=True)


def keep_for_saves(journal: Journal, path: Path, found: os.stat_result, *, stays: bool) -> bool:
    """Call it before a file of the run changes. Return whether a save may describe it.

    ``stays``: whether the change goes into this very file, and so would reach a link.
    """
    is_log = journal.written[path].is_stream
    folders = [folder for saved_at, folder in _list_recent(journal).items() if is_log or found.st_mtime < saved_at]
    for place in (folder / path.relative_to("/") for folder in folders):
        with suppress(OSError):  # (a restart notices what is missing)
            if not os.path.lexists(place):
                _keep(path, found.st_size, place, stays=stays)
    return bool(folders)


def _keep(path: Path, size: int, place: Path, *, stays: bool) -> None:
    """A copy of a large file would delay the script. Without a link, an empty file tells that it was replaced."""
    place.parent.mkdir(parents=True, exist_ok=True)
    if size <= MAX_SETTINGS_BYTES:
        (copy_file if stays else link_or_copy)(path, place)
        return
    with suppress(OSError):
        if shutil.disk_usage(place.parent).free >= _ROOM * size:
            os.link(path, place)
            return
    place.touch(exist_ok=False)


def _list_recent(journal: Journal) -> dict[float, Path]:
    return {float(folder.name.removeprefix(_RECENT)): folder for folder in journal.folder.glob(f"kept/{_RECENT}*")}


class VersionFinder:
    """Finds described versions in the journals of a run on this disk, while no file is moved.

    Args:
        list_others: returns further files, among which one may be that was renamed.
    """

    def __init__(self, journal: Journal, list_others: Callable[[], Iterable[Path]] = tuple) -> None:
        self._journal = journal
        self._list_others = list_others
        run = journal.folder.name.rpartition("-")[0]
        self._folders = sorted(journal.folder.parent.glob(f"{run}-*/kept/*"))
        self._by_digest: dict[int, dict[str, list[Path]]] = {}

    def find(self, path: Path, saved: SavedFile, present: Path) -> Path | None:
        """Return a file that begins with this version of a path. ``present`` is where its latest one is."""
        found = (one for one in self._list_candidates(path, saved, present) if saved.begins(one))
        if (certain := next(filter(saved.is_certainly_at, found), None)) is not None:
            return certain
        # A mounted bucket may change the times of its files, and so does a plain copy of the folder.
        was_replaced = any(
            os.path.lexists(one / path.relative_to("/")) for one in self._folders if one.name.startswith(_RECENT)
        )
        others = (self._place_in(one, path) for one in self._folders if one.name == FETCHED)
        return next(filter(saved.begins, (*others, *[present] * (not was_replaced))), None)

    def is_dropped(self, path: Path) -> bool:
        return any(os.path.lexists(self._place_in(one, path)) for one in self._folders if one.name == DROPPED)

    def list_finished(self) -> Iterator[tuple[Path, Path]]:
        """Yield what finished trainings have left: each file, and its path below ``kept/``."""
        for folder in (one for one in self._folders if one.name[0].isdigit()):
            yield from ((file, file.relative_to(folder.parent)) for file in walk_files(folder))

    def _list_candidates(self, path: Path, saved: SavedFile, present: Path) -> Iterator[Path]:
        yield present
        yield from (self._place_in(folder, path) for folder in self._folders if folder.name != DROPPED)
        if saved.size > 0:
            yield from self._index(saved.size).get(saved.digest, ())

    def _place_in(self, folder: Path, path: Path) -> Path:
        name = self._journal.name_of(path) if folder.name in (FETCHED, DROPPED) else str(path)
        return place_of_name(str(folder), name)

    def _index(self, size: int) -> dict[str, list[Path]]:
        if size not in self._by_digest:
            self._by_digest[size] = {}
            for file in self._by_size.get(size, ()):
                self._by_digest[size].setdefault(sample_digest(file), []).append(file)
        return self._by_digest[size]

    @cached_property
    def _by_size(self) -> dict[int, list[Path]]:
        found: dict[int, list[Path]] = {}
        for file in (*(file for folder in self._folders for file in walk_files(folder)), *self._list_others()):
            with suppress(OSError):
                found.setdefault(file.lstat().st_size, []).append(file)
        return found
