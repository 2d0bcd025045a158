"""The rule for the files of a run that continues on one machine.

1. Before the command starts again, its files are hidden, and the originals are back. So the script takes the path of
   its first start: it picks the same numbered folder, and finds no checkpoint of its own.
2. Whatever it writes while it replays is discarded.
3. When it arrives at the save, it gets the files of that moment, under the names that it has chosen this time.

Hiding only renames. If the command ends before it arrives, or at the next start after a power cut, the files return.
"""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from ..shared.saved_files import MAX_SETTINGS_BYTES, sample_digest
from .journal import RECENT, Journal, Written
from .undo_log import ARCHIVE, link_or_copy, list_open_files, move_file, walk_files

_VARYING: Final = re.compile(r"tmp\w{8}|[a-zA-Z]*\d[a-zA-Z\d]*")
"""Matches the parts of a name that may be a date, a number or a random text."""
_RECENT_SECONDS: Final = 1800.0
"""The last save is younger, unless saving takes minutes."""
_SNIFFED_BYTES: Final = 4096
_WRITING_SECONDS: Final = 2.0
_HIDDEN: Final = "hidden"


@dataclass
class SavedFile(Written):
    """A file or a folder at the moment of a save."""

    size: int = 0
    digest: str = ""


@dataclass
class Restored:
    """The files that are not as they were at the save.

    Attributes:
        lost: those of which there is no version.
        later: those that are of a later step. The script is going to write them again.
        rebuilt: those that the replay has written.
        moved: the new names of dated or numbered ones, by their former names.
    """

    lost: list[Path]
    later: list[Path]
    rebuilt: list[Path]
    moved: dict[Path, Path]


