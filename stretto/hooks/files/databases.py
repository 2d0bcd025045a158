"""The SQLite databases that a command writes.

A replay gets a database as it was before the first write, and at the save it gets the rows of that moment. One that
another program has written, or that is large, is never rewound. A replay that would add rows to it again is ended.
Nor is one rewound for a script that shares its steps, which then supplies no result.

Only SQLite opens these files, since closing a plain file would drop the locks of the script's connections. Each has a
folder below ``databases/`` in the journal's folder:

    first-N    a copy from before the first write that followed N training processes
    later      a copy from before the replay, until that arrives at the save
    written    has the time of the command's last write
    rows       has the time of its last write of rows
    shared     exists if the database must not be rewound
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from ..shared.attachments import FINISHED, Attachments
from .journal import OUTPUT, Journal
from .saved_versions import list_kept, place_for_save
from .undo_log import list_open_files, move_file
from .versions import keep_mode, temporary_beside

_MAX_BYTES: Final = 64 << 20
_COMMIT_SECONDS: Final = 5.0
_WAIT_SECONDS: Final = 1.0
_NOTING_SECONDS: Final = 0.5
_DONE: Final = 101
"""``SQLITE_DONE``, which Python 3.10 lacks."""
_OF_MLFLOW: Final = "latest_metrics"
"""A table of this tracker, which has rules of its own."""
_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*\n|/\*.*?\*/)*"
    r"(?:(?P<rows>INSERT|REPLACE|UPDATE|DELETE|WITH\b.*\)\s*(?:INSERT|REPLACE|UPDATE|DELETE)\s)"
    r"|(?P<tables>CREATE(?!\s+TEMP)|DROP|ALTER)|(?P<other>COMMIT|END|VACUUM|ANALYZE|PRAGMA))",
    re.IGNORECASE | re.DOTALL,
)

_Counts = dict[str, int] | None
"""The number of rows in each table; None if they cannot be read."""


class Databases:
    """Keeps, rewinds and restores the databases of a run."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def _folder_of(self, path: Path) -> Path:
        return self._journal.folder / "databases" / str(crc32(os.fsencode(path)))

    def _add(self, path: Path) -> Path:
        self._journal.refresh()
        if path not in self._journal.databases:
            self._journal.add("database", path)
            self._journal.refresh()
        self._folder_of(path).mkdir(parents=True, exist_ok=True)
        return self._folder_of(path)

    def _is_shared(self, path: Path) -> bool:
        """A write that comes long after the command's last one is that of another program."""
        folder = self._folder_of(path)
        own = _time_of(folder / "written")
        if own and _find_last_write(path) > own + _COMMIT_SECONDS and not (folder / "shared").exists():
            (folder / ("written" if self._was_only_closed(path, own) else "shared")).touch()
        return (folder / "shared").exists()

    def _was_only_closed(self, path: Path, written_at: float) -> bool:
        """Closing a database moves its write-ahead log into it, at any time after the last write."""
        copies = list_kept(self._journal, path, since=written_at) if _has_log(path) else []
        return any(_count_rows(copy) == _count_rows(path) for copy in copies)

    def _is_of_tracker(self, path: Path) -> bool:
        """The first connection after a kill repairs the database, which is no write of another program."""
        self._is_shared(path)
        before = _time_of(path)
        is_tracker = _is_tracker(path)
        if _time_of(path) != before:
            (self._folder_of(path) / "written").touch()
        return is_tracker

    def _count_finished(self) -> int:
        return len(Attachments(self._journal.config.attachments).read(FINISHED) or ())

    def _find_first(self, path: Path) -> Path | None:
        """Return the copy that has the rows of the finished processes, which a restart skips, and no later ones."""
        copies = {int(one.name.removeprefix("first-")): one for one in self._folder_of(path).glob("first-*")}
        return next((copies[number] for number in sorted(copies) if number >= self._count_finished()), None)

    def _may_rewind(self, path: Path) -> bool:
        return not self._is_shared(path) and _measure(path) <= _MAX_BYTES

    def _list_written(self) -> list[Path]:
        """A script may ask a dataset for a table that this has already."""
        self._journal.refresh()
        found = []
        for path in sorted(self._journal.databases):
            is_new = (first := self._find_first(path)) is not None and _count_rows(first) == {}
            if (is_new or (self._folder_of(path) / "rows").exists()) and not self._is_of_tracker(path):
                found.append(path)
        return found

    # While the script runs

    def before_write(self, path: Path, process: int, *, has_rows: bool) -> None:
        """``process``: how many others have trained before this one."""
        folder = self._add(path)
        first = folder / f"first-{process}"
        if not (self._is_shared(path) or first.exists()):
            if not (_measure(path) <= _MAX_BYTES and _keep(path, first)):
                (folder / "shared").touch()
            elif self._journal.is_rewound and not (folder / "later").exists() and _count_rows(first) == {}:
                _keep(first, folder / "later")  # (it has a new name, and goes if the replay fails)
        for mark in ("written", "rows")[: 1 + has_rows]:
            (folder / mark).touch()

    def before_upkeep(self, path: Path) -> None:
        """Call it before a change that needs no rewinding by itself, as by a commit or a setting."""
        self._journal.refresh()
        if path in self._journal.databases and not self._is_shared(path):
            (self._folder_of(path) / "written").touch()

    def before_exit(self) -> None:
        """Python is going to close the connections."""
        for path in list(self._journal.databases):
            with suppress(OSError):
                self.before_upkeep(path)

    def would_repeat_rows(self, path: Path, *, is_of_training: bool) -> bool:
        """Return whether a replay finds its rows in a database. A setup may prepare a large one at each start."""
        folder = self._folder_of(path)
        if not 0 < _time_of(folder / "rows") < self._journal.config.started:
            return False
        is_data = not is_of_training and _measure(path) > _MAX_BYTES
        is_in_place = not (folder / "later").exists() and (self._journal.is_rewound or _has_rows(path))
        return is_in_place and not (is_data or _is_tracker(path))

    def describe(self, saved_at: float) -> dict[str, dict[str, _Counts]]:
        """Return what a save must know of them, by their names, and keep a copy for it."""
        found: dict[str, dict[str, _Counts]] = {}
        for path in filter(os.path.isfile, self._list_written()):
            copy = place_for_save(self._journal, saved_at, path)
            is_kept = self._may_rewind(path) and _keep(path, copy)
            first = None if self._is_shared(path) else self._find_first(path)
            rows = _count_rows(copy) if is_kept else None
            found[self._journal.name_of(path)] = {"rows": rows, "first": _count_rows(first) if first else None}
        return found

    # Before the start

    def rewind(self, described: Mapping[str, Any]) -> None:
        self._journal.refresh()
        for name, saved in described.items():
            if self._journal.path_of(name) not in self._journal.databases:
                self._adopt(name, saved["first"])
        paths = self._list_written()
        in_use = list_open_files() if paths else set()
        for path in paths:
            folder = self._folder_of(path)
            if path in in_use:
                (folder / "shared").touch()
            if self._may_rewind(path) and _keep(path, folder / "later"):
                self._replace(path, self._find_first(path) or folder / "later")

    def _adopt(self, name: str, first: _Counts) -> None:
        """Note a database that the run has written on another disk. Only in the output does it come from a backup."""
        folder = self._add(path := self._journal.path_of(name))
        copy = folder / f"first-{self._count_finished()}"
        if first == {} and name.startswith(OUTPUT):
            copy.touch()
        elif first is None or _count_rows(path) != first or not _keep(path, copy):
            (folder / "shared").touch()
        (folder / "written").touch()
        (folder / "rows").touch()
        os.utime(folder / "rows", (1, 1))

    def _replace(self, path: Path, source: Path) -> None:
        """No command may be running.

        Raises:
            OSError: that has failed.
        """
        if _count_rows(source) == {}:
            for suffix in ("-journal", "-wal", "-shm", ""):
                Path(f"{path}{suffix}").unlink(missing_ok=True)
        elif not _copy(source, path):
            raise OSError(f"the database {path} is locked, or cannot be written")
        (self._folder_of(path) / "written").touch()

    def put_back(self, archive: Callable[[Path, Path], object]) -> None:
        """Undo :meth:`rewind` and the replay. ``archive`` gets a copy of what another program has written meanwhile."""
        for path, later in self._list_later().items():
            if self._is_shared(path) and _keep(path, copy := later.with_name("other")):
                archive(copy, path)
            self._replace(path, later)
            later.unlink()

    def _list_later(self) -> dict[Path, Path]:
        self._journal.refresh()
        copies = {path: self._folder_of(path) / "later" for path in self._journal.databases}
        return {path: copy for path, copy in copies.items() if copy.exists()}

    # At the save

    def list_ahead(self, saved_at: float) -> list[Path]:
        """Return those that cannot be restored, and have rows which the script has written after the save."""
        return [path for path in self._list_written() if self._is_ahead(path, saved_at)]

    def _is_ahead(self, path: Path, saved_at: float) -> bool:
        folder = self._folder_of(path)
        if (folder / "later").exists():
            return self._is_shared(path)
        return saved_at < _time_of(folder / "rows") < self._journal.config.started

    def list_fixed(self) -> list[Path]:
        """Return those that would keep their rows if the training began again."""
        paths = (path for path in self._list_written() if (self._folder_of(path) / "rows").exists())
        return [path for path in paths if not self._may_rewind(path)]

    def restore(self, path: Path, target: Path, saved_at: float, rows: _Counts) -> bool:
        """Give a database the rows of a save. Without their copy, or in a transaction, those of the replay must do."""
        later = self._folder_of(path) / "later"
        if not later.exists():
            return True
        copy = place_for_save(self._journal, saved_at, path)
        folder = self._add(target)
        is_copied = copy.is_file() and _copy(copy, target)
        (folder / "written").touch()
        if not (is_copied or _count_rows(target) == rows):
            return False
        if target != path:
            move_file(later, folder / "later")
        return True

    def give_up_later(self, archive: Callable[[Path, Path], object]) -> None:
        """``archive`` gets each former version with more rows. Some of those may be of another program."""
        for path, later in self._list_later().items():
            present = _count_rows(path) or {}
            if any(rows > present.get(table, 0) for table, rows in (_count_rows(later) or {}).items()):
                archive(later, path)
            later.unlink(missing_ok=True)


