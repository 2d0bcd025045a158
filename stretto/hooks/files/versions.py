"""Keeps a version of a file for each copy of ``--local`` that writes it. Its path shows the leader's.

Copies 0 and 1 both save ``model.pt`` twice. Copy 0 leads, and then fails:

    ================  ==============  =====================================================
    event             the path shows  hidden
    ================  ==============  =====================================================
    copy 1 saves      copy 1's        nothing, since no other copy has written the path yet
    copy 0 saves      copy 0's        copy 1's, which is what copy 1 reads
    copy 1 saves      copy 0's        copy 1's new one
    copy 1 now leads  copy 1's        nothing
    ================  ==============  =====================================================
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .notes import Note, Notes


class Versions:
    """Moves versions between their path and the hidden folders. The caller locks and saves the notes."""

    def __init__(self, notes: Notes) -> None:
        self._notes = notes
        self._copy = notes.copy

    def find_hidden(self, note: Note, copy: str = "") -> Path | None:
        """Return the hidden version of this copy or another one. None is left once a program has deleted the path."""
        name = note.hidden.get(copy or self._copy, "")
        return Path(name) if os.path.lexists(name) and os.path.lexists(note.path) else None

    def choose_place(self, note: Note, *, must_show: bool = False) -> Path:
        """Return where this copy puts a new version. It must replace any file there, and not write into it."""
        self.drop_hidden(note)
        note.removers.pop(self._copy, None)
        note.writers = list(dict.fromkeys([*note.writers, self._copy]))
        is_free = note.shown in ("", self._copy) or not os.path.lexists(note.path)
        if not (is_free or must_show or self._notes.leads):
            return self._make_hiding_place(note, self._copy)
        self._hide_shown(note)
        note.shown = self._copy
        return note.path

    def show(self, note: Note, copy: str) -> None:
        """Put a copy's hidden version at the path, if it has one."""
        if (hidden := self.find_hidden(note, copy)) is not None:
            self._hide_shown(note)
            link(hidden, note.path)
            hidden.unlink()
            del note.hidden[copy]
            note.shown = copy

    def withdraw(self, note: Note) -> bool:
        """Drop this copy's version. Return whether the path must stay, for other copies."""
        self.drop_hidden(note)
        note.readers.pop(self._copy, None)
        note.removers[self._copy] = self._copy in note.writers
        note.writers = [copy for copy in note.writers if copy != self._copy]
        others = self._notes.find_others(note.writers)
        if not others:
            note.shown = ""
            note.base = None
            note.hidden_below = 0
        elif note.shown == self._copy:
            self.show(note, others[0])
            note.shown = others[0]
        return bool(others)

    def drop_hidden(self, note: Note) -> None:
        if name := note.hidden.pop(self._copy, ""):
            Path(name).unlink(missing_ok=True)

    def _hide_shown(self, note: Note) -> None:
        """A hard link keeps the version whole, even if its copy is still writing it."""
        if self._notes.find_others([note.shown]) and os.path.lexists(note.path):
            link(note.path, self._make_hiding_place(note, note.shown))

    def _make_hiding_place(self, note: Note, copy: str) -> Path:
        folder = self._find_store(note.path.parent) / copy
        folder.parent.mkdir(mode=0o700, exist_ok=True)
        folder.mkdir(exist_ok=True)
        place = folder / f"{note.key}{note.path.suffix[:20]}"  # (torch.load() goes by the suffix)
        note.hidden[copy] = str(place)
        return place

    def _find_store(self, folder: Path) -> Path:
        """Return a hidden folder on the same disk. It lies high up, since a script may list or delete its outputs."""
        disk = folder.stat().st_dev
        entry = self._notes.folder / f"store-{disk}"
        if not entry.is_symlink():
            places = (self._notes.folder, Path.cwd(), *reversed(folder.parents))
            top = next((one for one in places if one.stat().st_dev == disk and os.access(one, os.W_OK)), folder)
            entry.symlink_to(top / f".stretto-versions-{os.urandom(4).hex()}")
        return entry.readlink()


def list_stores(notes: Path) -> list[Path]:
    """Return the folders of hidden versions. Each has a folder for each copy."""
    return [entry.readlink() for entry in notes.glob("store-*")]


def remove_hidden_folders(notes: Path) -> None:
    """Remove the hidden versions and the unfinished files, once all copies have ended."""
    for folder in (*list_stores(notes), *(entry.readlink() for entry in notes.glob("unfinished-*"))):
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def temporary_beside(path: Path) -> Iterator[Path]:
    temporary = _name_temporary(path)
    try:
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)


@contextmanager
def temporary_folder_beside(path: Path, notes: Path) -> Iterator[Path]:
    """Yield a new folder. If this process is killed, :func:`remove_hidden_folders` finds it by a link in the notes."""
    folder = _name_temporary(path)
    (entry := notes / f"unfinished-{folder.name}").symlink_to(folder)
    try:
        folder.mkdir()
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        entry.unlink(missing_ok=True)


def _name_temporary(path: Path) -> Path:
    return path.with_name(f".stretto-{os.getpid()}-{threading.get_ident()}-{os.urandom(2).hex()}.part")


def keep_mode(old: Path, new: Path) -> None:
    with suppress(OSError):
        shutil.copymode(old, new)


def link(source: Path, target: Path) -> None:
    """Replace ``target`` with the file ``source``, which stays."""
    with temporary_beside(target) as temporary:
        try:
            os.link(source, temporary, follow_symlinks=False)
        except OSError:  # (the disk has no hard links)
            shutil.copy2(source, temporary, follow_symlinks=False)
        os.replace(temporary, target)