class RunFiles:
    """Describes, hides and restores the files of a run. ``counts`` tells whether a path may have a result."""

    def __init__(self, journal: Journal, counts: Callable[[Path], bool]) -> None:
        self._journal = journal
        self._counts = counts
        self._stores: dict[Path, Path] = {}
        self._later = journal.folder / "later"
        self._digests: dict[Path, tuple[tuple[int, int], str]] = {}

    def describe(self) -> dict[str, Any]:
        """Return the run's files as JSON, by their names."""
        self._journal.refresh()
        for folder in self._journal.folder.glob(f"kept/{RECENT}*"):
            if folder.stat().st_mtime < time.time() - _RECENT_SECONDS:
                shutil.rmtree(folder, ignore_errors=True)
        found = {}
        for path, one in self._journal.list_results().items():
            with suppress(OSError):
                status = path.lstat()
                stamp = status.st_size, status.st_mtime_ns
                if path not in self._digests or self._digests[path][0] != stamp:
                    self._digests[path] = stamp, sample_digest(path, status.st_size)
                saved = SavedFile(**vars(one), size=status.st_size, digest=self._digests[path][1])
                found[self._journal.name_of(path)] = vars(saved)
        return found

    def _read(self, described: Mapping[str, Any]) -> dict[Path, SavedFile]:
        saved = ((self._journal.path_of(name), SavedFile(**fields)) for name, fields in described.items())
        return {self._journal.renamed.get(path, path): one for path, one in saved}

    def _place_of(self, path: Path) -> Path:
        return self._find_store(path.parent) / path.relative_to("/")

    def _find_store(self, folder: Path) -> Path:
        """Return where the files of a folder are hidden. They stay on their disk, which may outlast the journal's."""
        if folder not in self._stores:
            own = self._journal.folder
            disk = _find_disk(folder)
            on_disk = takewhile(lambda one: _find_disk(one) == disk, (folder, *folder.parents))
            tops = [one for one in on_disk if os.access(one, os.W_OK)] if disk != _find_disk(own) else []
            self._stores[folder] = (tops[-1] / own.name if tops else own) / _HIDDEN
        return self._stores[folder]

    def _list_stores(self) -> set[Path]:
        folders = {self._journal.folder, *(path.parent for path in self._journal.written)}
        return set(map(self._find_store, folders | {Path(self._journal.config.output or self._journal.folder)}))

    def _list_hidden(self) -> dict[Path, Path]:
        return {"/" / place.relative_to(store): place for store in self._list_stores() for place in walk_files(store)}

    # Before the start

    def hide(self, described: Mapping[str, Any], saved_at: float, added: Collection[Path]) -> dict[Path, Path]:
        """Hide the files of the run. Return those that another program has changed, with the copies that are kept.

        ``described``: the files of the save. ``added``: all that ``--output`` has got since the first start.
        """
        journal = self._journal
        journal.refresh()
        copies = {path: self._archive(path, _copy) for path in self._list_changed_by_others()}
        for former, path in () if journal.written else _find_renamed(self._read(described), added).items():
            journal.add("renamed", former, str(path))
        journal.refresh()
        saved = self._read(described)
        for path in () if journal.written else added:  # (this is another disk, and the backup is later than the save)
            if path not in saved and path.lstat().st_mtime > saved_at:
                journal.add("written", path, Written(is_folder=path.is_dir(), is_of_training=True))
        for path in saved.keys() - journal.written.keys():
            journal.add("written", path, {key: vars(saved[path])[key] for key in vars(Written())})
        journal.refresh()
        self._return_hidden()  # (from a job whose journal is lost)
        for path in filter(os.path.isfile, journal.written):
            if journal.written[path].is_appended and journal.has_foreign_lines(path, path.stat().st_size):
                journal.add("written", path, Written(is_shared=True))
        self._drop_repeated()
        journal.add("hidden")
        journal.refresh()
        (journal.folder / "rewound").touch()
        for store in self._list_stores():
            store.parent.mkdir(mode=0o700, exist_ok=True)
        results = journal.list_results()
        results |= {path: Written(is_folder=path.is_dir()) for path in added if path not in journal.written}
        for path, one in sorted(results.items(), reverse=True):
            if one.is_folder:
                self._place_of(path).mkdir(parents=True, exist_ok=True)
                if not journal.keeps_folders:
                    with suppress(OSError):
                        path.rmdir()
            elif self._counts(path):
                self._hide_file(path)
        for path in (path for path, one in results.items() if not one.is_new and path not in added):
            self._show_original(path, results[path])
        return copies

    def _list_changed_by_others(self) -> list[Path]:
        """The runs of a sweep may all update one table. The command itself writes a small file in a moment."""
        since = self._journal.last_write + _WRITING_SECONDS
        files = (path for path, one in self._journal.list_results().items() if not one.is_stream and path.is_file())
        return [path for path in files if path.stat().st_size <= MAX_SETTINGS_BYTES and path.stat().st_mtime > since]

    def _hide_file(self, path: Path) -> None:
        if os.path.isfile(path) or os.path.islink(path):
            move_file(path, self._place_of(path))
        self._journal.end_file_of(path).unlink(missing_ok=True)

    def _show_original(self, path: Path, one: Written) -> None:
        """If that was lost with another disk, the latest version is the closest one."""
        original = self._journal.folder / "kept" / "first" / path.relative_to("/")
        source = original if os.path.lexists(original) else self._place_of(path)
        if os.path.lexists(source):
            _copy(source, path, one.base)

    def put_back(self) -> None:
        """Undo :meth:`hide` and the replay, unless the script has arrived. No command may be running."""
        journal = self._journal
        journal.refresh()
        if journal.is_rewound:
            self._discard_replay(keeps=set())
            (journal.folder / "rewound").unlink()
        self._return_hidden()

    def _discard_replay(self, keeps: set[Path]) -> None:
        results = self._journal.list_results()
        for path, one in sorted(self._journal.replayed.items(), reverse=True):
            if path in results and one.is_new and path not in keeps:
                with suppress(OSError):
                    path.rmdir() if one.is_folder else path.unlink()

    def _return_hidden(self, rename: Callable[[Path], Path] = Path) -> None:
        stores = self._list_stores()
        for store in stores:
            for folder, _, _ in os.walk(store):
                rename("/" / Path(folder).relative_to(store)).mkdir(parents=True, exist_ok=True)
        for path, place in self._list_hidden().items():
            if path in self._journal.written and self._journal.written[path].is_appended:
                self._journal.note_end(path, place.lstat().st_size)
            move_file(place, rename(path))
        for store in stores:
            shutil.rmtree(store if store.parent == self._journal.folder else store.parent, ignore_errors=True)

    # During the replay

    def show(self, described: Mapping[str, Any], *, until: float = 0.0) -> Restored:
        """Give the script copies of what a finished training has left, and of unlisted files from before ``until``."""
        self._journal.refresh()
        saved = self._read(described)
        names = _Names(saved, self._journal.replayed)
        result = Restored([], [], [], {})
        for path, one in saved.items():
            target = names.translate(path)
            if one.is_folder:
                target.mkdir(parents=True, exist_ok=True)
            elif not _has(target, one) and (until or not one.is_stream):
                source = self._find_version(path, one)
                if source is None and os.path.lexists(self._place_of(path)):
                    source = self._place_of(path)
                    result.later.append(target)
                if source is None:
                    result.lost.append(target)
                else:
                    size = None if target in result.later and not one.is_stream else one.size
                    _copy(source, target, size, in_place=one.is_stream)
                    self._journal.add("written", target, Written(step=one.step))
        for path, place in self._list_hidden().items() if until else ():
            if path not in self._journal.written and place.lstat().st_mtime < until:
                _copy(place, path)
        return result

    def list_lost(self, described: Mapping[str, Any]) -> list[Path]:
        """Return the files of which :meth:`show` would not find the described version."""
        self._journal.refresh()
        files = ((path, one) for path, one in self._read(described).items() if not one.is_folder)
        return [path for path, one in files if not _has(path, one) and self._find_version(path, one) is None]

    def keep_versions(self) -> None:
        """Call it when a process has ended its training. A shell may move its files out of the journal's sight."""
        for path in filter(os.path.isfile, self._journal.list_results()):
            link_or_copy(path, self._journal.folder / "kept" / repr(self._journal.boundary) / path.relative_to("/"))

    def _find_version(self, path: Path, saved: SavedFile) -> Path | None:
        """The script may have renamed the file since, or may have begun to append to a small one."""
        saved = replace(saved, is_stream=saved.is_stream or 0 <= saved.size <= MAX_SETTINGS_BYTES)
        if _has(self._place_of(path), saved):
            return self._place_of(path)
        others = (*walk_files(self._journal.folder / "kept"), *self._list_hidden().values()) if saved.size else ()
        return next((one for one in others if _has(one, saved)), None)

    # At the save

    def restore(self, described: Mapping[str, Any]) -> Restored:
        """Replace what the replay has written with the files of the save."""
        journal = self._journal
        journal.refresh()
        saved = {path: one for path, one in self._read(described).items() if not self._is_shared(path)}
        names = _Names(saved, journal.replayed)
        in_use = list_open_files()
        self._discard_replay(keeps=in_use | {names.translate(path) for path in saved})
        (journal.folder / "rewound").unlink()  # From here on, a path may have a file of the run.
        result = Restored([], [], [], names.moved)
        files = {path: one for path, one in saved.items() if not one.is_folder}
        sources = {path: self._find_version(path, one) for path, one in files.items()}
        for path in sorted(files, key=lambda path: sources[path] == self._place_of(path)):  # (copies before moves)
            self._restore_file(path, files[path], sources[path], names.translate(path), in_use, result)
        for path, one in saved.items():
            if one.is_folder:
                names.translate(path).mkdir(parents=True, exist_ok=True)
            if names.translate(path) != path:
                journal.add("renamed", path, str(names.translate(path)))
                journal.add("written", names.translate(path), {key: vars(one)[key] for key in vars(Written())})
        self._sort_out_rest(saved, in_use)
        self._return_hidden(names.translate)
        return result

    def give_up_hidden(self) -> None:
        """Keep what the script has written, since it trains from its beginning."""
        self._journal.refresh()
        (self._journal.folder / "rewound").unlink()
        self._sort_out_rest({}, list_open_files())
        self._return_hidden()

    def _is_shared(self, path: Path) -> bool:
        return path in self._journal.written and self._journal.written[path].is_shared

    def _restore_file(
        self, path: Path, saved: SavedFile, source: Path | None, target: Path, in_use: set[Path], result: Restored
    ) -> None:
        own = self._place_of(path)
        is_stream = saved.is_stream or self._journal.replayed.get(target, saved).is_stream
        if target in in_use and not is_stream:  # (an open archive cannot go on after other bytes)
            result.rebuilt += [target] * (not _has(target, saved))
            return
        if source is None and _has(target, replace(saved, is_stream=False)) and target.lstat().st_nlink == 1:
            pass
        elif source is None and not os.path.lexists(own):
            is_log = _is_text(target) or (is_stream and target.is_file())
            (result.rebuilt if is_log else result.lost).extend([target] * saved.is_of_training)
            if saved.is_of_training and not is_log:
                target.unlink(missing_ok=True)
        elif source is None:
            _copy(own, target, in_place=target in in_use)
            result.later += [target] * saved.is_of_training
        elif source == own and target not in in_use and not is_stream and _has(own, saved):
            move_file(source, target)
        else:
            _copy(source, target, saved.size, in_place=target in in_use)
        own.unlink(missing_ok=True)
        if saved.is_appended and target.is_file():
            self._journal.note_end(target, target.stat().st_size)

    def _sort_out_rest(self, saved: Mapping[Path, SavedFile], in_use: set[Path]) -> None:
        """The script is going to repeat what it has written after the save. What others have written returns."""
        journal = self._journal
        for path, place in self._list_hidden().items():
            if self._is_shared(path) or (path in in_use and path not in journal.written):
                self._archive(place)
            elif path in journal.written:
                move_file(place, self._later / path.relative_to("/"))
        for path, one in sorted(journal.written.items(), reverse=True):
            if one.is_folder and path not in saved:
                with suppress(OSError):
                    self._place_of(path).rmdir()

    def _archive(self, file: Path, transfer: Callable[[Path, Path], None] = move_file) -> Path:
        """The output itself must stay as the script has it."""
        moment = time.strftime("%Y%m%d-%H%M%S", time.localtime(file.lstat().st_mtime))
        transfer(file, target := self._journal.folder.parent / ARCHIVE / moment / file.name)
        return target

    def _drop_repeated(self, describe: Callable[[str], str] = str) -> None:
        repeated = {describe(str(path)) for path in self._journal.replayed}
        for file in list(walk_files(self._later)):
            if describe(f"/{file.relative_to(self._later)}") in repeated:
                file.unlink()

    def close(self) -> None:
        """Remove the journal of a run that is over. A later file that the script has not written again is archived."""
        self.put_back()
        self._drop_repeated(mask)
        for file in list(walk_files(self._later)):
            self._archive(file)
        shutil.rmtree(self._journal.folder, ignore_errors=True)