def follow(connection: Any, counts: Callable[[Path], bool], on_write: Callable[[Path, str], None]) -> None:
    """Call ``on_write`` before the writes of a new connection, with its file and their group in ``_WRITE``."""
    noted_at: dict[str, float] = {}

    def on_statement(statement: str) -> None:
        kind = found.lastgroup if (found := _WRITE.match(statement)) else None
        if kind and time.monotonic() > noted_at.get(kind, 0.0) + _NOTING_SECONDS:
            on_write(path, kind)
            noted_at[kind] = time.monotonic()

    with suppress(_sqlite().Error), closing(_sqlite().Cursor(connection)) as cursor:
        name = cursor.execute("PRAGMA database_list").fetchall()[0][2]
        if name and counts(path := Path(os.path.realpath(os.fsdecode(name)))):
            connection.set_trace_callback(on_statement)


def _find_last_write(path: Path) -> float:
    """A connection that only reads may create empty files."""
    return max((_time_of(file) for file in (path, Path(f"{path}-wal")) if _measure(file)), default=0.0)


def _time_of(path: Path) -> float:
    with suppress(OSError):
        return path.stat().st_mtime
    return 0.0


def _measure(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0


def _sqlite() -> Any:
    """Import it only for a script that has, since a Python may lack it."""
    return import_module("sqlite3.dbapi2")


def _connect(path: Path) -> closing[Any]:
    return closing(_sqlite().Connection(path, timeout=_WAIT_SECONDS))


def _list_tables(path: Path) -> list[str]:
    if not path.is_file():
        return []
    with _connect(path) as database:
        return [name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type='table' AND rootpage")]


def _has_log(path: Path) -> bool:
    with suppress(_sqlite().Error), _connect(path) as database:
        return bool(database.execute("PRAGMA journal_mode").fetchone() == ("wal",))
    return False


def _is_tracker(path: Path) -> bool:
    with suppress(_sqlite().Error):
        return _OF_MLFLOW in _list_tables(path)
    return False


def _count_rows(path: Path) -> _Counts:
    with suppress(_sqlite().Error):
        if not (tables := [name.replace('"', '""') for name in _list_tables(path)]):
            return {}
        with _connect(path) as database:
            return {name: database.execute(f'SELECT count(*) FROM "{name}"').fetchone()[0] for name in tables}
    return None


def _has_rows(path: Path) -> bool:
    """One that cannot be read now counts as having some."""
    counts = _count_rows(path)
    return counts is None or any(counts.values())


def _keep(path: Path, copy: Path) -> bool:
    """Return whether that has worked. The copy appears whole or not at all, and is empty if there is no database."""
    copy.parent.mkdir(parents=True, exist_ok=True)
    with temporary_beside(copy) as unfinished:
        unfinished.touch(0o600)
        if path.is_file() and not _copy(path, unfinished):
            return False
        keep_mode(path, unfinished)
        unfinished.replace(copy)
    return True


def _copy(source: Path, target: Path) -> bool:
    """Return whether that has worked. It is one transaction, which open connections see like any other."""

    def give_up_if_locked(status: int, *_: int) -> None:
        if status != _DONE:
            raise _sqlite().OperationalError("database is locked")

    with suppress(_sqlite().Error, OSError):
        if not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch(0o600)
            keep_mode(source, target)
        with _connect(source) as old, _connect(target) as new:
            old.backup(new, progress=give_up_if_locked)
        return True
    return False
