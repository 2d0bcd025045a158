"""Records what a start that may be discarded does to files, so that the next one finds nothing of its training."""

from __future__ import annotations

import os
import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

from ..shared.logging import logger
from .config import UndoConfig
from .new_files import NewFiles
from .shared_paths import share_paths
from .undo_log import UndoLog, detach


def log_of_first_start(config: UndoConfig) -> UndoLog:
    """Return the log of what the training has replaced. It outlasts the command, which may be discarded later."""
    return UndoLog(replace(config, folder=f"{config.folder}-first"))


class FirstStart:
    """Lists the new paths of one process, and holds the files as they were in its first step."""

    def __init__(self, config: UndoConfig) -> None:
        self._config = config
        self._log = log_of_first_start(config)
        self.new_files = NewFiles(config.folder)
        self._earlier_folders: set[Path] = set()
        self._first_step_at = 0.0

    def on_step(self) -> None:
        self._first_step_at = self._first_step_at or time.time()
        self.new_files.end_set_up()

    def before_creation(self, path: Path) -> None:
        if not os.path.lexists(path):
            self.new_files.add(path)
            self.before_change(path)

    def before_mkdir(self, path: Path) -> None:
        """All copies of ``--local`` list a new folder, since only the last one to be discarded finds it empty."""
        sharing = self._config.sharing
        is_new = not os.path.lexists(path) or (sharing is not None and share_paths(sharing).is_written_by_other(path))
        if is_new and path not in self._earlier_folders:
            self.new_files.add(path)

    def before_rmdir(self, path: Path) -> None:
        """A folder that the script clears by creating it again is not new."""
        if path.is_dir() and not self.new_files.has(path):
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
                if self.new_files.has(path) or not _is_older(path, self._first_step_at):
                    return
                if is_first:
                    self._log.add(path)
                if truncates and os.access(path, os.W_OK):
                    detach(path, keeps_content=True)  # (another copy or another hook may still read it)
        except FileNotFoundError:
            pass  # Another rank was quicker.
        except OSError as e:
            logger.warning(f"the original of {path} cannot be kept ({e}). If the scripts start again, check that file")


def _is_older(path: Path, moment: float) -> bool:
    """Return whether a path has a file from before this time. An empty one, such as a lock, does not count."""
    try:
        found = path.lstat()
    except OSError:
        return False
    return (path.is_symlink() or path.is_file()) and found.st_size > 0 and min(found.st_mtime, found.st_ctime) < moment