class _Names:
    """Pairs the paths of the save with those that the replay has created in their place, in the same order."""

    def __init__(self, saved: Mapping[Path, Written], replayed: Mapping[Path, Written]) -> None:
        self.moved: dict[Path, Path] = {}
        unpaired = {path: one for path, one in replayed.items() if one.is_new}
        for path, one in saved.items():
            here = self.translate(path)
            if here in replayed or not one.is_new:
                unpaired.pop(here, None)
                continue
            alike = [
                other
                for other, new in unpaired.items()
                if (other.parent, new.is_folder, new.step) == (here.parent, one.is_folder, one.step)
                and path.with_name(other.name) not in saved
                and (mask(other.name) == mask(path.name) or (one.is_of_training and other.suffix == path.suffix))
            ]
            if alike:
                self.moved[path] = min(alike, key=lambda other: mask(other.name) != mask(path.name))
                del unpaired[self.moved[path]]

    def translate(self, path: Path) -> Path:
        for top in (path, *path.parents) if self.moved else ():
            if top in self.moved:
                return self.moved[top] / path.relative_to(top)
        return path


def _find_renamed(saved: Mapping[Path, SavedFile], present: Collection[Path]) -> dict[Path, Path]:
    """Return the names that a later start has given to saved files, if its journal is lost. Their contents tell."""
    unknown: dict[str, list[Path]] = {}
    for path in (path for path in present if path not in saved):
        unknown.setdefault(mask(str(path)), []).append(path)
    names = _Names({}, {})
    for path, one in saved.items():
        if one.size > 0 and not os.path.lexists(path):
            grown = replace(one, is_stream=one.is_stream or one.size <= MAX_SETTINGS_BYTES)
            for other in [other for other in unknown.get(mask(str(path)), ()) if _has(other, grown)][:1]:
                pairs = zip((path, *path.parents), (other, *other.parents), strict=True)
                names.moved |= {old: new for old, new in pairs if old.name != new.name and not os.path.lexists(old)}
    return {path: names.translate(path) for path in saved if names.translate(path) != path}


