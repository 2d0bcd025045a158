"""Lets the copies of a script under ``--local`` use the same paths, and leaves the leader's files there.

1. Each copy writes and reads its own version of a file, and the path shows the leader's (``versions``).
2. A path that several copies have written stays until the last of them has renamed or deleted it.
3. Creating, renaming or deleting a path succeeds if another copy has done that already, and spares what that copy has
   saved there since.
4. A copy that has no whole version of a log, as after a restart, appends to it only while it leads.
5. A folder lists the checkpoints that this copy has saved and kept, however far the others are. So a script that
   prunes its checkpoints counts only its own.
6. A folder that another copy has made exists only once this one makes it too. So a sweep that skips the settings with
   a folder, or a script that numbers its folders, decides as it does alone. A copy sees all once it has missed steps,
   or has used another's work, such as the data that one has prepared.

A script writes its header only into a new or empty log, so it must not find the lines of a copy that was quicker. But
a script that has *read* those lines, as of a cache that it extends, must keep them.
"""

from __future__ import annotations

import os
import shutil
import stat
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from .config import CACHES, SYSTEM_FOLDERS, SharingConfig
from .logs import is_named_like_log
from .notes import Note, Notes
from .undo_log import resolve, walk_files
from .versions import Versions, keep_mode, link, temporary_beside, temporary_folder_beside

_FILE_ERRORS: Final = ("FileExistsError", "BlockingIOError", "EOFError", "UnpicklingError", "JSONDecodeError")
_FILE_MESSAGES: Final = ("already exists", "zip archive")
_HEADER_BYTES: Final = 4096
"""A larger file of the set-up is data, which one copy may prepare for all."""


