"""Lets the copies of a script under ``--local`` save to the same paths.

Every copy saves, so the result is in its place whichever copy fails. Four rules keep them out of each other's way:

1. A file is written anew rather than over that of another copy. A model appears only when it is complete.
2. A path that several copies have written stays until the last of them has renamed or deleted it.
3. Creating, renaming or deleting a path succeeds if another copy has done that already, and spares what that copy has
   saved there since.
4. Only one copy appends text to a file: the one that has begun it, or another one once that has failed.
"""

from __future__ import annotations

import builtins
import io
import os
import pathlib
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any, Final

from .config import CACHES, SYSTEM_FOLDERS, SharingConfig
from .notes import CHANGED, COLLIDED, IN_USE, OWNED, REMOVED, WRITTEN, Notes

_FILE_ERRORS: Final = ("FileExistsError", "BlockingIOError", "EOFError", "UnpicklingError", "JSONDecodeError")
_FILE_MESSAGES: Final = ("already exists", "zip archive")


class SharedPaths:
    """The file operations of one process."""

    def __init__(self, config: SharingConfig) -> None:
        self._notes = Notes(config)
        self._folder = config.folder
        self._busy_threads: set[int] = set()

    def install(self) -> None:
        for name in ("remove", "unlink", "rmdir"):
            self._replace(os, name, self._remove)
        self._replace(shutil, "rmtree", self._remove_tree)
        self._replace(os, "mkdir", self._make_folder)
        for name in ("rename", "replace"):
            self._replace(os, name, self._rename)
        self._replace_open()
        sys.addaudithook(self._on_event)

    def _replace(self, module: Any, name: str, replacement: Callable[..., None]) -> None:
        original = getattr(module, name)

        @wraps(original)
        def shared(*args: Any, **kwargs: Any) -> Any:
            is_relative = any(key.endswith("dir_fd") and value is not None for key, value in kwargs.items())
            if not args or is_relative or (path := self._find_result(args[0])) is None:
                return original(*args, **kwargs)
            with self._turn():
                return replacement(lambda: original(*args, **kwargs), path, *args[1:], *kwargs.values())

        shared.__module__ = module.__name__  # (for pickle)
        setattr(module, name, shared)
        if original in os.supports_dir_fd:
            os.supports_dir_fd.add(shared)
        if hasattr(accessor := getattr(pathlib, "_normal_accessor", None), name):  # Python 3.10
            setattr(accessor, name, shared)

    def _find_result(self, name: object) -> Path | None:
        """Return the absolute path, unless it is that of a cache, a lock or a device, or this class itself asks."""
        if threading.get_ident() in self._busy_threads or not isinstance(name, (str, bytes, os.PathLike)):
            return None
        path = _resolve(name)
        is_special = str(path).startswith(SYSTEM_FOLDERS) or any(part.startswith(CACHES) for part in path.parts)
        return None if is_special or path.suffix == ".lock" or not os.path.isdir(self._folder) else path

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

    def is_written_by_other(self, path: Path) -> bool:
        return self._notes.has_other(path, WRITTEN)

    @contextmanager
    def changing(self, path: Path) -> Iterator[bool]:
        """Yield whether this is the first such call of any copy for a path. The others wait meanwhile."""
        with self._turn():
            yield not (self._notes.has_own(path, CHANGED) or self._notes.has_other(path, CHANGED))
            self._notes.add(path, CHANGED)

    def _may_be_collision(self, error: BaseException) -> bool:
        """Return whether an error is about a path of another copy, or about an unfinished, locked or existing file."""
        if isinstance(error, OSError) and (path := self._find_result(error.filename)) is not None:
            removed = (self._notes.has_other(one, REMOVED) for one in (path, *path.parents))
            return self.is_written_by_other(path) or any(removed)
        return type(error).__name__ in _FILE_ERRORS or any(words in str(error) for words in _FILE_MESSAGES)

    # Appending

    def _replace_open(self) -> None:
        original = builtins.open

        @wraps(original)
        def shared(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            path = self._find_result(file) if "a" in mode and "b" not in mode else None
            if path is None or (path.exists() and not path.is_file()):
                return original(file, mode, *args, **kwargs)
            with self._turn():
                if not path.exists():
                    self._notes.take(path)
                opened: Any = original(file, mode, *args, **kwargs)
            opened.buffer.raw.write = self._make_writer(path, opened.fileno())
            return opened

        shared.__module__ = "builtins"  # (for pickle)
        vars(builtins)["open"] = vars(io)["open"] = shared
        if (accessor := getattr(pathlib, "_normal_accessor", None)) is not None:  # Python 3.10
            accessor.open = shared

    def _make_writer(self, path: Path, descriptor: int) -> Callable[[bytes], int]:
        """Each write asks anew, since a log may stay open while its owner fails."""
        is_owner = self._claim(path)
        write, is_finalizing = os.write, sys.is_finalizing  # (Python may flush a file after it has cleared the modules)

        def write_if_owner(data: bytes) -> int:
            nonlocal is_owner
            if not is_finalizing():
                is_owner = self._claim(path)
            return write(descriptor, data) if is_owner else len(data)

        return write_if_owner

    def _claim(self, path: Path) -> bool:
        """Return whether this copy owns a path. It takes one that has no owner."""
        with suppress(FileNotFoundError), self._turn():  # (the run may have ended)
            if self._notes.has_other(path, OWNED):
                return False
            if not self._notes.has_own(path, OWNED):
                self._notes.take(path)
        return True

    # Writing

    def save(self, write: Callable[[Any], Any], name: object) -> Any:
        """Return ``write(name)``, for a writer that has finished its file when it returns."""
        path = self._find_result(name)
        if path is None or not _is_replaceable(path := path.resolve()):
            return write(name)
        with self._turn():
            self._notes.add(path, WRITTEN)
        with _replacing(path) as unfinished:
            return write(str(unfinished))

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "sys.excepthook" and self._may_be_collision(arguments[2]):
            self._notes.add(Path(), COLLIDED)
        if event != "open" or not arguments[2] & os.O_TRUNC or (path := self._find_result(arguments[0])) is None:
            return
        with self._turn():
            self._notes.add(path, WRITTEN)
            is_shared = self._notes.has_other(path, WRITTEN) or self._notes.has_other(path, REMOVED)
            if is_shared and path.is_file() and not path.is_symlink() and _is_replaceable(path):
                self._notes.keep_for_owner(path)
                with _replacing(path) as empty:
                    empty.touch()
            self._notes.take(path)

    def _make_folder(self, perform: Callable[[], None], path: Path, *_: object) -> None:
        try:
            perform()
        except FileExistsError:
            if self._notes.has_own(path, WRITTEN) or not self._notes.has_other(path, WRITTEN):
                raise
        self._notes.add(path, WRITTEN)

    # Deleting and renaming

    def _remove(self, perform: Callable[[], None], path: Path, *_: object) -> None:
        is_gone = not os.path.lexists(path) and self._notes.has_other(path, REMOVED)
        if not (is_gone or self._notes.has_other(path, IN_USE)):
            perform()
        self._notes.add(path, REMOVED)

    def _remove_tree(self, perform: Callable[[], None], top: Path, *_: object) -> None:
        """If another copy uses a part of the folder, only the rest goes."""
        paths = [*top.rglob("*"), top] if _is_folder(top) else []
        used = {path for path in paths if self._notes.has_other(path, IN_USE) or path.name.startswith(".stretto-")}
        if not used:
            self._remove(perform, top)
        kept = used.union(*(path.parents for path in used))
        for path in sorted(paths, reverse=True):
            if used and path not in kept:
                (os.rmdir if _is_folder(path) else os.unlink)(path)
            if path == top or self._notes.has_own(path, WRITTEN):
                self._notes.add(path, REMOVED)

    def _rename(self, perform: Callable[[], None], source: Path, name: Any, *_: object) -> None:
        target = _resolve(name)
        notes = self._notes
        is_repeat = notes.count_rename(source)
        if is_repeat and notes.has_other(source, IN_USE) and os.path.lexists(target):
            pass  # The source is what that copy has saved after its rename.
        elif not os.path.lexists(source):
            if not (notes.has_other(source, REMOVED) and os.path.lexists(target)):
                perform()
        elif notes.has_other(source, WRITTEN):
            _link(notes.find_own_file(source), target)
        elif notes.has_other(source, REMOVED) and os.path.lexists(target) and source != target:
            _link(source, target)
            (shutil.rmtree if _is_folder(source) else os.unlink)(source)
        else:
            perform()
        notes.add(source, REMOVED)
        notes.add(target, WRITTEN)


def _resolve(name: Any) -> Path:
    named = Path(os.fsdecode(name))
    return Path(os.path.realpath(named.parent), named.name)


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_replaceable(path: Path) -> bool:
    is_writable_file = path.is_file() and os.access(path, os.W_OK)
    return os.access(path.parent, os.W_OK) and (is_writable_file or not path.exists())


@contextmanager
def _replacing(path: Path) -> Iterator[Path]:
    """Yield a name beside ``path``, whose file then takes its place."""
    temporary = path.with_name(f".stretto-{os.getpid()}-{threading.get_ident()}.part")
    try:
        yield temporary
        if path.is_file() and not temporary.is_symlink():
            with suppress(FileNotFoundError):
                shutil.copymode(path, temporary)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def _link(source: Path, target: Path) -> None:
    """Give ``target`` the content of a file or a folder, which stays."""
    if _is_folder(source):
        target.mkdir(exist_ok=True)
        for child in source.iterdir():
            if not child.name.startswith(".stretto-"):
                _link(child, target / child.name)
        return
    with _replacing(target) as temporary:
        try:
            os.link(source, temporary, follow_symlinks=False)
        except OSError:  # (the disk has no hard links)
            shutil.copy2(source, temporary, follow_symlinks=False)


@cache
def share_paths(config: SharingConfig) -> SharedPaths:
    """Return the only such object of this process, after installing it."""
    paths = SharedPaths(config)
    paths.install()
    return paths
