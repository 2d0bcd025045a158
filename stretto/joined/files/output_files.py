"""Lists the folder of ``--output``, also while a script writes there. Names are bytes, and relative to the folder."""

from __future__ import annotations

import io
import os
import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, NamedTuple

from stretto.hooks.files.undo_log import ARCHIVE, DISCARDED

OWN: Final = ".stretto-"
"""Begins the names of what is never listed."""
JOURNAL: Final = f"{OWN}files-"
"""Begins the name of the journal of a run on one machine, which is beside the output."""
REPLACED: Final = f"{OWN}replaced"
_TAIL_BYTES: Final = 4096
_MAX_LOOKS: Final = 20
_MAX_NAMES: Final = 5


class Stamp(NamedTuple):
    """Tells two versions of a file apart."""

    size: int
    modified: int


type Listing = dict[bytes, Stamp]


def list_files(folder: Path) -> Listing:
    """Return all entries but the folders. No link is followed."""
    found = {}
    for path in walk(folder):
        with suppress(OSError):
            if not stat.S_ISDIR((status := path.lstat()).st_mode):
                found[os.fsencode(path.relative_to(folder))] = Stamp(status.st_size, status.st_mtime_ns)
    return found


def list_empty_folders(folder: Path) -> frozenset[bytes]:
    """Return the folders that no file implies, and ``.`` if the folder exists. A script may rely on them."""
    empty = {b"."} if os.path.isdir(folder) else set()
    for path in walk(folder):
        with suppress(OSError):
            if not path.is_symlink() and not os.listdir(path):
                empty.add(os.fsencode(path.relative_to(folder)))
    return frozenset(empty)


def in_both(one: Listing, other: Listing) -> set[bytes]:
    """Return the names of the files that are the same in two listings."""
    return {name for name, _ in one.items() & other.items()}


def walk(folder: Path) -> Iterator[Path]:
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(OWN)]
        yield from (Path(parent, name) for name in (*folders, *names) if not name.startswith(OWN))


@dataclass(frozen=True, slots=True)
class Look:
    """An entry at one moment. A link to a file of the folder counts as that file.

    Attributes:
        tail: the last bytes of a file. They show whether the file has only grown, and they are all of a small file.
        error: why the entry cannot be read.
    """

    name: bytes
    path: Path
    mode: int = 0
    size: int = 0
    modified: int = 0
    tail: bytes = b""
    error: str = ""

    @property
    def is_small(self) -> bool:
        return len(self.tail) == self.size

    def open(self) -> IO[bytes]:
        return io.BytesIO(self.tail) if self.is_small else self.path.open("rb")

    def check(self, folder: Path = Path()) -> None:
        """Raise OSError unless :meth:`open` still gives the bytes of that moment. The error names it in ``folder``."""
        if not (self.is_small or self.path.stat().st_mtime_ns == self.modified or self.has_grown()):
            raise OSError(f"{folder / os.fsdecode(self.name)} has changed")

    def has_grown(self) -> bool:
        with suppress(OSError):
            is_longer = stat.S_ISREG(self.mode) and self.path.stat().st_size > self.size
            return is_longer and _read_tail(self.path, self.size) == self.tail
        return False


def look_between_checkpoints(
    folder: Path, wait_for_step: Callable[[], object], is_wanted: Callable[[bytes], bool]
) -> list[Look]:
    """Return the entries when they have stayed as they are across a step, apart from logs. A folder precedes its files.

    A checkpoint is whole by the next step. So a file that grows a second time is a log, and so is a small file that
    changes in every step.

    Raises:
        OSError: there is no such moment.
    """
    before = look_at_all(folder, is_wanted)
    grown_before = set[bytes]()
    changed_before = set[bytes]()
    for _ in range(_MAX_LOOKS):
        wait_for_step()
        now = look_at_all(folder, is_wanted)
        changed = {name for name, _ in before.items() ^ now.items()}
        grown = {name for name in changed & before.keys() if before[name].has_grown()}
        restless = {name for name in changed & changed_before if name not in now or now[name].is_small}
        if not (unsettled := changed - (grown & grown_before) - restless):
            return [now[name] for name in sorted(now)]
        before = now
        grown_before = (grown_before - changed) | grown
        changed_before = changed
    raise OSError(f"{folder} gets new files in every step, such as {name_some(unsettled)}")