class SharedPaths:
    """The file operations of one process.

    Attributes:
        is_behind: tells whether the script repeats what the run has done, so that its files may be wrong.
        is_training: whether the script has made a step.
    """

    def __init__(self, config: SharingConfig) -> None:
        self._notes = Notes(config)
        self._versions = Versions(self._notes)
        self._config = config
        self._copy = config.copy
        self._busy_threads: set[int] = set()
        self.is_behind: Callable[[], bool] = lambda: config.is_restart
        self.is_training = False

    def install(self) -> None:
        points.REMOVE.set(Feature.SHARED_PATHS, partial(self._change, self._remove))
        points.RMTREE.set(Feature.SHARED_PATHS, partial(self._change, self._remove_tree))
        points.MKDIR.set(Feature.SHARED_PATHS, partial(self._change, self._make_folder))
        points.RENAME.set(Feature.SHARED_PATHS, partial(self._change, self._rename))
        points.EXISTS.set(Feature.SHARED_PATHS, self._exists)
        points.STAT.set(Feature.SHARED_PATHS, self._stat)
        points.LISTDIR.set(Feature.SHARED_PATHS, self._list)
        points.OPEN.set(Feature.SHARED_PATHS, self._open)
        points.AUDIT.set(Feature.SHARED_PATHS, self._on_event)

    def _change(self, change: Callable[..., None], proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        is_relative = any(key.endswith("dir_fd") and value is not None for key, value in kwargs.items())
        if not args or is_relative or (path := self._find_result(args[0])) is None:
            return proceed(*args, **kwargs)
        with self._turn():
            return change(lambda: proceed(*args, **kwargs), path, *args[1:], *kwargs.values())

    def _find_result(self, name: object, *, follows_link: bool = False) -> Path | None:
        """Return the absolute path, unless it is that of a cache, a lock or a device, or this class itself asks."""
        if threading.get_ident() in self._busy_threads or not isinstance(name, (str, bytes, os.PathLike)):
            return None
        if os.fsdecode(name).startswith(SYSTEM_FOLDERS):  # (/dev/stdout may lead to a file)
            return None
        path = Path(os.path.realpath(os.fsdecode(name))) if follows_link else resolve(name)
        is_special = str(path).startswith(SYSTEM_FOLDERS) or any(part.startswith(CACHES) for part in path.parts)
        return None if is_special or path.suffix == ".lock" or not os.access(self._config.folder, os.F_OK) else path

    @contextmanager
    def _turn(self) -> Iterator[None]:
        if threading.get_ident() in self._busy_threads:
            yield
            return
        self._busy_threads.add(threading.get_ident())
        try:
            with self._notes.locked():
                yield
        finally:
            self._busy_threads.discard(threading.get_ident())

    def paused(self) -> AbstractContextManager[None]:
        """Inside, this thread's changes are Stretto's own, and hold for all copies. The others wait meanwhile."""
        return self._turn()

    def is_written_by_other(self, path: Path) -> bool:
        with self._turn():
            return any(copy != self._copy for copy in self._notes.read(path).writers)

    def is_private(self, path: Path) -> bool:
        """Return whether a path is this machine's own, such as ``out-{machine}/log``."""
        with self._turn():
            return self._notes.is_private(self._notes.read(path))

    def _is_removed_by_other(self, path: Path) -> bool:
        with self._turn():
            return any(copy != self._copy for copy in self._notes.read(path).removers)

    @contextmanager
    def changing(self, path: Path) -> Iterator[bool]:
        """Yield whether this is the first such call of any copy for a path. The others wait meanwhile."""
        with self._turn():
            yield self._notes.note_change(path)

    def _may_be_collision(self, error: BaseException) -> bool:
        """Return whether an error is about a path of another copy, or about an unfinished, locked or existing file."""
        if isinstance(error, OSError) and (path := self._find_result(error.filename)) is not None:
            return self.is_written_by_other(path) or any(map(self._is_removed_by_other, (path, *path.parents)))
        return type(error).__name__ in _FILE_ERRORS or any(words in str(error) for words in _FILE_MESSAGES)

    # Reading

    def load(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        named = {key: self._find_own(kwargs[key]) for key in ("f", "filename") if key in kwargs}
        return proceed(*map(self._find_own, args[:1]), *args[1:], **kwargs | named)

    def _find_noted(self, name: object) -> Path | None:
        """Return the real path, if it has a note. Imports and datasets read thousands of files that have none."""
        path = self._find_result(name, follows_link=True) if self._notes.may_have(name) else None
        return path if path is not None and self._notes.has(path) else None

    def _find_own(self, name: Any) -> Any:
        """Return the name under which this copy reads a file."""
        if (path := self._find_noted(name)) is None:
            return name
        with self._turn():
            return self._find_readable(path) or name

    def _find_readable(self, path: Path) -> str | None:
        """Return this copy's hidden version, unless the run's file is better than what a replay has written."""
        note = self._notes.read(path)
        if self._copy not in (*note.writers, *note.readers) and path.is_file():
            note.readers[self._copy] = path.stat().st_size
            if self._is_of_other(note):
                self._notes.note_reliance()
            self._notes.save(note)
        hidden = self._versions.find_hidden(note)
        return None if hidden is None or self._is_outdated(note) else str(hidden)

    def _is_outdated(self, note: Note) -> bool:
        return self._copy in note.replayed and not self.is_behind()

    def _find_size(self, name: object, actual: int) -> int | None:
        """Return the size of an existing file for this copy; None for a log or a folder that it has yet to begin."""
        if (path := self._find_noted(name)) is None:
            return actual
        with self._turn():
            note = self._notes.read(path)
            if self._is_folder_of_other(note):
                return None
            if (hidden := self._versions.find_hidden(note)) is not None and not self._is_outdated(note):
                return hidden.stat().st_size
            is_foreign = self._copy not in (*note.writers, *note.readers) and self._notes.find_others(note.writers)
            is_log = (note.hidden_below or is_named_like_log(path)) and path.is_file()
            is_cut = is_foreign and is_log and not self._config.is_restart
            return _find_start(note, self._copy) if is_cut else actual

    def _is_of_other(self, note: Note) -> bool:
        return self._copy not in note.writers and bool(self._notes.find_others(note.writers))

    def _is_folder_of_other(self, note: Note) -> bool:
        return self._is_of_other(note) and not self._notes.relies_on_others and _is_folder(note.path)

    def _note_use(self, name: object) -> None:
        """Call it when the script has found a path. It or a folder above it may be the work of another copy."""
        if self._notes.relies_on_others or not isinstance(name, (str, bytes, os.PathLike)):
            return
        named = Path(os.fsdecode(name))
        for path in filter(None, map(self._find_noted, (named, *named.parents[:-1]))):
            with self._turn():
                if self._is_of_other(self._notes.read(path)):
                    self._notes.note_reliance()

    def _exists(self, proceed: Callable[..., bool], /, *args: Any, **kwargs: Any) -> bool:
        exists = proceed(*args, **kwargs) and (not args or self._find_size(args[0], 0) is not None)
        if exists and args:
            self._note_use(args[0])
        if exists and args and self.is_training and (path := self._find_noted(args[0])) is not None:
            with self._turn():
                if (note := self._notes.read(path)).is_new and self._copy not in (*note.writers, *note.finders):
                    note.finders.append(self._copy)
                    self._notes.save(note)
        return exists

    def _list(self, proceed: Function, /, path: Any = None) -> Any:
        found = proceed(path)
        if (folder := self._find_result(path or ".", follows_link=True)) is None:
            return found
        self._note_use(folder)
        entries = {os.fsdecode(getattr(entry, "name", entry)): entry for entry in found}
        hidden: Collection[str] = ()
        if self.is_training or self._notes.has(folder):
            with self._turn():
                hidden = self._find_unlisted(folder, entries)
        kept = [x for name, x in entries.items() if name not in hidden and not name.startswith(".stretto-")]
        return kept if isinstance(found, list) else _Entries(kept)

    def _find_unlisted(self, folder: Path, names: Iterable[str]) -> set[str]:
        """Return what this copy has deleted, and what another one has saved sooner beside this one's files.

        A restarted copy has missed saves, so those of the others are its own too.
        """
        noted = [self._notes.read(folder / name) for name in names if self._notes.may_have(name)]
        folders = {note.path.name for note in noted if self._is_folder_of_other(note)}
        if not self.is_training:
            return folders
        may_lag = not self._config.is_restart and any(self._copy in note.writers for note in noted)
        return folders | {
            note.path.name
            for note in noted
            if self._copy not in (*note.writers, *note.readers) and self._notes.find_others(note.writers)
            if self._copy in note.removers or (may_lag and note.is_new and self._copy not in note.finders)
        }

    def _stat(self, proceed: Function, /, path: Any, **kwargs: Any) -> Any:
        found = proceed(path, **kwargs)
        if not (stat.S_ISREG(found.st_mode) and is_named_like_log(path)) or kwargs.get("dir_fd") is not None:
            return found
        kind, (fields, times) = found.__reduce__()
        size = self._find_size(path, found.st_size) or 0
        return kind((*fields[: stat.ST_SIZE], size, *fields[stat.ST_SIZE + 1 :]), times)

    # Writing

    def _open(self, proceed: Function, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("opener") or "x" in mode:
            return proceed(file, mode, *args, **kwargs)
        writes = "w" in mode or "a" in mode
        path = self._find_result(file, follows_link=True) if writes else self._find_noted(file)
        if path is None or (writes and not _is_replaceable(path)):
            return proceed(file, mode, *args, **kwargs)
        with self._turn():
            if writes:
                with self._notes.editing(path) as note:
                    place = self._find_writable(note, mode)
            else:
                place = Path(self._find_readable(path) or path)
            opened = proceed(file if place in (path, None) else place, mode, *args, **kwargs)
        buffer = getattr(opened, "buffer", opened)
        raw: Any = getattr(buffer, "raw", buffer)
        raw.name = os.fspath(file)
        if place is None:
            raw.write = _make_leader_writer(self._notes, path, opened.fileno())
        return opened

    def _find_writable(self, note: Note, mode: str) -> Path | None:
        is_text = "b" not in mode
        has_name = is_named_like_log(note.path)
        is_log = is_text and has_name if "w" in mode else is_text or has_name
        if is_log and not note.path.exists():
            note.hidden_below = sys.maxsize if self.is_training else _HEADER_BYTES
        if "w" in mode:
            return self._begin_anew(note)
        return self._find_log(note) if is_log else self._versions.find_hidden(note) or note.path  # (as of a download)

    def on_falling_behind(self) -> None:
        """The leader may now save what this copy does not, so its versions no longer count."""
        self._notes.note_reliance()
        with self._turn():
            for note in self._notes.read_all():
                if self._copy in note.writers and self._copy not in note.replayed:
                    note.replayed.append(self._copy)
                    self._notes.save(note)

    def _choose_place(self, note: Note, *, must_show: bool = False) -> Path:
        note.replayed = [copy for copy in note.replayed if copy != self._copy] + [self._copy] * self.is_behind()
        note.is_from_leader |= self.is_training and self._notes.leads
        note.is_new |= self.is_training and not os.path.lexists(note.path)
        return self._versions.choose_place(note, must_show=must_show)

    def _begin_anew(self, note: Note, *, must_show: bool = False) -> Path:
        """Return the place of a version that is about to be truncated."""
        is_shared = any(copy != self._copy for copy in (*note.writers, *note.removers))
        place = self._choose_place(note, must_show=must_show)
        if place == note.path:
            note.base = None
            if is_shared and place.exists():
                _copy_start(place, place, 0)
        return place

    def _find_log(self, note: Note) -> Path | None:
        """Return the version to which this copy appends; None if it has none."""
        path = note.path
        if not path.exists():
            note.base = 0
            return self._choose_place(note)
        if note.base is None:
            note.base = path.stat().st_size
        if note.shown == self._copy:
            return path
        if (hidden := self._versions.find_hidden(note)) is not None and not self._is_outdated(note):
            return hidden
        if self._copy in note.removers:
            size = 0
        elif self._copy in note.writers or self._config.is_restart:
            if not self._notes.leads:
                return None
            size = path.stat().st_size
        else:
            size = note.readers.get(self._copy, _find_start(note, self._copy) and note.base) or 0
        is_in_use = bool(self._notes.find_others([note.shown]))
        place = self._choose_place(note)
        if is_in_use or place != path or size < path.stat().st_size:
            _copy_start(path, place, size)
        return place

    def save(self, write: Callable[[Any], Any], name: Any, before_showing: Callable[[], None]) -> Any:
        """Return ``write(name)``, for a writer that has finished its file when it returns. The file appears whole."""
        path = self._find_result(name, follows_link=True)
        if path is None or not _is_replaceable(path):
            before_showing()
            return write(name)
        given = Path(os.fsdecode(name))
        with temporary_folder_beside(path, self._notes.folder) as folder:
            # PyTorch names the archive after the file, unless its path is not ASCII. Keep both as they are alone.
            unfinished = folder / f"{given.stem}.part"
            result = write(str(unfinished) if given.is_absolute() else os.path.relpath(unfinished))
            with self._turn(), self._notes.editing(path) as note:
                keep_mode(path, unfinished)
                if (place := self._choose_place(note)) == path:
                    before_showing()
                shutil.move(unfinished, place)
                folder.rmdir()  # (under the lock, so that it cannot vanish while another copy lists it)
        return result

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """``os.open()`` cannot be sent elsewhere. The leader's version is hidden then, and comes back at the end."""
        if event == "sys.excepthook" and self._may_be_collision(arguments[2]):
            self._notes.note_collision()
        if event == "open" and arguments[2] & os.O_TRUNC:
            path = self._find_result(arguments[0], follows_link=True)
            if path is not None and _is_replaceable(path):
                with self._turn(), self._notes.editing(path) as note:
                    self._begin_anew(note, must_show=True)

    def _make_folder(self, perform: Callable[[], None], path: Path, *_: object) -> None:
        # Other copies take the lock only for paths with a note, so they must find these before they find the folder.
        note = self._notes.read(path)
        self._notes.save(note)
        self._notes.save(self._notes.read(path.parent))
        note.is_new |= self.is_training and not os.path.lexists(path)
        try:
            perform()
        except FileExistsError:
            if self._copy in note.writers or not note.writers:
                raise
        note.writers = list(dict.fromkeys([*note.writers, self._copy]))
        note.removers.pop(self._copy, None)
        note.is_from_leader |= self.is_training and self._notes.leads
        self._notes.save(note)
        for above in filter(self._is_of_other, map(self._notes.read, path.parents)):  # (pathlib tries the last first)
            above.writers.append(self._copy)
            self._notes.save(above)

    # Deleting and renaming

    def _remove(self, perform: Callable[[], None], path: Path, *_: object) -> None:
        note = self._notes.read(path)
        is_gone = not os.path.lexists(path) and self._is_removed_by_other(path)
        if not (self._versions.withdraw(note) or is_gone):
            perform()
        self._notes.save(note)

    def _remove_tree(self, perform: Callable[[], None], top: Path, *_: object) -> None:
        """If another copy uses a part of the folder, only the rest goes."""
        paths = [*top.rglob("*"), top] if _is_folder(top) else []
        used = {path for path in paths if any(part.startswith(".stretto-") for part in path.relative_to(top).parts)}
        for path in filter(self._notes.has, paths):
            with self._notes.editing(path) as note:
                if self._versions.withdraw(note):
                    used.add(path)
        if not used:
            self._remove(perform, top)
            return
        for path in sorted(set(paths).difference(used, *(path.parents for path in used)), reverse=True):
            (os.rmdir if _is_folder(path) else os.unlink)(path)

    def _rename(self, perform: Callable[[], None], source: Path, name: Any, *_: object) -> None:
        target = resolve(name)
        if source == target or not target.parent.is_dir() or (_is_folder(target) and source.is_file()):
            perform()
            return
        with self._notes.editing(target) as note:
            note.is_new |= self.is_training and not os.path.lexists(target)
        with self._notes.editing(source) as note:
            count = note.renames[self._copy] = note.renames.get(self._copy, 0) + 1
        is_repeat = any(note.renames[copy] >= count for copy in self._notes.find_others(note.renames))
        # Such a source is what another copy has saved after its rename.
        is_newer = is_repeat and self._copy not in note.writers and self._notes.find_others(note.writers)
        is_gone = not os.path.lexists(source) and self._is_removed_by_other(source)
        if (is_newer or is_gone) and os.path.lexists(target):
            self._adopt(target, note)
        elif os.path.lexists(source) and (self.is_written_by_other(source) or self.is_written_by_other(target)):
            self._move(source, target)
        else:
            perform()
            self._note_move(source, target)

    def _adopt(self, target: Path, source: Note) -> None:
        """Take the result of another copy's rename for this one's."""
        with self._notes.editing(target) as note:
            for copy in self._notes.find_others(source.renames) if self._notes.leads else ():
                self._versions.show(note, copy)
                note.shown = self._copy
            self._versions.drop_hidden(note)
            note.writers = list(dict.fromkeys([*note.writers, self._copy]))
        self._remove(lambda: None, source.path)

    def _note_move(self, source: Path, target: Path) -> None:
        if _is_folder(target):
            self._remove(lambda: None, source)
            self._make_folder(lambda: None, target)
        for path in walk_files(target):
            self._remove(lambda: None, source / path.relative_to(target))
            with self._notes.editing(path) as note:
                note.shown = ""
                self._choose_place(note)

    def _move(self, source: Path, target: Path) -> None:
        """Make this copy's version of a file or a folder its version of ``target``."""
        if _is_folder(source):
            self._make_folder(partial(target.mkdir, exist_ok=True), target)
            for child in list(source.iterdir()):
                if not child.name.startswith(".stretto-"):
                    self._move(child, target / child.name)
            self._remove(lambda: None if any(source.iterdir()) else source.rmdir(), source)
            return
        own = self._versions.find_hidden(self._notes.read(source)) or source
        with self._notes.editing(target) as note:
            if (place := self._choose_place(note)) == target:
                sys.audit("os.rename", source, target, -1, -1)  # (for the other hooks that follow the script's files)
            link(own, place)
        self._remove(source.unlink, source)


class _Entries(Iterator[Any], AbstractContextManager[Any]):
    """The result of ``os.scandir()`` with these entries."""

    def __init__(self, entries: Iterable[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def close(self, *_: object) -> None:
        self._entries = iter(())

    __exit__ = close


def _find_start(note: Note, copy: str) -> int | None:
    """Return how many bytes of another copy's file count for this one; None if it does not exist for it."""
    size = note.path.stat().st_size
    if copy in note.readers:
        return note.readers[copy]
    if copy in note.removers or size < note.hidden_below:
        return None
    return size if note.base is None or note.hidden_below else note.base


def _make_leader_writer(notes: Notes, path: Path, descriptor: int) -> Callable[[bytes], int]:
    """Return a ``write()`` that drops its data until this copy leads. A log may stay open while the leader fails."""
    leads = False
    write, is_finalizing = os.write, sys.is_finalizing  # (Python may flush a file after it has cleared the modules)

    def write_if_leading(data: bytes) -> int:
        nonlocal leads
        if not (leads or is_finalizing()) and notes.leads:
            with path.open("a", encoding="ascii") as present:
                os.dup2(present.fileno(), descriptor, inheritable=False)
            leads = True
        return write(descriptor, data) if leads else len(data)

    return write_if_leading


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_replaceable(path: Path) -> bool:
    try:
        is_writable = stat.S_ISREG(path.stat().st_mode) and os.access(path, os.W_OK)
    except OSError as error:
        is_writable = isinstance(error, FileNotFoundError)
    return is_writable and os.access(path.parent, os.W_OK)


def _copy_start(source: Path, target: Path, size: int) -> None:
    """Replace ``target`` with a new file that has the first bytes of ``source``."""
    with temporary_beside(target) as new:
        new.touch(0o600 if source.exists() else 0o666)
        if size:
            shutil.copyfile(source, new)
            os.truncate(new, min(size, new.stat().st_size))
        keep_mode(source, new)
        os.replace(new, target)


@cache
def share_paths(config: SharingConfig) -> SharedPaths:
    """Return the only such object of this process, after installing it."""
    paths = SharedPaths(config)
    paths.install()
    return paths
