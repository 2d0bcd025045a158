"""The rule for the files of a run that continues on one machine.

1. Before the command starts again, its files are hidden, and the originals are back. So the script takes the path of
   its first start: it picks the same numbered folder, and finds no checkpoint of its own.
2. Whatever it writes while it replays is discarded.
3. When it arrives at the save, it gets the files of that moment, under the names that it has chosen this time.
4. A file of which that version is gone is marked. If the script reads it, or ends with it, the training begins again.
   An old checkpoint that was left out or deleted counts only if the script reads it.

Hiding only renames. If the command ends before it arrives, or at the next start after a power cut, the files return.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple

from ..shared.attachments import FILES, Attachments
from ..shared.checkpoints import is_checkpoint_name, is_left_out
from ..shared.saved_files import MAX_SETTINGS_BYTES, sample_digest
from .config import TRACKERS
from .databases import Databases
from .journal import OUTPUT, Journal, Written
from .logs import LogEnd
from .saved_versions import SavedFile, VersionFinder, begin_keeping, drop, is_wrong, mark_left_out, mark_wrong
from .undo_log import ARCHIVE, copy_file, detach, link_or_copy, list_open_files, make_archive, move_file, walk_files

_VARYING: Final = re.compile(r"tmp\w{8}|[a-zA-Z]*\d[a-zA-Z\d]*")
"""Matches the parts of a name that may be a date, a number or a random text."""
_WRITING_SECONDS: Final = 2.0
_HIDDEN: Final = "hidden"


class Restored(NamedTuple):
    """``moved``: the new names of dated or numbered files, by their former names. ``unfit``: open files that differ."""

    moved: dict[Path, Path]
    unfit: list[Path]


class RunFiles:
    """Describes, hides and restores the files of a run. ``counts`` tells whether a path may have a result."""

    def __init__(self, journal: Journal, counts: Callable[[Path], bool]) -> None:
        self._journal = journal
        self._counts = counts
        self.databases = Databases(journal)
        self._stores: dict[Path, Path] = {}
        self._later = journal.folder / "later"
        self._missing: dict[Path, SavedFile] = {}
        """What small marked files should be."""
        self._digests: dict[Path, tuple[tuple[int, int], str]] = {}

    def describe(self) -> dict[str, Any]:
        """Return the run's files as JSON, by their names."""
        self._journal.refresh()
        found = {}
        in_use = list_open_files("self")
        for path, one in self._journal.list_results().items():
            with suppress(OSError):
                found[self._journal.name_of(path)] = vars(self._describe(path, one, path in in_use))
        return found

    def _describe(self, path: Path, one: Written, is_open: bool) -> SavedFile:
        if path in self._missing and is_wrong(path):
            return self._missing[path]
        status = path.lstat()
        stamp = status.st_size, status.st_mtime_ns
        if path not in self._digests or self._digests[path][0] != stamp:
            self._digests[path] = stamp, sample_digest(path, status.st_size)
        link = os.readlink(path) if stat.S_ISLNK(status.st_mode) else ""
        return SavedFile(
            **vars(one),
            size=-1 if not link and (is_wrong(path) or is_left_out(path)) else status.st_size,
            digest=self._digests[path][1],
            modified=status.st_mtime_ns,
            mode=stat.S_IMODE(status.st_mode),
            link=link,
            is_open=is_open and not one.is_stream,
            is_left_out=not link and is_left_out(path),
        )

    def describe_save(self) -> dict[str, Any]:
        """Return what a save must know of the files. From now on, their versions are kept for it."""
        journal = self._journal
        saved: dict[str, Any] = {"files": self.describe(), "time": time.time(), "used": journal.list_used()}
        begin_keeping(journal, saved["time"])
        saved["databases"] = self.databases.describe(saved["time"])
        return saved | {"lines": {journal.name_of(log): journal.log_ends.read(log).lines for log in self._list_logs()}}

    def _list_logs(self) -> list[Path]:
        return [path for path, one in self._journal.written.items() if one.is_appended]

    def _read(self, described: Mapping[str, Any]) -> dict[Path, SavedFile]:
        saved = ((self._journal.path_of(name), SavedFile(**fields)) for name, fields in described.items())
        return {self._journal.renamed.get(path, path): one for path, one in saved}

    def _place_of(self, path: Path) -> Path:
        return self._find_store(path.parent) / path.relative_to("/")

    def _make_finder(self) -> VersionFinder:
        return VersionFinder(self._journal, lambda: self._list_hidden().values())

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
        copies = {path: self._archive(path, path, _copy) for path in self._list_changed_by_others()}
        self.databases.rewind((Attachments(journal.config.attachments).read(FILES) or {}).get("databases", {}))
        added = {path for path in added if self._counts(path) and os.path.lexists(path)}
        for former, path in () if journal.written else _find_renamed(self._read(described), added).items():
            journal.add("renamed", former, str(path))
        journal.refresh()
        saved = self._read(described)
        for path in self._list_deleted_by_user(saved):
            drop(journal, path)
        for path in () if journal.written else added:  # (this is another disk, and the backup is later than the save)
            if path not in saved and path.lstat().st_mtime > saved_at:
                journal.add("written", path, Written(is_folder=path.is_dir(), is_of_training=True))
        for path in saved.keys() - journal.written.keys():
            self._adopt(path, saved[path])
        journal.refresh()
        self._return_hidden()  # (from a job whose journal is lost)
        for log in filter(os.path.isfile, self._list_logs()):
            end = journal.log_ends.read(log)
            end.confirm(log)
            if end.has_foreign_lines(log.stat().st_size):
                journal.add("written", log, Written(is_shared=True))
            journal.log_ends.write(log, LogEnd(end.size, 0, end.most_lines))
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
                self._hide_folder(path)
            elif self._counts(path):
                self._hide_file(path)
        for path in (path for path, one in results.items() if not one.is_new and path not in added):
            self._show_original(path, results[path])
        return copies

    def _adopt(self, path: Path, saved: SavedFile) -> None:
        """Note a file that the run has written on another disk. Outside the output, this one has the original."""
        is_original = not (saved.is_new or saved.is_stream or self._journal.name_of(path).startswith(OUTPUT))
        if is_original and path.is_file():
            _copy(path, self._original_of(path))
        self._journal.add("written", path, saved.written)

    def _original_of(self, path: Path) -> Path:
        return self._journal.folder / "kept" / "first" / path.relative_to("/")

    def _list_deleted_by_user(self, saved: Mapping[Path, SavedFile]) -> list[Path]:
        """A user may make room by deleting some files of a numbered series, such as old checkpoints."""
        written = self._journal.written
        files = {path for path in saved.keys() & written.keys() if not written[path].is_folder}
        gone = {path for path in files if not (os.path.lexists(path) or written[path].is_removed)}
        series = {mask(str(path)) for path in files - gone}
        return [path for path in gone if mask(str(path)) in series]

    def _list_changed_by_others(self) -> list[Path]:
        """The runs of a sweep may all update one table. The command itself writes a small file in a moment."""
        since = self._journal.last_write + _WRITING_SECONDS
        files = (path for path, one in self._journal.list_results().items() if not one.is_stream and path.is_file())
        return [path for path in files if path.stat().st_size <= MAX_SETTINGS_BYTES and path.stat().st_mtime > since]

    def _hide_folder(self, path: Path) -> None:
        self._place_of(path).mkdir(parents=True, exist_ok=True)
        with suppress(OSError):
            self._place_of(path).chmod(stat.S_IMODE(path.stat().st_mode) | 0o700)
            if not self._journal.keeps_folders:
                path.rmdir()

    def _hide_file(self, path: Path) -> None:
        if os.path.isfile(path) or os.path.islink(path):
            move_file(path, self._place_of(path))
        if path in self._journal.written and self._journal.written[path].is_appended:
            self._journal.log_ends.note_size(path, -1)

    def _show_original(self, path: Path, one: Written) -> None:
        """If that was lost with another disk, the latest version is the closest one."""
        original = self._original_of(path)
        source = original if os.path.lexists(original) else self._place_of(path)
        if os.path.lexists(source):
            _copy(source, path, one.base)

    def put_back(self) -> None:
        """Undo :meth:`hide` and the replay, unless the script has arrived. No command may be running."""
        journal = self._journal
        journal.refresh()
        self.databases.put_back(self._archive)
        if journal.is_rewound:
            self._discard_replay(keeps=set())
            (journal.folder / "rewound").unlink()
        self._return_hidden()
        self.remove_left_out()

    def list_left_out(self) -> list[Path]:
        self._journal.refresh()
        return list(filter(is_left_out, self._journal.written))

    def remove_left_out(self) -> None:
        """Call it when the script has ended. Another program would take those empty files for checkpoints."""
        modes = {path: stat.S_IMODE(path.stat().st_mode) for path in self.list_left_out()}
        _remove(*modes)
        self._note_left_out(modes)

    def _note_left_out(self, modes: Mapping[Path, int]) -> None:
        for path, mode in modes.items():
            for nearby in islice(walk_files(next(filter(os.path.isdir, path.parents))), 1):
                self._journal.add("left out", path, (mode, str(nearby), nearby.lstat().st_ino))

    def show_left_out(self) -> bool:
        """Undo that for a later script, and return whether there are any. A shell may have moved their folder away."""
        self._journal.refresh()
        missing = {
            path: mode
            for path, (mode, nearby, inode) in self._journal.left_out.items()
            if os.path.lexists(nearby) and os.lstat(nearby).st_ino == inode and not os.path.lexists(path)
        }
        for path, mode in missing.items():
            mark_left_out(path, mode)
            self._journal.add("written", path, Written())
        return bool(missing)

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
                _make_folder(rename("/" / Path(folder).relative_to(store)), os.stat(folder).st_mode)
        for path, place in self._list_hidden().items():
            if path in self._journal.written and self._journal.written[path].is_appended:
                self._journal.log_ends.note_size(path, place.lstat().st_size)
            move_file(place, rename(path))
        for store in stores:
            shutil.rmtree(store if store.parent == self._journal.folder else store.parent, ignore_errors=True)

    # During the replay

    def show(self, described: Mapping[str, Any], *, until: float = 0.0) -> None:
        """Give the script copies of what a finished training has left, and of unlisted files from before ``until``."""
        self._journal.refresh()
        saved = self._read(described)
        names = _Names(saved, self._journal.replayed)
        finder = self._make_finder()
        for path, one in saved.items():
            target = names.translate(path)
            if one.is_folder and not target.exists():
                _make_folder(target, one.mode)
                self._journal.add("written", target, Written(is_folder=True, step=one.step))
            elif not one.is_folder and not one.begins(target) and (until or not one.is_stream):
                self._show_file(path, one, finder, target)
        for path, place in self._list_hidden().items() if until else ():
            if path not in self._journal.written and place.lstat().st_mtime < until:
                _copy(place, path)
        if until:
            lacking = (path for path, one in saved.items() if one.is_left_out or finder.is_dropped(path))
            self._note_left_out({names.translate(path): saved[path].mode for path in lacking})

    def _show_file(self, path: Path, saved: SavedFile, finder: VersionFinder, target: Path) -> None:
        """The version must outlast this job, although the journal of another disk may have kept it so far."""
        if saved.link:
            _link(saved.link, target)
        elif (source := finder.find(path, saved, self._place_of(path))) is not None:
            _copy(source, target, saved.size, in_place=saved.is_stream)
            with suppress(OSError):
                (kept := self._journal.folder / "kept" / "0").mkdir(parents=True, exist_ok=True)
                os.link(source, kept / f"{saved.digest}-{saved.modified}")
        elif saved.is_left_out or finder.is_dropped(path) or not saved.is_of_training:
            return
        else:
            mark_wrong(target)
        self._journal.add("written", target, Written(step=saved.step))

    def list_lost(self, described: Mapping[str, Any]) -> list[Path]:
        """Return the files of which :meth:`show` would not find the described version."""
        self._journal.refresh()
        finder = self._make_finder()
        files = ((path, one) for path, one in self._read(described).items() if not (one.is_folder or one.link))
        files = ((path, one) for path, one in files if not one.is_left_out)
        missing = ((path, one) for path, one in files if not (finder.is_dropped(path) or one.begins(path)))
        return [path for path, one in missing if finder.find(path, one, self._place_of(path)) is None]

    def keep_versions(self) -> None:
        """Call it when a process has ended its training. A shell may move its files out of the journal's sight."""
        for path in filter(os.path.isfile, self._journal.list_results()):
            link_or_copy(path, self._journal.folder / "kept" / repr(self._journal.boundary) / path.relative_to("/"))

    # At the save

    def restore(self, save: Mapping[str, Any]) -> Restored:
        """Replace what the replay has written with the files of a save, or mark them. See :meth:`describe_save`."""
        journal = self._journal
        journal.refresh()
        saved = {path: one for path, one in self._read(save["files"]).items() if not self._is_shared(path)}
        names = _Names(saved, journal.replayed)
        in_use = list_open_files()
        # Under --local, another copy may have made a folder of the setup first, so that the save does not have it.
        folders = {path for path, one in journal.replayed.items() if one.is_folder and not one.step}
        self._discard_replay(keeps=in_use | folders | {names.translate(path) for path in saved})
        (journal.folder / "rewound").unlink()  # From here on, a path may have a file of the run.
        begin_keeping(journal, save["time"])
        for path in sorted(path for path, one in saved.items() if one.is_folder):
            _make_folder(names.translate(path), saved[path].mode)
        unfit = self._restore_files({path: one for path, one in saved.items() if not one.is_folder}, names, in_use)
        unfit += self._restore_databases(save, names)
        for path in (path for path in saved if names.translate(path) != path):
            journal.add("renamed", path, str(names.translate(path)))
            journal.add("written", names.translate(path), saved[path].written)
        self._restore_ends(save.get("lines", {}), names)
        self._sort_out_rest(saved, in_use)
        self._mark_later(save["time"], names)
        self._return_hidden(names.translate)
        return Restored(names.moved, unfit)

    def list_wrong(self) -> list[Path]:
        """Return the marked files, after mending those whose bytes the script has since written to another path."""
        self._journal.refresh()
        finder = VersionFinder(self._journal, lambda: self._journal.written)
        for path, saved in self._missing.items():
            if is_wrong(path) and (source := finder.find(path, saved, path)) is not None:
                _copy(source, path, saved.size)
                os.utime(path)
        return list(filter(is_wrong, self._journal.written))

    def give_up_hidden(self) -> None:
        """Keep what the script has written, since it trains from its beginning."""
        self._journal.refresh()
        (self._journal.folder / "rewound").unlink()
        self.databases.give_up_later(self._archive)
        self._sort_out_rest({}, list_open_files())
        self._return_hidden()

    def _is_shared(self, path: Path) -> bool:
        return path in self._journal.written and self._journal.written[path].is_shared

    def _restore_databases(self, save: Mapping[str, Any], names: _Names) -> list[Path]:
        """Return those that lack the rows of the save. One with a date in its name has another one now."""
        saved = {self._journal.path_of(name): one["rows"] for name, one in save.get("databases", {}).items()}
        new = {mask(str(path)): path for path in self._journal.databases - saved.keys() if path.exists()}
        unfit = []
        for path, rows in saved.items():
            target = names.translate(path)
            target = target if target.exists() else new.get(mask(str(target)), target)
            if not self.databases.restore(path, target, save["time"], rows):
                unfit.append(target)
        if not unfit:
            self.databases.give_up_later(self._archive)
        return unfit

    def _restore_files(self, files: Mapping[Path, SavedFile], names: _Names, in_use: set[Path]) -> list[Path]:
        finder = self._make_finder()
        whole = {path: one for path, one in files.items() if not one.is_open or names.translate(path) in in_use}
        sources = {path: finder.find(path, one, self._place_of(path)) for path, one in whole.items()}
        unfit = []
        for path in sorted(files, key=lambda path: sources.get(path) == self._place_of(path)):  # (copies before moves)
            target = names.translate(path)
            if sources.get(path) is None and (files[path].is_left_out or finder.is_dropped(path)):
                _remove(target, self._place_of(path))
                if self._journal.config.is_only_machine:  # (another machine would copy it)
                    mark_left_out(target, files[path].mode)
            elif target not in in_use:
                self._restore_file(path, files[path], sources.get(path), target)
            elif not self._restore_open_file(files[path], sources[path], target):
                unfit.append(target)
        for path in files:
            self._place_of(path).unlink(missing_ok=True)
        return unfit

    def _restore_open_file(self, saved: SavedFile, source: Path | None, target: Path) -> bool:
        """Return whether that has worked. An archive cannot go on after other bytes than it has written."""
        if source is not None and (saved.is_stream or self._journal.replayed.get(target, saved).is_stream):
            _copy(source, target, saved.size, in_place=True)
            return True
        return saved.is_at(target)

    def _restore_file(self, path: Path, saved: SavedFile, source: Path | None, target: Path) -> None:
        own = self._place_of(path)
        if saved.link:
            _link(saved.link, target)
        elif source == own and own.lstat().st_size == saved.size:
            move_file(own, target)
        elif source is not None:
            _copy(source, target, saved.size)
        elif saved.is_at(target) and not saved.is_open:
            detach(target, keeps_content=True)
        else:
            if os.path.lexists(own):
                _copy(own, target)
            if saved.is_of_training:  # (otherwise the setup has just written it again)
                mark_wrong(target)
            if 0 < saved.size <= MAX_SETTINGS_BYTES and not saved.is_open:
                self._missing[target] = saved

    def _restore_ends(self, lines: Mapping[str, int], names: _Names) -> None:
        journal = self._journal
        journal.refresh()
        counts = {names.translate(journal.path_of(name)): count for name, count in lines.items()}
        for log in filter(os.path.isfile, self._list_logs()):
            count = counts.get(log, 0)
            most = journal.log_ends.read(log).most_lines if lines and self._is_shared(log) else count
            journal.log_ends.write(log, LogEnd(log.stat().st_size, count, most))

    def _mark_later(self, saved_at: float, names: _Names) -> None:
        """If the replay has written a file that the journal does not know, compiled code of the command writes it."""
        for path, place in self._list_hidden().items():
            if os.path.lexists(names.translate(path)) and place.lstat().st_mtime > saved_at:
                mark_wrong(place)
                self._journal.add("written", names.translate(path), Written(is_of_training=True))

    def _sort_out_rest(self, saved: Mapping[Path, SavedFile], in_use: set[Path]) -> None:
        """The script is going to repeat what it has written after the save. What others have written returns."""
        journal = self._journal
        for path, place in self._list_hidden().items():
            if self._is_shared(path) or (path in in_use and path not in journal.written):
                self._archive(place, path)
            elif path in journal.written:
                move_file(place, self._later / path.relative_to("/"))
        for path, one in sorted(journal.written.items(), reverse=True):
            if one.is_folder and path not in saved:
                with suppress(OSError):
                    self._place_of(path).rmdir()

    def _archive(self, file: Path, path: Path, transfer: Callable[[Path, Path], None] = move_file) -> Path:
        """Keep a file that has had this path. The output itself must stay as the script has it."""
        home = self._journal.folder.parent
        name = path.relative_to(home if path.is_relative_to(home) else "/")
        moment = time.strftime("%Y%m%d-%H%M%S", time.localtime(file.lstat().st_mtime))
        make_archive(home / ARCHIVE)
        transfer(file, target := home / ARCHIVE / moment / name)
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
            self._archive(file, "/" / file.relative_to(self._later))
        shutil.rmtree(self._journal.folder, ignore_errors=True)