def archive_beside(folder: Path) -> Path:
    """Return where the archive of an output folder is while a script runs, which may expect only its own files."""
    return folder.parent / f"{OWN}archive-{folder.name}"


def look_at_all(folder: Path, is_wanted: Callable[[bytes], bool]) -> dict[bytes, Look]:
    paths = {path.relative_to(folder): path for path in walk(folder)}
    paths |= {ARCHIVE / path.relative_to(archive_beside(folder)): path for path in walk(archive_beside(folder))}
    found = {}
    for inner, path in paths.items():
        name = os.fsencode(inner)
        try:
            if is_wanted(name):
                found[name] = look_at(folder, path, name)
        except FileNotFoundError:
            continue
        except OSError as e:
            found[name] = Look(name, path, error=e.strerror or "unknown error")
    return found


def look_at(folder: Path, path: Path, name: bytes) -> Look:
    status = path.lstat()
    if stat.S_ISLNK(status.st_mode) and os.path.isfile(path) and path.resolve().is_relative_to(folder):
        status = path.stat()
    if stat.S_ISDIR(status.st_mode):
        os.scandir(path).close()  # (os.walk is silent about a folder that it cannot read)
    if not stat.S_ISREG(status.st_mode):
        return Look(name, path, status.st_mode)
    return look_at_beginning(path, name, status.st_size, status.st_mtime_ns)


def look_at_beginning(path: Path, name: bytes, size: int, modified: int) -> Look:
    """Return a file as it was when it had this size and this time. It may have grown since."""
    status = path.stat()
    modified = status.st_mtime_ns if status.st_size == size else modified
    return Look(name, path, status.st_mode, size, modified, _read_tail(path, size))


def _read_tail(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        return file.read(size - file.seek(max(0, size - _TAIL_BYTES)))


def describe_replaced(folder: Path) -> str:
    """Return a sentence about the size of a folder of replaced files."""
    size = 0
    for parent, _, names in os.walk(folder):
        with suppress(OSError):
            size += sum(Path(parent, name).lstat().st_size for name in names)
    return f"{folder} takes {megabytes(size)} until you delete it"


def describe_archive(folder: Path) -> str:
    """Return a warning about the files that restarted scripts have replaced in an output folder; empty if none."""
    filled = (name for name, stamp in list_files(folder / ARCHIVE).items() if stamp.size)
    kept = (name for name in filled if DISCARDED not in Path(os.fsdecode(name)).parts)
    if not (names := set(map(os.path.basename, kept))):
        return ""
    return (
        f"{folder / ARCHIVE} has other versions of files, from a restart in this run or an earlier one: "
        f"{name_some(names)}. A restarted script may have forgotten its best loss, so compare them with the result. "
        "Then delete that folder"
    )


def megabytes(size: float) -> str:
    """Return a size for a message.

    >>> megabytes(0), megabytes(900), megabytes(2.5e6)
    ('0.0 MB', 'under 0.1 MB', '2.5 MB')
    """
    return "under 0.1 MB" if 0 < size < 1e5 else f"{size / 1e6:,.1f} MB"


def name_some(names: Collection[bytes] | Mapping[bytes, str]) -> str:
    """Return the first names for a message, with their remarks.

    >>> name_some({b"b": "a link", b"a": ""}), name_some([b"%d" % number for number in range(7)])
    ("'a', 'b' (a link)", "'0', '1', '2', '3', '4' and 2 more")
    """
    remarks = names if isinstance(names, Mapping) else {}
    first = sorted(names)[:_MAX_NAMES]
    text = ", ".join(repr(os.fsdecode(name)) + (f" ({remarks[name]})" if remarks.get(name) else "") for name in first)
    return text if len(names) <= _MAX_NAMES else f"{text} and {len(names) - _MAX_NAMES:,} more"
