"""Saves the original of a file before this process overwrites, moves or deletes it.

Python's audit events come before the act, whichever library performs it. They miss what compiled code and other
programs write, so ``hooks/restarted_files.py`` adds the writers of PyTorch, safetensors and h5py.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache, partial
from itertools import filterfalse
from pathlib import Path
from typing import Any

from ..encoding import decode_field
from ..intercept import points
from ..shared.errors import UsageError
from ..shared.features import Feature
from .config import CACHES, SYSTEM_FOLDERS, UndoConfig
from .database_watch import watch_only_databases
from .first_start import FirstStart
from .processes import process_for
from .shared_paths import share_paths
from .shell_logs import interrupt_shell
from .undo_log import UndoLog, detach, resolve, walk_files


class FileGuard:
    """The handlers that protect earlier files from one process.

    Attributes:
        since: files from before this time are protected.
        before_change: is called first, and may change the other attributes.
        keep: saves the original of a protected file.
        on_creation: gets the path of each new file.
    """

    def __init__(self, log: UndoLog) -> None:
        self.log = log
        self.first_start = FirstStart(log.config)
        self.since = log.config.started
        self._is_set_up = False
        self.before_change: Callable[[], None] = lambda: None
        self.keep: Callable[[Path], None] = log.add
        self.on_creation: Callable[[Path], None] = lambda _: None
        self._is_installed = False
        self._paused_threads: set[int] = set()

    def install(self) -> None:
        self._is_installed = True
        points.AUDIT.set(Feature.FILE_GUARD, self._on_event)

    def end_setup(self) -> None:
        """Call it when the script has an optimizer. Until then, it may prepare its data anew."""
        self._is_set_up = True

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Inside, this thread's changes are Stretto's own."""
        thread = {threading.get_ident()} - self._paused_threads
        self._paused_threads |= thread
        try:
            yield
        finally:
            self._paused_threads -= thread

    def rename_unnoticed(self, source: Path, target: Path) -> None:
        """Rename a file for good. The file rules would take a plain rename for the script's, and might undo it."""
        sharing = self.log.config.sharing
        with self.paused(), nullcontext() if sharing is None else share_paths(sharing).paused():
            source.rename(target)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if threading.get_ident() in self._paused_threads:
            return
        match event, arguments:
            case "open", (name, _, flags) if flags & os.O_TRUNC:
                self.before_write(name)
            case "open", (name, _, flags) if flags & os.O_APPEND and self.log.config.protects_all:
                self.before_write(name, keeps_content=True)
            case "os.truncate", (name, _):
                self.before_write(name, keeps_content=True)
            case "os.remove", (name, folder):
                self._before_removal(resolve(name, folder))
            case "os.rename", (source, target, source_folder, target_folder):
                self._before_removal(resolve(source, source_folder))
                self._before_removal(target := resolve(target, target_folder))
                if self.log.config.protects_all:
                    self.log.note_rename(target)

    def record_first_start(self, event: str, arguments: tuple[Any, ...]) -> None:
        if threading.get_ident() in self._paused_threads:
            return
        start = self.first_start
        match event, arguments:
            case "open", (name, _, flags) if flags & os.O_TRUNC:
                self._record_write(name)
            case "open", (name, _, flags) if flags & os.O_CREAT:
                self._record(start.before_creation, name)
            case "os.mkdir", (name, _, folder):
                self._record(start.before_mkdir, name, folder)
            case "os.rmdir", (name, folder):
                self._record(start.before_rmdir, name, folder)
            case "os.remove", (name, folder):
                self._record(start.before_removal, name, folder)
            case "os.rename", (source, target, source_folder, target_folder):
                if start.has_created(source := resolve(source, source_folder)):
                    self._record(start.before_creation, target, target_folder)
                for path in (*walk_files(source), resolve(target, target_folder)):
                    self._record(start.before_change, path)

    def _record_write(self, name: object) -> None:
        if isinstance(name, (str, bytes, os.PathLike)):
            path = os.path.realpath(os.fsdecode(name))
            self._record(self.first_start.before_creation, path)
            self._record(partial(self.first_start.before_change, truncates=True), path)

    def _record(self, note: Callable[[Path], None], name: object, folder_descriptor: int = -1) -> None:
        if self.log.config.lists_new_files and isinstance(name, (str, bytes, os.PathLike)):
            path = resolve(name, folder_descriptor)
            if not self._is_cache(path):
                with self.paused():
                    note(path)

    def before_write(self, name: object, *, keeps_content: bool = False) -> None:
        """Call it before a file is changed in place. Anything but a path is ignored."""
        self._protect(name, keeps_content=keeps_content)
        if not keeps_content:
            self._record_write(name)

    def _protect(self, name: object, *, keeps_content: bool) -> None:
        if not self._is_installed or not isinstance(name, (str, bytes, os.PathLike)):
            return
        path = Path(os.path.realpath(os.fsdecode(name)))
        if self._is_cache(path):  # (Stretto's own notes count as a cache too)
            return
        with self._changing(path):
            if not os.path.lexists(path) and self._is_result(path):
                self.on_creation(path)
            elif os.path.isfile(path) and os.access(path, os.W_OK) and self._is_protected(path):
                self.keep(path)
                detach(path, keeps_content=keeps_content)

    def _before_removal(self, top: Path) -> None:
        for path in filterfalse(self._is_cache, walk_files(top)):
            with self._changing(path):
                if self._is_protected(path):
                    self.keep(path)

    @contextmanager
    def _changing(self, path: Path) -> Iterator[None]:
        try:
            with self.paused(), suppress(FileNotFoundError):  # (another rank was quicker)
                self.before_change()
                yield
        except OSError as e:
            raise UsageError(
                f"the script is about to replace or delete {path}, and Stretto cannot keep the original ({e}). Make "
                "room on that disk, or move the file away"
            ) from e

    def _is_protected(self, path: Path) -> bool:
        """Return whether a file is an earlier result. An empty one, such as a lock, is not."""
        found = path.lstat()
        changed = min(found.st_mtime, found.st_ctime)  # (a fetched file is dated by another machine's clock)
        return found.st_size > 0 and changed < self.since and self._is_result(path)

    def _is_result(self, path: Path) -> bool:
        """Return whether a path may have a result, rather than a cache or data that the set-up prepares."""
        is_inside = path.is_relative_to(self.log.config.root)
        if not (self._is_set_up or self.log.config.protects_all or (is_inside and self.log.config.protects_setup)):
            return False
        return not self._is_cache(path)

    def _is_cache(self, path: Path) -> bool:
        root = self.log.config.root
        if not path.is_relative_to(root) and str(path).startswith(SYSTEM_FOLDERS):
            return True
        return any(part.startswith(CACHES) for part in os.path.relpath(path, root).split(os.sep))


@cache
def guard_for(config: UndoConfig) -> FileGuard:
    """Return the only guard of this process."""
    guard = FileGuard(UndoLog(config))
    if config.is_needed_at_once:
        guard.install()
    if config.lists_new_files:
        points.AUDIT.set(Feature.FIRST_START, guard.record_first_start)
    if config.sharing is not None:
        share_paths(config.sharing)
    return guard


def guard_from_start(settings: str) -> None:
    """Call it before the script's first line, with the encoded settings."""
    if (resume := decode_field(settings, "resume")) is not None and process_for(resume).is_finished:
        return
    if (journal := decode_field(settings, "journal")) is not None:
        interrupt_shell(journal.journal)
        watch_only_databases(journal)
    if (config := decode_field(settings, "undo_log")) is not None:
        guard_for(config)
