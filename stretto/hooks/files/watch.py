"""Notes in the journal what one process writes and reads, and keeps the versions that a replay is going to need."""

from __future__ import annotations

import io
import os
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from ..intercept import points
from ..intercept.patch import Function, replace, replace_raw_write
from ..shared.errors import UsageError
from ..shared.features import Feature
from ..shared.import_watch import when_imported
from ..shared.logging import logger
from ..shared.saved_files import MAX_SETTINGS_BYTES, checksum_of_source
from .config import CACHES, SYSTEM_FOLDERS
from .journal import RECENT, Journal, Written
from .undo_log import ARCHIVE, detach, link_or_copy, resolve, walk_files

_MAX_READS: Final = 500
"""A script that reads more small files before its first step reads samples."""
_TRACKERS: Final = {"wandb", "mlruns", ".git", ARCHIVE}
_LOCKS_AND_DATABASES: Final = (".lock", ".db", ".sqlite", ".sqlite3", ".db-journal", ".db-wal", ".db-shm")
_INSTALLED: Final = (os.path.dirname(os.__file__), str(Path(__file__).resolve().parents[2]))
_EVENT_WRITERS: Final = ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer")
_FLAGS: Final = ("is_of_training", "is_stream", "is_appended", "is_shared")
_STANDARD_OUTPUTS: Final = (1, 2)


