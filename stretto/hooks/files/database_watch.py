"""Tells ``databases.py`` what one process writes to its SQLite databases."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from .config import ResumeConfig
from .databases import Databases, follow
from .journal import Journal
from .watch import FileWatch


class DatabaseWatch:
    """The handlers of a process that follows ``number`` others which have trained.

    Attributes:
        extended: a database to which it has added rows, and that still has those of an earlier start.
        on_repeated_rows: gets such a database if the script replays up to a save. It may end the script.
    """

    def __init__(self, watch: FileWatch, number: int = 0) -> None:
        self.watch = watch
        self._databases = Databases(watch.journal)
        self._number = number
        self.extended: Path | None = None
        self.on_repeated_rows: Callable[[Path], None] = lambda _: None

    def install(self) -> None:
        points.DATABASE.set(Feature.JOURNAL, self._connect)
        atexit.register(self._databases.before_exit)

    def _connect(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        connection = proceed(*args, **kwargs)
        follow(connection, self._may_have_rows, self._before_write)
        return connection

    def _may_have_rows(self, path: Path) -> bool:
        """A hidden database is that of a tool."""
        parts = Path(self.watch.journal.name_of(path)).parts
        return self.watch.may_be_result(path) and not any(part.startswith(".") for part in parts)

    def _before_write(self, path: Path, kind: str) -> None:
        """What a loader writes is a cache."""
        watch = self.watch
        is_of_loader = watch.is_loading or _is_data_worker()
        with watch.paused(), suppress(OSError):
            if is_of_loader or kind == "other":
                self._databases.before_upkeep(path)
                return
            if kind == "rows" and self._databases.would_repeat_rows(path, is_of_training=watch.step > 0):
                self.extended = path
                if watch.journal.is_rewound:
                    self.on_repeated_rows(path)
            self._databases.before_write(path, self._number, has_rows=kind == "rows")


@cache
def watch_only_databases(config: ResumeConfig) -> DatabaseWatch:
    """Return the installed watch of a process that never trains alone, and so notes none of its other files."""
    watch = DatabaseWatch(FileWatch(Journal(config)))
    watch.install()
    return watch


def _is_data_worker() -> bool:
    data = sys.modules.get("torch.utils.data")
    return data is not None and data.get_worker_info() is not None