class _Names:
    """Pairs the paths of the save with those that the replay has created in their place, in the same order."""

    def __init__(self, saved: Mapping[Path, Written], replayed: Mapping[Path, Written]) -> None:
        self.moved: dict[Path, Path] = {}
        self._saved = saved
        self._unpaired = {path: one for path, one in replayed.items() if one.is_new}
        self._alike: dict[tuple[object, ...], deque[Path]] = {}
        for path, one in self._unpaired.items():
            for key in _list_likenesses(path, one):
                self._alike.setdefault(key, deque()).append(path)
        for path, one in saved.items():
            here = self.translate(path)
            if here in replayed or not one.is_new:
                self._unpaired.pop(here, None)
                continue
            keys = _list_likenesses(here, one)[: None if one.is_of_training else 1]
            if (other := next(filter(None, (self._pop_alike(path, key) for key in keys)), None)) is not None:
                self.moved[path] = other

    def _pop_alike(self, path: Path, key: tuple[object, ...]) -> Path | None:
        others = self._alike.get(key)
        while others:
            other = others.popleft()
            namesake = other if other.name == path.name else path.with_name(other.name)
            if namesake not in self._saved and other in self._unpaired:
                del self._unpaired[other]
                return other
        return None

    def translate(self, path: Path) -> Path:
        for top in (path, *path.parents) if self.moved else ():
            if top in self.moved:
                return self.moved[top] / path.relative_to(top)
        return path


