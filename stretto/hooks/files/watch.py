"""Notes in the journal what one process writes and reads, and keeps the versions that a replay is going to need."""

from __future__ import annotations

import io
import os
import re
import stat
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal
from weakref import WeakKeyDictionary, WeakSet

from ..intercept import points
from ..intercept.patch import Function, replace_raw_write
from ..shared.errors import UsageError
from ..shared.features import Feature
from ..shared.saved_files import MAX_SETTINGS_BYTES, checksum_of_source
from .config import CACHES, SYSTEM_FOLDERS, TRACKERS
from .journal import Journal, Written
from .memory_maps import MemoryMaps, find_writable
from .redirections import Redirection, Redirections
from .saved_versions import keep_for_saves
from .undo_log import ARCHIVE, copy_file, detach, link_or_copy, list_open_files, resolve, walk_files

_MAX_READS: Final = 500
"""A script that reads more small files reads samples."""
_ARCHIVES: Final = {".git", ARCHIVE}
_MODELS: Final = (".pt", ".pth", ".ckpt", ".safetensors")
"""A script may save these in the folder of a tracker, and load them again."""
_LOCKS_AND_DATABASES: Final = (".lock", ".db", ".sqlite", ".sqlite3", ".db-journal", ".db-wal", ".db-shm")
_BESIDE_DATABASE: Final = re.compile(r"-(journal|wal|shm)$")
_INSTALLED: Final = (os.path.dirname(os.__file__), str(Path(__file__).resolve().parents[2]))
_FLAGS: Final = ("is_of_training", "is_stream", "is_appended", "is_shared", "is_removed")
_TICK_SECONDS: Final = 0.02
"""The times of files come from a coarse clock."""

_Change = Literal["replaces", "truncates", "updates"]
"""Whether a path gets another file, or the same file gets a new content, or a part of that."""


