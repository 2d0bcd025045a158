"""The machine process's part in making the leader's files the result of ``--local``. See ``hooks/files``."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from stretto.errors import DataError
from stretto.hooks.files.config import SharingConfig
from stretto.hooks.files.logs import has_events, name_as_stale
from stretto.hooks.files.notes import Note, Notes, machine_of
from stretto.hooks.files.undo_log import list_open_files, walk_files
from stretto.hooks.files.versions import Versions, list_stores

_KEPT_BYTES: Final = 64 << 20
"""A copy keeps so much of its old hidden versions, the smallest first. It reads the leader's in place of the others."""
_PRUNING_SECONDS: Final = 10.0
_NAMED_PATHS: Final = 5


class CopyFiles:
    """The files of one start of the command. Create it before that start.

    Args:
        before_replacing: gets each file of a former leader that a version of this copy is about to replace.
    """

    def __init__(self, config: SharingConfig, before_replacing: Callable[[Path], None] = lambda _: None) -> None:
        self._before_replacing = before_replacing
        self._config = config
        self._copy = config.copy
        self._notes = Notes(config)
        self._versions = Versions(self._notes)
        self._leads = False
        self._pruned_at = time.time()
        self._pruned_round = 0
        self._notes.enter()
        self._inherit()

    def _inherit(self) -> None:
        """Take over the files that this machine's earlier starts have had to themselves."""
        with self._locked():
            for note in filter(self._notes.is_private, self._notes.read_all()):
                note.shown = note.shown and self._copy
                self._notes.save(note)

    def forget_earlier_copies(self) -> None:
        """Call it if the files are rewound. This copy is then the only one, until it calls its spares."""
        with self._locked():
            for note in self._notes.read_all():
                self._notes.save(Note(note.name))

    @property
    def has_collided(self) -> bool:
        """Whether the script has raised an error that another copy's files may have caused."""
        return self._notes.has_collided

    def discard(self) -> None:
        """Call it when the command has failed, or is ended."""
        self._notes.leave()
        for store in list_stores(self._notes.folder):
            shutil.rmtree(store / self._copy, ignore_errors=True)

    def set_leading(self, leads: bool) -> None:
        if leads and not self._leads:
            with self._locked():
                self._take_lead()
        self._leads = leads

    def _take_lead(self) -> None:
        """Of what the script has written while it caught up, only a log that it keeps open is needed."""
        self._notes.take_lead()
        notes = [note for note in self._notes.read_all() if self._copy in note.hidden]
        open_files = list_open_files() if notes else set()
        for note in notes:
            hidden = self._versions.find_hidden(note)
            if hidden is not None and (self._copy not in note.replayed or hidden in open_files):
                self._before_replacing(note.path)
                self._versions.show(note, self._copy)
            self._versions.drop_hidden(note)
            self._notes.save(note)

    def prune(self, present_round: int) -> None:
        """Free the space of hidden checkpoints. Two rounds after they were written, the leader has its own."""
        if self._leads or present_round < self._pruned_round + 2 or time.time() < self._pruned_at + _PRUNING_SECONDS:
            return
        with self._locked():
            files = (path for store in list_stores(self._notes.folder) for path in walk_files(store / self._copy))
            old = sorted((path.lstat().st_size, path) for path in files if path.lstat().st_ctime < self._pruned_at)
            totals = accumulate(size for size, _ in old)
            surplus = {path for (_, path), total in zip(old, totals, strict=True) if total > _KEPT_BYTES}
            for path in surplus and surplus - list_open_files():
                path.unlink()
        self._pruned_at = time.time()
        self._pruned_round = present_round

    def deliver(self) -> str:
        """Make this copy's files the result, once all commands have ended. Return what the user must know of others."""
        with self._locked():
            self._take_lead()
            notes = sorted(self._notes.read_all(), key=lambda note: note.path, reverse=True)
            for note in notes:
                if note.removers.get(self._copy) and note.writers:  # It has only stayed for a copy that lagged.
                    with suppress(OSError):
                        (os.rmdir if note.path.is_dir() else os.unlink)(note.path)
            own, stale = self._find_namesakes([note for note in notes if note.writers and os.path.lexists(note.path)])
            for path in filter(has_events, stale):
                path.rename(name_as_stale(path))
        own, stale = ([path for path in paths if not has_events(path)] for paths in (own, stale))
        if not stale:
            return ""
        line = f"the result is in {_list(own)}. Other copies of the script have left stale files in {_list(stale)}"
        return line + ". Look there for the logs and the best model from before the restart" * self._config.is_restart

    def _find_namesakes(self, notes: Sequence[Note]) -> tuple[list[Path], list[Path]]:
        """Return the paths that this copy and the others have named differently, as by the clock."""
        used = {note.path for note in notes if self._copy in (*note.writers, *note.readers)}
        used = used.union(*(path.parents for path in used))
        if self._config.names_machine:
            notes = [note for note in notes if not _has_machine_in_name(note)]
        if self._config.is_restart:  # It has not saved the checkpoints of the steps that it has missed.
            used |= {note.path for note in notes if note.is_from_leader}
        own = [note.path for note in notes if self._copy in note.writers and _may_be_output(note.path)]
        stale = _select_alike([note.path for note in notes if note.path not in used and _may_be_output(note.path)], own)
        return _select_alike(own, stale), stale

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            with self._notes.locked():
                yield
        except OSError as e:
            raise DataError(
                f"the leader's files cannot be put in their places ({e}). Make room on that disk, or give each copy "
                "its own output, as with out-{machine}"
            ) from e


def _has_machine_in_name(note: Note) -> bool:
    return machine_of(note.writers[0]) in re.findall(r"\d+", note.path.name) and not has_events(note.path)


def _may_be_output(path: Path) -> bool:
    is_temporary = path.parent == Path(tempfile.gettempdir()).resolve() != Path.cwd()
    return not is_temporary and any(walk_files(path))


def _select_alike(paths: Iterable[Path], others: Iterable[Path]) -> list[Path]:
    """Return the paths that differ from one of the others only in numbers or random IDs."""
    patterns = set(map(_mask_ids, others))
    return sorted(path for path in paths if _mask_ids(path) in patterns)


def _mask_ids(path: Path) -> Path:
    return path.with_name(re.sub(r"[0-9a-f]{4,}|[0-9]+", "0", re.sub(r"(?=[a-z]*[0-9])[0-9a-z]{8,}", "0", path.name)))


def _list(paths: Sequence[Path]) -> str:
    more = f" and {len(paths) - _NAMED_PATHS:,} more" if paths[_NAMED_PATHS:] else ""
    return ", ".join(repr(os.path.relpath(path)) for path in paths[:_NAMED_PATHS]) + more
