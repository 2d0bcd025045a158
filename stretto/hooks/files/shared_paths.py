"""Lets the copies of a script under ``--local`` save to the same paths.

Every copy saves, so the result is in its place whichever copy fails. Three rules keep them out of each other's way:

1. A file is written anew rather than over that of another copy. A model appears only when it is complete.
2. A path that several copies have written stays until the last of them has renamed it.
3. Creating or deleting a path succeeds if another copy has done that already.
"""

from __future__ import annotations

import fcntl
import hashlib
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

_WRITTEN: Final = "written"
_REMOVED: Final = "removed"


class _Notes:
    """What each copy has last done to a path. Each note is an empty file in a folder of the run."""

    def __init__(self, config: SharingConfig) -> None:
        self._config = config

    def _name(self, path: Path, action: str, machine: int) -> Path:
        return Path(self._config.folder, f"{hashlib.sha1(bytes(path)).hexdigest()}-{action}-{machine}")

    def add(self, path: Path, action: str) -> None:
        own = self._config.machine
        self._name(path, action, own).touch()
        if action == _REMOVED:
            self._name(path, _WRITTEN, own).unlink(missing_ok=True)

    def has_own(self, path: Path, action: str) -> bool:
        return self._name(path, action, self._config.machine).exists()

    def has_other(self, path: Path, action: str) -> bool:
        others = set(range(self._config.machines)) - {self._config.machine}
        return any(self._name(path, action, machine).exists() for machine in others)

    @contextmanager
    def locked(self) -> Iterator[None]:
        folder = os.open(self._config.folder, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            yield
        finally:
            fcntl.flock(folder, fcntl.LOCK_UN)  # (another thread may have forked)
            os.close(folder)


class SharedPaths:
    """The file operations of one process."""

    def __init__(self, config: SharingConfig) -> None:
        self._notes = _Notes(config)
        self._folder = config.folder
        self._busy_threads: set[int] = set()

    def install(self) -> None:
        for name in ("remove", "unlink", "rmdir"):
            self._replace(os, name, self._remove)
        self._replace(shutil, "rmtree", self._remove)
        self._replace(os, "mkdir", self._make_folder)
        for name in ("rename", "replace"):
            self._replace(os, name, self._rename)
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
        """Return the absolute path, unless it is that of a cache or a device, or the call is one of this class."""
        if threading.get_ident() in self._busy_threads or not isinstance(name, (str, bytes, os.PathLike)):
            return None
        path = _resolve(name)
        is_special = str(path).startswith(SYSTEM_FOLDERS) or any(part.startswith(CACHES) for part in path.parts)
        return None if is_special or not os.path.isdir(self._folder) else path

    @contextmanager
    def _turn(self) -> Iterator[None]:
        self._busy_threads.add(threading.get_ident())
        try:
            with self._notes.locked():
                yield
        finally:
            self._busy_threads.discard(threading.get_ident())

    # Writing

    def save(self, write: Callable[[Any], Any], name: object) -> Any:
        """Return ``write(name)``, for a writer that has finished its file when it returns."""
        path = self._find_result(name)
        if path is None or not _is_replaceable(path := path.resolve()):
            return write(name)
        with self._turn():
            self._notes.add(path, _WRITTEN)
        with _replacing(path) as unfinished:
            return write(str(unfinished))

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or not arguments[2] & os.O_TRUNC or (path := self._find_result(arguments[0])) is None:
            return
        with self._turn():
            self._notes.add(path, _WRITTEN)
            is_shared = self._notes.has_other(path, _WRITTEN) or self._notes.has_other(path, _REMOVED)
            if is_shared and path.is_file() and not path.is_symlink() and _is_replaceable(path):
                with _replacing(path) as empty:
                    empty.touch()

    def _make_folder(self, perform: Callable[[], None], path: Path, *_: object) -> None:
        try:
            perform()
        except FileExistsError:
            if self._notes.has_own(path, _WRITTEN) or not self._notes.has_other(path, _WRITTEN):
                raise
        self._notes.add(path, _WRITTEN)

    # Deleting and renaming

    def _remove(self, perform: Callable[[], None], path: Path, *_: object) -> None:
        if os.path.lexists(path) or not self._notes.has_other(path, _REMOVED):
            perform()
        self._notes.add(path, _REMOVED)

    def _rename(self, perform: Callable[[], None], source: Path, name: Any, *_: object) -> None:
        target = _resolve(name)
        notes = self._notes
        if not os.path.lexists(source):
            if not (notes.has_other(source, _REMOVED) and os.path.lexists(target)):
                perform()
        elif notes.has_other(source, _WRITTEN):
            _link(source, target)
        elif notes.has_other(source, _REMOVED) and os.path.lexists(target) and source != target:
            _link(source, target)
            (shutil.rmtree if _is_folder(source) else os.unlink)(source)
        else:
            perform()
        notes.add(source, _REMOVED)
        notes.add(target, _WRITTEN)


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