class FileWatch:
    """The handlers that fill the journal.

    Attributes:
        step: the steps that this process has made.
        pid: that of the process which has made them, and not that of a data worker.
        is_loading: whether a loader is preparing a batch.
        on_other_run: gets the path of another run that a replay is about to write. It may end the script.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.step = 0
        self.pid = os.getpid()
        self.is_loading = False
        self.on_other_run: Callable[[Path], None] = lambda _: None
        self._config = journal.config
        self._read: set[str] = set()
        self._reads = 0
        self._open_files = WeakKeyDictionary[Any, Path]()
        self._busy_threads: set[int] = set()
        self._open_sizes: dict[Path, int] = {}
        self._updated_at: dict[Path, int] = {}
        self.maps = MemoryMaps(journal)
        self._writers = WeakSet[Any]()
        self._redirections = Redirections([journal.config.stdout])

    def install(self) -> None:
        points.AUDIT.set(Feature.JOURNAL, self._on_event)
        points.OPEN.set(Feature.JOURNAL, self._open)
        points.MEMMAP_WRITE.set(Feature.JOURNAL, self._write_map)
        points.ADD_EVENT.set(Feature.JOURNAL, self._add_event)
        os.register_at_fork(after_in_child=self._after_fork)
        for one in self._list_redirections():
            self._follow_redirection(one)

    def _follow_redirection(self, redirection: Redirection) -> None:
        """A file that has lines already may be a log of other jobs too."""
        path = redirection.path
        size = path.stat().st_size
        self._note(path, is_stream=True, is_new=not size, is_appended=size > 0)
        if size and self.counts(path):
            self._note_end(path)
            file = sys.stdout if redirection.descriptor == 1 else sys.stderr
            replace_raw_write(file, partial(self._append, path, is_piped=redirection.tee is not None))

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
            case "open", (name, _, flags) if flags & os.O_CREAT and not os.path.lexists(name):  # (as in touch())
                self.before_write(name)
            case "open", (name, _, flags) if self._may_read_settings and not flags & os.O_CREAT:
                self._on_read(name, is_module=False)
            case "exec", (code,):
                self._on_read(getattr(code, "co_filename", None), is_module=True)
            case "mmap.__new__", (descriptor, _, access, _) if descriptor >= 0 and self.journal.is_rewound:
                self._on_map(find_writable(descriptor, access))
            case "os.mkdir", (name, _, folder) if not os.path.lexists(path := resolve(name, folder)):
                self._note(path, is_folder=True)
            case "os.remove", (name, folder):
                self._note(resolve(name, folder), is_removed=True)
            case "os.symlink" | "os.link", (_, name, *_, folder):
                self._note(resolve(name, folder))
            case "os.rename", (source, target, source_folder, target_folder):
                self._before_rename(resolve(source, source_folder), resolve(target, target_folder))

    # Writing

    def before_write(self, name: object, *, appends: bool = False, updates: bool = False) -> None:
        """Call it before a file is changed in place: by default, from its beginning. Anything but a path is ignored."""
        if isinstance(name, (str, bytes, os.PathLike)) and not os.fsdecode(name).startswith(SYSTEM_FOLDERS):
            change: _Change = "updates" if updates or appends else "truncates"
            self._note(Path(os.path.realpath(os.fsdecode(name))), change, is_stream=appends)

    @contextmanager
    def following(self, paths: Mapping[Path, bool]) -> Iterator[None]:
        """Note what another program does to these paths inside. Each has whether that appends to it."""
        before = {path: _stamp(path) for path in paths if self.counts(path)}
        for path in before:
            self._before_program(path, appends=paths[path])
        begun = time.time() - _TICK_SECONDS
        try:
            yield
        finally:
            for path, stamp in before.items():
                if os.path.isdir(path) and not os.path.islink(path):
                    self._after_program_in(path, begun, is_new=stamp is None)
                elif (now := _stamp(path)) != stamp:
                    self._note(path, None, is_new=stamp is None, is_removed=now is None, is_stream=paths[path])
                if paths[path]:
                    self._note_end(path)

    def list_written(self) -> list[Path]:
        """Return the files that the command has written, apart from logs."""
        with self.paused():
            self.journal.refresh()
        return [path for path, one in self.journal.written.copy().items() if not (one.is_folder or one.is_stream)]

    def list_written_in(self, folders: Collection[Path]) -> list[Path]:
        tops = tuple(os.path.join(path, "") for path in folders if os.path.isdir(path))
        return [path for path in (self.list_written() if tops else ()) if str(path).startswith(tops)]

    def _after_program_in(self, folder: Path, begun: float, *, is_new: bool) -> None:
        """Note a folder that a program has filled during the training. One with older files may be of other jobs."""
        with suppress(OSError):
            if not self.step or not (is_new or all(path.lstat().st_ctime >= begun for path in walk_files(folder))):
                return
            for inner, _, _ in os.walk(folder) if is_new else ():
                self._note(Path(inner), None, is_new=True, is_folder=True)
            for path in walk_files(folder):
                self._note(path, None, is_new=True)

    def _before_program(self, path: Path, *, appends: bool) -> None:
        with self.paused():
            self.journal.refresh()
            found = path.lstat() if os.path.isfile(path) else None
            if appends:
                is_shared = found is not None and self.journal.log_ends.read(path).has_foreign_lines(found.st_size)
                self._note(path, is_stream=True, is_appended=True, is_shared=is_shared)
            elif found is not None:
                self._keep(path, found, "updates")

    def _note_end(self, log: Path) -> None:
        with self.paused(), suppress(OSError):
            self.journal.log_ends.note_size(log, log.stat().st_size)

    def _before_rename(self, source: Path, target: Path) -> None:
        if os.path.isdir(source) and not os.path.islink(source) and self.counts(target):
            self._note(target, is_folder=True)
        for path in walk_files(source) if self.counts(target) or self.counts(source) else ():
            self._note(path, is_removed=True)
            self._note(target / path.relative_to(source))

    def counts(self, path: Path) -> bool:
        """Return whether a path may have a result. Caches, trackers and databases have rules of their own."""
        databases = self.journal.databases
        is_database = bool(databases) and Path(_BESIDE_DATABASE.sub("", str(path))) in databases
        return not (is_database or path.name.endswith(_LOCKS_AND_DATABASES)) and self.may_be_result(path)

    def may_be_result(self, path: Path) -> bool:
        is_inside = self.journal.is_in_project(path)
        parts = Path(self.journal.name_of(path)).parts
        others = _ARCHIVES if path.suffix in _MODELS else _ARCHIVES | TRACKERS
        if any(part.startswith(CACHES if is_inside else (*CACHES, ".")) or part in others for part in parts):
            return False
        is_private = self._config.private and path.is_relative_to(self._config.private)
        is_special = not is_inside and str(path).startswith(SYSTEM_FOLDERS)
        return not (is_private or is_special or _is_installed(str(path)))

    def _note(self, path: Path, change: _Change | None = "replaces", **known: bool) -> None:
        """``change`` is None if it has happened already.

        Raises:
            UsageError: the journal cannot be written, so that a restart would not know of the file.
        """
        if not self.counts(path):
            return
        with self.paused():
            try:
                self._note_and_keep(path, change, known)
            except OSError as e:
                if not (known.get("is_removed") or path in self.journal.written):
                    raise UsageError(
                        f"the script writes {path}, and Stretto cannot note that in {self.journal.folder} ({e}). Make "
                        "room on that disk, and repeat the command"
                    ) from e

    def _note_and_keep(self, path: Path, change: _Change | None, known: dict[str, bool]) -> None:
        journal = self.journal
        journal.refresh()
        journal.note_write()
        if journal.is_rewound and (other := journal.find_other_run(path)) is not None:
            self._spare_other_run(other)
        found = _find_status(path)
        is_new_folder = change is None and known.get("is_folder")
        if found is not None and not (stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode) or is_new_folder):
            return
        # What a loader writes is a cache, whenever it does.
        new = Written(found is None, step=self.step, is_of_training=self.step > 0 and not self.is_loading)
        vars(new).update(known)
        if found is not None and new.is_stream:
            new.base = found.st_size
        elif found is not None and change is not None:
            self._keep(path, found, change)
        old = journal.replayed.get(path)
        if old is None or any(vars(new)[key] > vars(old)[key] for key in _FLAGS):
            journal.add("written", path, new)
        if not new.is_stream and path in journal.written and journal.written[path].is_appended:
            journal.log_ends.note_size(path, -1)

    def _spare_other_run(self, path: Path) -> None:
        """End the script before it writes there."""
        self.on_other_run(path)
        remedy = "Move that away until this run has finished, and repeat" if self.journal.keeps_folders else "Repeat"
        self.journal.keep_folders()
        raise UsageError(
            f"the restarted script has picked {os.path.relpath(path)!r}, which belongs to another run. {remedy} the "
            "command, so that it picks a new name"
        )

    def _keep(self, path: Path, found: os.stat_result, change: _Change) -> None:
        """Keep what the first start has found, what a finished training has left, and what a save describes."""
        journal = self.journal
        stays = change == "updates"
        is_kept = journal.is_rewound  # (the placeholders of a replay are links of one file)
        with suppress(OSError):  # (a restart notices what is missing)
            if path in journal.written and not journal.is_rewound:
                is_kept = keep_for_saves(journal, path, found, stays=stays)
            if (version := self._name_version(path, found)) and (found.st_size <= MAX_SETTINGS_BYTES or not stays):
                is_kept = True
                if not os.path.lexists(place := journal.folder / "kept" / version / path.relative_to("/")):
                    place.parent.mkdir(parents=True, exist_ok=True)
                    (copy_file if stays else link_or_copy)(path, place)
            if is_kept and change == "truncates" and os.access(path, os.W_OK):
                detach(path, keeps_content=False)

    def _name_version(self, path: Path, found: os.stat_result) -> str:
        """Return the folder for a version that must last as long as the run; empty for any other."""
        journal = self.journal
        if not self._config.keeps_originals:
            return ""
        if path not in journal.written:
            return "first" if found.st_mtime < self._config.started else ""
        return repr(journal.boundary) if found.st_mtime < journal.boundary and not journal.is_rewound else ""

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
            elif "r" in mode:
                replace_raw_write(file, partial(self._update, path))
        return file

    def _append(self, path: Path, write: Callable[[bytes], int], data: bytes, *, is_piped: bool = False) -> int:
        """See ``logs.py``. A shared log gets no line of a replay."""
        new = data
        with suppress(Exception), self.paused():  # (Python may flush a file after it has cleared the modules)
            journal = self.journal
            size = os.path.getsize(path)
            end = journal.log_ends.read(path)
            if end.has_foreign_lines(size):
                self._note(path, is_stream=True, is_shared=True)
            journal.refresh()
            is_shared = journal.written[path].is_shared
            if is_shared and journal.is_rewound:
                return len(data)
            lacking = end.add(bytes(data))
            new = lacking if is_shared else data
            end.expect(bytes(new), size, is_piped=is_piped)
            journal.log_ends.write(path, end)
        return len(data) - len(new) + write(new)

    def _update(self, path: Path, write: Callable[[bytes], int], data: bytes) -> int:
        """A file that is open for reading and writing may be data that only gets read."""
        with suppress(Exception):  # (as above)
            if self._updated_at.get(path) != self.step:
                self._updated_at[path] = self.step
                self._note(path, "updates")
        return write(data)

    def _add_event(self, proceed: Function, writer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """TensorBoard writes in a thread."""
        self._writers.add(writer)
        return proceed(writer, *args, **kwargs)

    def _list_redirections(self) -> list[Redirection]:
        with self.paused():
            return self._redirections.find()

    def flush(self) -> None:
        """Let the disk have all that the script has written."""
        for file in [*self._writers, sys.stdout, sys.stderr, *self._open_files]:
            # A file may be closed, or is being written.
            with suppress(ValueError, RuntimeError, OSError, AttributeError, TypeError):
                file.flush()
                if file in self._open_files and _is_log(file):
                    self._note(self._open_files[file], is_stream=True, is_of_training=True)
        for one in self._list_redirections():
            with self.paused():
                one.wait()
            self._note(one.path, is_stream=True, is_of_training=True)
        self._note_growth()

    def _note_growth(self) -> None:
        """The training may write to a file that the setup has opened."""
        with self.paused():
            self.journal.refresh()
        for path in list_open_files("self") & self.journal.written.keys():
            with suppress(OSError):
                size = path.stat().st_size
                if self._open_sizes.setdefault(path, size) != size and not self.journal.written[path].is_of_training:
                    self._note(path, None, is_of_training=True)

    def go_to_ends(self) -> None:
        """Call it when the open logs have got other contents."""
        for one in self._list_redirections():
            if one.tee is None:
                os.lseek(one.descriptor, 0, os.SEEK_END)
        for file in list(self._open_files):
            if _is_log(file) and not file.closed:
                file.seek(0, os.SEEK_END)

    # Files in memory

    @property
    def _is_script(self) -> bool:
        """A loader fills a cache."""
        return not self.is_loading and os.getpid() == self.pid

    def _on_map(self, path: Path | None) -> None:
        if path is not None and self._is_script and self.counts(path):
            with self.paused():
                self.maps.on_map(path)

    def _write_map(self, proceed: Function, array: Any, /, *args: Any) -> None:
        if self.step and array.filename and array.mode != "c" and self._is_script:
            self.maps.writes[array.filename] += 1
        proceed(array, *args)

    # Reading

    @property
    def _may_read_settings(self) -> bool:
        return self._reads < _MAX_READS and not (self.step and self.is_loading)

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
    return "r" not in file.mode and (isinstance(file, io.TextIOWrapper) or "tfevents" in file.name)


def _find_status(path: Path) -> os.stat_result | None:
    with suppress(FileNotFoundError, NotADirectoryError):
        return path.lstat()
    return None


def _stamp(path: Path) -> tuple[int, int, int] | None:
    with suppress(OSError, ValueError):
        found = path.lstat()
        return found.st_ino, found.st_size, found.st_mtime_ns
    return None


def _is_installed(name: str) -> bool:
    return name.startswith((*_INSTALLED, "<")) or name.endswith(".pyc") or "-packages/" in name