def _list_likenesses(path: Path, one: Written) -> list[tuple[object, ...]]:
    """Return what a path has in common with that of another start: its name without numbers, or at least its type.

    In the folder of a tracker's run, which the journal does not follow, it has the same name.
    """
    place = path.parent, one.is_folder, one.step
    found: list[tuple[object, ...]] = [(*place, "name", mask(path.name)), (*place, "suffix", path.suffix)]
    return found + [(one.step, path.name, len(path.parts))] * (not TRACKERS.isdisjoint(path.parts))


def _find_renamed(saved: Mapping[Path, SavedFile], present: Collection[Path]) -> dict[Path, Path]:
    """Return the names that a later start has given to saved files, if its journal is lost. Their contents tell."""
    unknown: dict[str, list[Path]] = {}
    for path in (path for path in present if path not in saved):
        unknown.setdefault(mask(str(path)), []).append(path)
    names = _Names({}, {})
    for path, one in saved.items():
        if one.size > 0 and not os.path.lexists(names.translate(path)):
            for other in islice(filter(one.begins, unknown.get(mask(str(path)), ())), 1):
                pairs = zip((path, *path.parents), (other, *other.parents), strict=True)
                names.moved |= {old: new for old, new in pairs if old.name != new.name and not os.path.lexists(old)}
    return {path: names.translate(path) for path in saved if names.translate(path) != path}


def mask(name: str) -> str:
    """Return what a name has in common with those of other starts and steps.

    >>> mask("log-20270103_0915.csv"), mask("exp12")
    ('log-#_#.csv', '#')
    """
    return _VARYING.sub("#", name)


def _find_disk(path: Path) -> int:
    return next(filter(os.path.isdir, (path, *path.parents))).stat().st_dev


def _make_folder(path: Path, mode: int) -> None:
    path.mkdir(stat.S_IMODE(mode) | 0o700, parents=True, exist_ok=True)


def _remove(*files: Path) -> None:
    """An empty folder could pass for a checkpoint."""
    for file in files:
        file.unlink(missing_ok=True)
        if is_checkpoint_name(file.parent.name):
            with suppress(OSError):
                file.parent.rmdir()


def _link(text: str, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.symlink_to(text)


def _copy(source: Path, target: Path, size: int | None = None, *, in_place: bool = False) -> None:
    """A file that is open must be written ``in_place``."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if in_place and target.is_file():
        shutil.copy2(source, target)
    else:
        copy_file(source, target)
    if size is not None and not target.is_symlink() and size < target.stat().st_size:
        os.truncate(target, size)
