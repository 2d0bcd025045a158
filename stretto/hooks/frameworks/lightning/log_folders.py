"""Lets the file loggers of a restarted script that shares its steps go on in the folders of its earlier start.

Lightning would begin a new version, or delete the rows of a named one. ``script/history/appended_logs.py`` knows which
logs are the run's, and gives them each line once.
"""

from __future__ import annotations

import csv
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from ...intercept.patch import replace
from ...shared.checkpoints import read_step
from ..context import AdapterContext
from ..signatures import has
from .csv_rows import save_rows

_OF_SAVER: Final = ("file_exists(self, filepath, trainer)", "_save_checkpoint(self, trainer, filepath)")


class LogFolders:
    """The folders of an earlier start that the loggers of this one have taken."""

    def __init__(self, context: AdapterContext) -> None:
        self._context = context
        self._taken: set[Path] = set()
        self._started = time.time()

    def patch(self, package: str) -> None:
        """Patch Lightning, unless it is too old to append to a CSV file. It then begins a new version folder."""
        loggers = sys.modules[f"{package}.loggers"]
        writer = loggers.csv_logs.ExperimentWriter
        kinds = loggers.CSVLogger, loggers.TensorBoardLogger
        saver = sys.modules[f"{package}.callbacks"].ModelCheckpoint
        can_append = has(writer, "_check_log_dir_exists") and all(has(saver, need) for need in _OF_SAVER)
        if can_append and all(has(kind, "_get_next_version") for kind in kinds):
            replace(saver, "file_exists", self._exists)
            replace(saver, "_save_checkpoint", self._save_checkpoint)
            replace(writer, "_check_log_dir_exists", self._keep_rows)
            replace(writer, "save", self._save)
            for kind in kinds:
                replace(kind, "_get_next_version", self._find_version)

    def _list_earlier_logs(self) -> list[Path]:
        """A machine that trains alone gets the files of its save instead."""
        rank = self._context.rank
        if not rank.leader.is_restarted or self._context.controller.training.is_alone:
            return []
        return rank.own_state.logs.list_earlier()

    def _find_version(self, original: Callable[[Any], int], logger: Any) -> int:
        """A script with several trainings takes their versions in the same order as before."""
        root = Path(logger.root_dir).resolve()
        folders = {log.parent for log in self._list_earlier_logs() if log.parent.parent == root} - self._taken
        versions = [int(found[1]) for folder in folders if (found := re.fullmatch(r"version_(\d+)", folder.name))]
        if not versions:
            return original(logger)
        self._taken.add(root / f"version_{min(versions)}")
        return min(versions)

    def _keep_rows(self, original: Callable[[Any], None], writer: Any) -> None:
        log = Path(writer.metrics_file_path).resolve()
        if log not in self._list_earlier_logs():
            original(writer)
            return
        with log.open(encoding="utf-8", newline="") as file:
            writer.metrics_keys = next(csv.reader(file), [])

    def _save(self, original: Callable[[Any], None], writer: Any) -> None:
        columns = len(writer.metrics_keys)
        save_rows(original, writer)
        if len(writer.metrics_keys) > columns and "://" not in writer.metrics_file_path:
            self._context.rank.own_state.logs.claim(Path(writer.metrics_file_path).resolve())

    def _save_checkpoint(self, original: Callable[..., None], saver: Any, trainer: Any, filepath: Any) -> None:
        original(saver, trainer, filepath)
        if "://" not in str(filepath):
            self._context.rank.own_state.logs.claim(Path(filepath).resolve())

    def _exists(self, original: Callable[..., bool], saver: Any, filepath: Any, trainer: Any) -> bool:
        """The checkpoint that an earlier start has saved for this very step is replaced, and gets no ``-v1``."""
        path = Path(filepath).resolve()
        is_earlier = path in self._list_earlier_logs() and path.stat().st_mtime < self._started
        is_repeated = is_earlier and read_step(path) == trainer.global_step
        return original(saver, filepath, trainer) and not trainer.strategy.broadcast(bool(is_repeated))