class FileWatch:
    """The handlers that fill the journal.

    Attributes:
        step: the steps that this process has made.
        pid: that of the process which has made them, and not that of a data worker.
        is_loading: whether a loader is preparing a batch.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.step = 0
        self.pid = os.getpid()
        self.is_loading = False
        self._config = journal.config
        self._read: set[str] = set()
        self._reads = 0
        self._open_files = WeakKeyDictionary[Any, Path]()
        self._busy_threads: set[int] = set()
        self._has_failed = False
        self._flushed_at = 0.0
        self._writers = WeakSet[Any]()

    def install(self) -> None:
        points.AUDIT.set(Feature.JOURNAL, self._on_event)
        points.OPEN.set(Feature.JOURNAL, self._open)
        for name in _EVENT_WRITERS:
            when_imported(name, lambda module: replace(module.EventFileWriter, "add_event", self._add_event))
        os.register_at_fork(after_in_child=self._after_fork)
        for _, path in self._list_redirections():
            self._note(path, is_stream=True, is_new=not path.stat().st_size, is_shared=path.stat().st_size > 0)

    def _after_fork(self) -> None:
        """A data worker reads samples, and writes caches."""
        self.step = 0
        self._reads = _MAX_READS
        self._writers.clear()

    @property
    def is_paused(self) -> bool:
        return threading.get_ident() in self._busy_threads

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Inside, this thread's reads and writes are Stretto's own."""
        thread = {threading.get_ident()} - self._busy_threads
        self._busy_threads |= thread
        try:
            yield
        finally:
            self._busy_threads -= thread

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self.is_paused:
            return
        match event, arguments:
            case "open", (name, _, flags) if flags & (os.O_TRUNC | os.O_APPEND | os.O_EXCL):
                self.before_write(name, appends=not flags & os.O_TRUNC and bool(flags & os.O_APPEND))
            case "open", (name, _, flags) if not self.step and self._reads < _MAX_READS and not flags & os.O_CREAT:
                self._on_read(name, is_module=False)
            case "exec", (code,):
                self._on_read(getattr(code, "co_filename", None), is_module=True)
            case "os.mkdir", (name, _, folder) if not os.path.lexists(path := resolve(name, folder)):
                self._note(path, is_folder=True)
            case "os.remove", (name, folder):
                self._note(resolve(name, folder))
            case "os.symlink" | "os.link", (_, name, *_, folder):
                self._note(resolve(name, folder))
            case "os.rename", (source, target, source_folder, target_folder):
                self._before_rename(resolve(source, source_folder), resolve(target, target_folder))

    # Writing

    def before_write(self, name: object, *, appends: bool = False) -> None:
        """Call it before a file is changed in place. Anything but a path is ignored."""
        if isinstance(name, (str, bytes, os.PathLike)) and not os.fsdecode(name).startswith(SYSTEM_FOLDERS):
            self._note(Path(os.path.realpath(os.fsdecode(name))), is_stream=appends, truncates=not appends)

    def _before_rename(self, source: Path, target: Path) -> None:
        if os.path.isdir(source) and not os.path.islink(source) and self.counts(target):
            self._note(target, is_folder=True)
        for path in walk_files(source) if self.counts(target) or self.counts(source) else ():
            self._note(path)
            self._note(target / path.relative_to(source))

    def counts(self, path: Path) -> bool:
        """Return whether a path may have a result. Caches and trackers have rules of their own."""
        is_inside = self.journal.is_in_project(path)
        parts = Path(self.journal.name_of(path)).parts
        if any(part.startswith(CACHES if is_inside else (*CACHES, ".")) or part in _TRACKERS for part in parts):
            return False
        is_private = self._config.private and path.is_relative_to(self._config.private)
        is_special = not is_inside and str(path).startswith(SYSTEM_FOLDERS)
        return not (is_private or is_special or path.name.endswith(_LOCKS_AND_DATABASES) or _is_installed(str(path)))

    def _note(self, path: Path, *, truncates: bool = False, **known: bool) -> None:
        if not self.counts(path):
            return
        with self.paused():
            try:
                self._note_and_keep(path, truncates, known)
            except OSError as e:
                if not self._has_failed:
                    logger.warning(f"after a restart, {path} may differ, since it cannot be noted ({e}). Make room")
                self._has_failed = True

    def _note_and_keep(self, path: Path, truncates: bool, known: dict[str, bool]) -> None:
        journal = self.journal
        journal.refresh()
        journal.note_write()
        if journal.is_rewound and (other := journal.find_other_run(path)) is not None:
            self._spare_other_run(other)
        found = path.lstat() if os.path.lexists(path) else None
        if found is not None and not (stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode)):
            return
        # What a loader writes is a cache, whenever it does.
        new = Written(found is None, step=self.step, is_of_training=self.step > 0 and not self.is_loading)
        vars(new).update(known)
        if found is not None and new.is_stream:
            new.base = found.st_size
        elif found is not None and self._config.keeps_originals:
            self._keep(path, found, truncates=truncates)
        if not new.is_stream and path in journal.written and journal.written[path].is_stream:
            journal.end_file_of(path).unlink(missing_ok=True)
        old = journal.replayed.get(path)
        if old is None or any(vars(new)[key] > vars(old)[key] for key in _FLAGS):
            journal.add("written", path, new)

    def _spare_other_run(self, path: Path) -> None:
        """End the script before it writes there."""
        remedy = "Move that away until this run has finished, and repeat" if self.journal.keeps_folders else "Repeat"
        self.journal.keep_folders()
        raise UsageError(
            f"the restarted script has picked {os.path.relpath(path)!r}, which belongs to another run. {remedy} the "
            "command, so that it picks a new name"
        )

    def _keep(self, path: Path, found: os.stat_result, *, truncates: bool) -> None:
        """Keep what the first start has found, and what a finished training has left."""
        journal = self.journal
        if path not in journal.written:
            version = "first" if found.st_mtime < self._config.started else ""
        elif found.st_mtime < journal.boundary and not journal.is_rewound:
            version = repr(journal.boundary)
        else:  # A script may read a small file, such as its history, before it writes that again.
            is_wanted = found.st_size <= MAX_SETTINGS_BYTES and found.st_mtime < self._flushed_at
            version = f"{RECENT}{self._flushed_at}" if is_wanted and not journal.is_rewound else ""
        if version:
            link_or_copy(path, journal.folder / "kept" / version / path.relative_to("/"))
        if truncates and (version or journal.is_rewound) and os.access(path, os.W_OK):
            detach(path, keeps_content=False)

    def end_training(self) -> None:
        """The files are now those that a finished training has left to the code after it."""
        with self.paused():
            self.journal.add("boundary", value=time.time())

    # Files that stay open

    def _open(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        file = proceed(*args, **kwargs)
        mode = getattr(file, "mode", "r")
        if mode in ("r", "rb") or self.is_paused or not isinstance(file.name, str):
            return file
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode) and self.counts(path := Path(os.path.realpath(file.name))):
            self._open_files[file] = path
            if "a" in mode:
                self._note(path, is_stream=True, is_appended=True)
                replace_raw_write(file, partial(self._append, path))
        return file

    def _append(self, path: Path, write: Callable[[bytes], int], data: bytes) -> int:
        """The jobs of a sweep may share a log. That is never hidden or cut, and gets no line of a replay."""
        with suppress(Exception), self.paused():  # (Python may flush a file after it has cleared the modules)
            size = os.path.getsize(path)
            if self.journal.has_foreign_lines(path, size):
                self._note(path, is_stream=True, is_shared=True)
            self.journal.refresh()
            if self.journal.written[path].is_shared and self.journal.is_rewound:
                return len(data)
            self.journal.note_end(path, size + len(data))
        return write(data)

    def _add_event(self, proceed: Function, writer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """TensorBoard writes in a thread."""
        self._writers.add(writer)
        return proceed(writer, *args, **kwargs)

    def _list_redirections(self) -> list[tuple[int, Path]]:
        """Return the files into which a shell script sends this process's output."""
        found = []
        for descriptor in _STANDARD_OUTPUTS:
            with suppress(OSError):
                status = os.fstat(descriptor)
                if stat.S_ISREG(status.st_mode) and status.st_nlink and status.st_ino != self._config.stdout:
                    found.append((descriptor, Path(os.readlink(f"/proc/self/fd/{descriptor}"))))
        return found

    def flush(self) -> None:
        """Let the disk have all that the script has written."""
        for _, path in self._list_redirections():
            self._note(path, is_stream=True, is_of_training=True)
        for file in [*self._writers, sys.stdout, sys.stderr, *self._open_files]:
            # A file may be closed, or is being written.
            with suppress(ValueError, RuntimeError, OSError, AttributeError, TypeError):
                file.flush()
                if file in self._open_files and _is_log(file):
                    self._note(self._open_files[file], is_stream=True, is_of_training=True)
        self._flushed_at = time.time()

    def go_to_ends(self) -> None:
        """Call it when the open logs have got other contents."""
        for descriptor, _ in self._list_redirections():
            os.lseek(descriptor, 0, os.SEEK_END)
        for file in list(self._open_files):
            if _is_log(file) and not file.closed:
                file.seek(0, os.SEEK_END)

    # Reading

    def _on_read(self, name: object, *, is_module: bool) -> None:
        if not isinstance(name, (str, os.PathLike)) or _is_installed(text := os.fsdecode(name)) or text in self._read:
            return
        self._read.add(text)
        with self.paused(), suppress(OSError, ValueError):
            path = Path(os.path.realpath(text))
            found = path.stat()
            is_wanted = (is_module or path.is_relative_to(self._config.project)) and self.counts(path)
            if is_wanted and stat.S_ISREG(found.st_mode) and found.st_size <= MAX_SETTINGS_BYTES:
                self._reads += not is_module
                is_of_command = not is_module and found.st_mtime >= self._config.started
                self.journal.add("read", path, "" if is_of_command else checksum_of_source(path.read_bytes()))


def _is_log(file: Any) -> bool:
    """Return whether an open file only grows, unlike an archive, whose writer goes back in it."""
    return "+" not in file.mode and (isinstance(file, io.TextIOWrapper) or "tfevents" in file.name)


def _is_installed(name: str) -> bool:
    return name.startswith((*_INSTALLED, "<")) or name.endswith(".pyc") or "-packages/" in name
