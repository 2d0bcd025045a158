"""Records what a start that may be discarded does to files, so that the next one finds nothing of its training.

A script would take its new files for those of an earlier training: it would resume from them, or refuse to overwrite
them. So they are in two lists in the folder of the undo log, which the machine process reads.
"""

from __future__ import annotations

import os
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from ..shared.logging import logger
from .config import UndoConfig
from .shared_paths import share_paths
from .undo_log import UndoLog, detach

_SET_UP: Final = "created-in-set-up"
_TRAINING: Final = "created-in-training"
_MAX_PATHS: Final = 10_000


def read_new_files(config: UndoConfig) -> tuple[list[Path], list[Path]]:
    """Return the paths that the set-up has created, and those of the training."""
    return _read_paths(Path(config.folder, _SET_UP)), _read_paths(Path(config.folder, _TRAINING))


def log_of_first_start(config: UndoConfig) -> UndoLog:
    """Return the log of what the training has replaced. It outlasts the command, which may be discarded later."""
    return UndoLog(replace(config, folder=f"{config.folder}-first"))


class FirstStart:
    """Lists the new paths of one process, and holds the files as they were in its first step."""

    def __init__(self, config: UndoConfig) -> None:
        self._config = config
        self._log = log_of_first_start(config)
        self._listed: set[Path] = set()
        self._earlier_folders: set[Path] = set()
        self._first_step_at = 0.0

    def on_step(self) -> None:
        """What a script creates before its first step may be data that took long to prepare, so it has its own list."""
        if not self._first_step_at:
            self._first_step_at = time.time()
            self._listed = set()

    def has_created(self, path: Path) -> bool:
        return not self._listed.isdisjoint((path, *path.parents))

    def _list_as_new(self, path: Path) -> None:
        """Call it just before a path is created. A folder stands for all that it will hold."""
        if self.has_created(path) or len(self._listed) >= _MAX_PATHS:
            return
        self._listed.add(path)
        with suppress(OSError):  # (a full disk must not fail the script here)
            Path(self._config.folder).mkdir(mode=0o700, exist_ok=True)
            with Path(self._config.folder, _TRAINING if self._first_step_at else _SET_UP).open("ab") as file:
                file.write(os.fsencode(path) + b"\0")

    def before_creation(self, path: Path) -> None:
        if not os.path.lexists(path):
            self._list_as_new(path)
            self.before_change(path)

    def before_mkdir(self, path: Path) -> None:
        """All copies of ``--local`` list a new folder, since only the last one to be discarded finds it empty."""
        sharing = self._config.sharing
        is_new = not os.path.lexists(path) or (sharing is not None and share_paths(sharing).is_written_by_other(path))
        if is_new and path not in self._earlier_folders:
            self._list_as_new(path)

    def before_rmdir(self, path: Path) -> None:
        """A folder that the script clears by creating it again is not new."""
        if path.is_dir() and not self.has_created(path):
            self._earlier_folders.add(path)

    def before_removal(self, path: Path) -> None:
        """What the script has created itself may be large temporary data, and is not held."""
        if _is_older(path, self._config.started):
            self.before_change(path)

    def before_change(self, path: Path, *, truncates: bool = False) -> None:
        if not self._first_step_at:
            return
        sharing = self._config.sharing
        try:
            with nullcontext(True) if sharing is None else share_paths(sharing).changing(path) as is_first:
                if self.has_created(path) or not _is_older(path, self._first_step_at):
                    return
                if is_first:
                    self._log.add(path)
                if truncates and os.access(path, os.W_OK):
                    detach(path, keeps_content=True)  # (another copy or another hook may still read it)
        except FileNotFoundError:
            pass  # Another rank was quicker.
        except OSError as e:
            logger.warning(f"the original of {path} cannot be kept ({e}). If the scripts start again, check that file")


def _read_paths(file: Path) -> list[Path]:
    with suppress(OSError):
        return [Path(os.fsdecode(raw)) for raw in file.read_bytes().split(b"\0")[:-1]]
    return []


def _is_older(path: Path, moment: float) -> bool:
    """Return whether a path has a file from before this time. An empty one, such as a lock, does not count."""
    try:
        found = path.lstat()
    except OSError:
        return False
    return (path.is_symlink() or path.is_file()) and found.st_size > 0 and min(found.st_mtime, found.st_ctime) < moment
