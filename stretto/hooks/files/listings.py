"""What a copy of ``--local`` finds in a folder. A script that prunes its checkpoints must count only its own."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from .notes import Notes


def find_unlisted(notes: Notes, folder: Path, names: Iterable[str], *, is_restart: bool) -> set[str]:
    """Return what this copy has deleted, and what another one has saved sooner beside this one's files.

    A restarted copy has missed saves, so those of the others are its own too.
    """
    noted = [notes.read(folder / name) for name in names]
    may_lag = not is_restart and any(notes.copy in note.writers for note in noted)
    return {
        note.path.name
        for note in noted
        if notes.copy not in (*note.writers, *note.readers) and notes.find_others(note.writers)
        if notes.copy in note.removers or (may_lag and note.is_new and notes.copy not in note.finders)
    }


class Entries(Iterator[Any], AbstractContextManager[Any]):
    """The result of ``os.scandir()`` with these entries."""

    def __init__(self, entries: Iterable[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def close(self, *_: object) -> None:
        self._entries = iter(())

    __exit__ = close
