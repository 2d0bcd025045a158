"""Where the files of a save are on this disk, for a backup or a spare. See :mod:`stretto.hooks.files.rewind`."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from stretto.hooks.files.config import ResumeConfig
from stretto.hooks.files.journal import Journal
from stretto.hooks.files.saved_versions import DROPPED, FETCHED, SavedFile, VersionFinder, place_of_name
from stretto.hooks.shared.saved_files import sample_digest
from stretto.joined.files.output_files import JOURNAL, Look, look_at_beginning
from stretto.joined.launch import Launch

SENDING: Final = "sending-"
"""Begins the folders of a journal with links to the files of a copy that is under way."""


def find_root(launch: Launch, machine: int) -> Path:
    return Path(os.path.expanduser(launch.output_of(machine))).resolve() if launch.output else Path.cwd()


def find_home(launch: Launch, root: Path) -> Path:
    """Return a folder outside the output, which the script may delete, but on its disk, where a link saves a copy."""
    folders = [root.parent, Path.cwd()] if launch.output else [root]
    return next((folder for folder in folders if os.access(folder, os.W_OK)), Path(tempfile.gettempdir()))


def locate_files(launch: Launch, seed: int, machine: int) -> ResumeConfig:
    """Return the settings that say where a machine has the files of the run with this seed."""
    root = find_root(launch, machine)
    return ResumeConfig(
        journal=str(find_home(launch, root) / f"{JOURNAL}{seed}-{machine}"),
        attachments="",
        marks="",
        output=str(root) if launch.output else "",
        project=os.getcwd(),
        seed=seed,
    )


def find_fetched(config: ResumeConfig) -> Path:
    """Return the folder for what comes from elsewhere. It is a journal of its own, since a spare may get any number."""
    return Path(config.journal).with_name(f"{JOURNAL}{config.seed}-{FETCHED}")


def list_regular(described: Mapping[str, Any]) -> dict[str, SavedFile]:
    """Return the files of a description that have a content, by their names."""
    files = ((name, SavedFile(**fields)) for name, fields in described.items())
    return {name: one for name, one in files if not (one.is_folder or one.link or one.is_open or one.size < 0)}


def look_as_dropped(name: str) -> Look:
    """Return the empty file which says that a run does without this one."""
    return Look(os.fsencode(place_of_name(DROPPED, name)), Path(), mode=0o100600)


@contextmanager
def look_at_saved(journal: Journal, files: Mapping[str, SavedFile]) -> Iterator[dict[bytes, Look]]:
    """Yield these versions as far as this disk has them, and what finished trainings have left.

    Each is named by its place below ``kept/`` in :func:`find_fetched`. Inside, the script cannot replace it.
    """
    finder = VersionFinder(journal)
    with ExitStack() as stack:
        links = None
        with suppress(OSError):  # (then a copy fails if the script replaces a file meanwhile)
            links = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=SENDING, dir=journal.folder)))
        looks = [_look_at_version(finder, journal.path_of(name), name, one, links) for name, one in files.items()]
        found = {look.name: look for look in looks if look is not None}
        yield found | _look_at_finished(finder, found.values())


def _look_at_version(finder: VersionFinder, path: Path, name: str, saved: SavedFile, links: Path | None) -> Look | None:
    for _ in range(2):  # (the script may replace the file at this very moment)
        if (found := finder.find(path, saved, path)) is None:
            return look_as_dropped(name) if finder.is_dropped(path) else None
        found = _link(found, links)
        with suppress(OSError):
            look = look_at_beginning(found, os.fsencode(place_of_name(FETCHED, name)), saved.size, saved.modified)
            if saved.begins(found):
                return look
    return None


def _link(file: Path, folder: Path | None) -> Path:
    with suppress(OSError):
        if folder is not None:
            (link := folder / os.urandom(8).hex()).hardlink_to(file)
            return link
    return file


def _look_at_finished(finder: VersionFinder, others: Iterable[Look]) -> dict[bytes, Look]:
    """One copy of a version is enough, under any name."""
    finished = list(finder.list_finished())
    known = {_identify(look.path) for look in others} if finished else set()
    found = {}
    for file, place in finished:
        with suppress(OSError):
            if not file.is_symlink() and (identity := _identify(file)) not in known:
                known.add(identity)
                status = file.stat()
                found[os.fsencode(place)] = look_at_beginning(
                    file, os.fsencode(place), status.st_size, status.st_mtime_ns
                )
    return found


def _identify(file: Path) -> tuple[str, int]:
    return sample_digest(file), file.stat().st_mtime_ns