def find_replaced_version(journals: Iterable[Path], path: Path, described: Mapping[str, Any]) -> Path | None:
    """Return the kept copy of a small file, if the script has written that anew since it was described."""
    saved = replace(SavedFile(**described), is_stream=True)
    if saved.is_folder or not 0 < saved.size <= MAX_SETTINGS_BYTES or _has(path, saved):
        return None
    copies = (folder / path.relative_to("/") for journal in journals for folder in journal.glob("kept/*"))
    return next((one for one in copies if _has(one, saved)), None)


def mask(name: str) -> str:
    """Return what a name has in common with those of other starts and steps.

    >>> mask("log-20270103_0915.csv"), mask("exp12")
    ('log-#_#.csv', '#')
    """
    return _VARYING.sub("#", name)


def _find_disk(path: Path) -> int:
    return next(filter(os.path.isdir, (path, *path.parents))).stat().st_dev


def _has(path: Path, saved: SavedFile) -> bool:
    """A log may have grown since."""
    with suppress(OSError):
        size = path.lstat().st_size
        fits = size == saved.size or (saved.is_stream and size > saved.size and not path.is_symlink())
        return fits and (path.is_symlink() or sample_digest(path, saved.size) == saved.digest)
    return False


def _is_text(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return b"\0" not in file.read(_SNIFFED_BYTES)
    return False


def _copy(source: Path, target: Path, size: int | None = None, *, in_place: bool = False) -> None:
    """A file that is open must be written ``in_place``."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if not in_place:
        target.unlink(missing_ok=True)
    shutil.copy2(source, target, follow_symlinks=False)
    if size is not None and not target.is_symlink() and size < target.stat().st_size:
        os.truncate(target, size)
