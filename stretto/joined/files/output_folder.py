"""Copies the folder of ``--output`` over a stream.

The sender lists its entries with their checksums, one a line. The receiver names the files that it lacks, and gets
their bytes in chunks, each after a line with its length. It puts the files in place only when it has all of them.
In place of any line, the sender may tell why it has failed.
"""

from __future__ import annotations

import hashlib
import io
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Literal

import msgspec
from msgspec import Struct

from stretto.core.decoding import decode_json
from stretto.hooks.files.undo_log import ARCHIVE
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_files import (
    OWN,
    REPLACED,
    Look,
    describe_replaced,
    list_files,
    look_between_checkpoints,
    megabytes,
    name_some,
)

_INCOMING: Final = f"{OWN}incoming"
_NO_MARK: Final = f"{OWN}no-mark"
_GREETING: Final = b"stretto output "
_FAILURE: Final = b"stretto failure "
_CHUNK_BYTES: Final = 1 << 20

type Stream = IO[bytes] | io.BufferedIOBase


class FolderEntry(Struct, frozen=True):
    """``target``: of a link, relative to the folder. ``reason``: why an entry is skipped or unreadable."""

    path: bytes
    size: int = 0
    modified: int = 0
    mode: int = 0
    digest: str = ""
    kind: Literal["file", "folder", "link", "skipped", "unreadable"] = "file"
    target: bytes = b""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Copy:
    """What has arrived.

    Attributes:
        names: of the sender's entries that the folder has now.
        skipped: why each other entry cannot be copied, by name.
        summary: a sentence for the user.
    """

    names: frozenset[bytes]
    skipped: dict[bytes, str]
    summary: str


# The sender


def send(
    folder: Path,
    reader: Stream,
    writer: Stream,
    wait_for_step: Callable[[], object] = lambda: None,
    is_wanted: Callable[[bytes], bool] = lambda _: True,
) -> None:
    """Send the entries of a folder, or the reason why that fails. No link is followed out of the folder.

    Args:
        wait_for_step: returns when the script has been in an optimizer step, where it writes no checkpoint.
        is_wanted: chooses among the names.

    Raises:
        OSError: the connection has broken.
    """
    with telling_failure(writer):
        folder = Path(os.path.realpath(folder))
        with _mark(folder) as mark:
            greet(writer, mark)
            if _read_line(reader) != b"list":
                return
        _offer(folder, look_between_checkpoints(folder, wait_for_step, is_wanted), reader, writer)


def send_looks(looks: list[Look], stream: Stream) -> None:
    """The same for regular files that are in no common folder."""
    with telling_failure(stream):
        greet(stream, os.fsencode(_NO_MARK))
        _read_line(stream)
        _offer(None, looks, stream, stream)


def _offer(folder: Path | None, looks: list[Look], reader: Stream, writer: Stream) -> None:
    for look in looks:
        _write_line(writer, msgspec.json.encode(describe_entry(folder, look)))
    _write_line(writer, b"")
    for index in decode_json(_read_line(reader), list[int]):
        with looks[index].open() as source:
            send_bytes(source, looks[index].size, writer)


@contextmanager
def _mark(folder: Path) -> Iterator[bytes]:
    """Yield the name of a file by which the receiver notices that it has the same folder."""
    with ExitStack() as stack:
        name = _NO_MARK
        with suppress(OSError):  # (a full disk can still send)
            folder.mkdir(parents=True, exist_ok=True)
            name = stack.enter_context(tempfile.NamedTemporaryFile(dir=folder, prefix=OWN)).name
        yield os.fsencode(Path(name).name)


def describe_entry(folder: Path | None, look: Look) -> FolderEntry:
    """Without a ``folder``, the name of the entry is not its path."""
    mode = restrict_mode(folder, look)
    if look.error:
        return FolderEntry(look.name, kind="unreadable", reason=look.error)
    if stat.S_ISDIR(look.mode):
        return FolderEntry(look.name, mode=mode, kind="folder")
    if stat.S_ISLNK(look.mode):
        target = os.fsencode(os.path.relpath(os.path.realpath(look.path), folder))
        if _is_inner(target):
            return FolderEntry(look.name, kind="link", target=target)
        return FolderEntry(look.name, kind="skipped", reason=f"a link out of the folder, to {os.readlink(look.path)!r}")
    if not stat.S_ISREG(look.mode):
        return FolderEntry(look.name, kind="skipped", reason="not a regular file")
    with look.open() as source:
        digest = digest_of(source, look.size)
    look.check(folder or Path())
    return FolderEntry(look.name, look.size, look.modified, mode, digest)


def restrict_mode(folder: Path | None, look: Look) -> int:
    """Whoever cannot reach an entry gets no permission for its copy, whose folders may be more open."""
    mode = look.mode
    for parent in () if folder is None else (folder / one for one in Path(os.fsdecode(look.name)).parents):
        with suppress(OSError):
            allowed = parent.stat().st_mode
            mode &= ~((0 if allowed & stat.S_IXGRP else stat.S_IRWXG) | (0 if allowed & stat.S_IXOTH else stat.S_IRWXO))
    return mode


# The receiver


def receive(
    folder: Path,
    reader: Stream,
    writer: Stream,
    progress: CopyProgress,
    make_room: Callable[[], object] = lambda: None,
    may_replace: Callable[[bytes], bool] | None = None,
    declined: Path | None = None,
) -> Copy:
    """Add the sender's entries to a folder. What is in their way is moved aside.

    Args:
        make_room: is called first, unless the sender has the same folder.
        may_replace: if given, only these entries are put in place, and what was in their way is deleted.
        declined: if given, a script is running. Then only files are copied, and this folder gets the other ones.

    Raises:
        OSError: the copy is not complete. The next attempt keeps the files that have arrived.
    """
    is_shared = (folder / os.fsdecode(read_greeting(reader))).exists()
    _write_line(writer, b"" if is_shared else b"list")
    if is_shared:
        return Copy(frozenset(list_files(folder)), {}, f"{folder} is the same folder here")
    make_room()
    entries = [decode_json(line, FolderEntry) for line in iter(lambda: _read_line(reader), b"")]

    def request(indices: list[int]) -> None:
        _write_line(writer, msgspec.json.encode(indices))
        progress.expect(sum(entries[index].size for index in indices))

    def read(entry: FolderEntry) -> Iterator[bytes]:
        return progress.count(receive_chunks(reader, entry.size))

    return fill(folder, entries, read, request, may_replace, declined)


def fill(
    folder: Path,
    entries: list[FolderEntry],
    read: Callable[[FolderEntry], Iterable[bytes]],
    request: Callable[[list[int]], None] = lambda _: None,
    may_replace: Callable[[bytes], bool] | None = None,
    declined: Path | None = None,
) -> Copy:
    """Add entries to a folder, as :func:`receive` does. ``request`` gets the indices of those that it will ``read``."""
    workplace = folder if declined is None else declined
    is_private = entries and not any(entry.mode & 0o077 for entry in entries)
    workplace.mkdir(0o700 if is_private or declined else 0o777, parents=True, exist_ok=True)
    incoming = _own_folder(workplace / _INCOMING)
    new = {i: entry for i, entry in enumerate(entries) if not entry.reason and not _is_in_place(folder, entry)}
    if declined is not None:
        new = {i: entry for i, entry in new.items() if entry.kind == "file" and ARCHIVE not in _inner_path(entry).parts}
    wanted = [i for i, entry in new.items() if entry.kind == "file" and not _has(_staged(incoming, entry), entry)]
    request(wanted)
    for entry in (entries[index] for index in wanted):
        write_file(_staged(incoming, entry), read(entry), entry.mode)
    for entry in (entries[index] for index in wanted):
        if not _has(_staged(incoming, entry), entry):
            raise OSError(f"{_inner_path(entry)} has changed while it was sent")
    aside = workplace / REPLACED / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(3).hex()}"
    for entry in sorted(new.values(), key=lambda entry: entry.kind == "link"):  # (some disks cannot have links)
        if may_replace is None or may_replace(entry.path):
            _put_in_place(folder, entry, incoming, aside)
        elif declined is not None:
            _put_in_place(declined, entry, incoming, aside)
    date_folders(folder, {entry.path: entry.modified for entry in new.values() if entry.kind == "file"})
    if may_replace is not None:
        shutil.rmtree(aside, ignore_errors=True)
        with suppress(OSError):
            aside.parent.rmdir()
    shutil.rmtree(incoming)
    if unreadable := {entry.path: entry.reason for entry in entries if entry.kind == "unreadable"}:
        raise OSError(f"the sender cannot read {name_some(unreadable)}; all other files have come")
    return _summarize(folder, entries, aside)


def date_folders(folder: Path, files: Mapping[bytes, int]) -> None:
    """Give each inner folder the time of its latest file. ``Trainer`` deletes its checkpoints in that order."""
    times = {os.path.dirname(name): files[name] for name in sorted(files, key=files.__getitem__)}
    for name in filter(None, times):
        with suppress(OSError):
            os.utime(folder / os.fsdecode(name), ns=(times[name], times[name]), follow_symlinks=False)


def _summarize(folder: Path, entries: list[FolderEntry], aside: Path) -> Copy:
    names = frozenset(entry.path for entry in entries if not entry.reason)
    summary = f"{folder} on this machine has a copy ({megabytes(sum(entry.size for entry in entries))})"
    if others := list_files(folder).keys() - names:
        summary += f", beside files that were here before: {name_some(others)}"
    if aside.exists():
        summary += f". Former files with the same names are in {aside}"
    if aside.parent.exists():
        summary += f". {describe_replaced(aside.parent)}"
    return Copy(names, {entry.path: entry.reason for entry in entries if entry.reason}, summary)


def _is_inner(name: bytes) -> bool:
    path = Path(os.fsdecode(name))
    return not path.is_absolute() and not any(part == ".." or part.startswith(OWN) for part in path.parts)


def _inner_path(entry: FolderEntry) -> Path:
    path = Path(os.fsdecode(entry.path))
    if not (path.parts and _is_inner(entry.path) and _is_inner(entry.target)):
        raise OSError(f"{str(path)!r} is not a file of the folder")
    return path


def _link_text(entry: FolderEntry) -> str:
    return os.path.relpath(Path(os.fsdecode(entry.target)), _inner_path(entry).parent)


def _staged(incoming: Path, entry: FolderEntry) -> Path:
    return incoming / hashlib.sha256(entry.path).hexdigest()


def _own_folder(path: Path) -> Path:
    if path.is_symlink():
        raise OSError(f"{path} is a link")
    path.mkdir(0o700, parents=True, exist_ok=True)
    return path


def _is_in_place(folder: Path, entry: FolderEntry) -> bool:
    """What lies behind a link does not count, since the same copy may replace it."""
    inner = _inner_path(entry)
    if any((folder / parent).is_symlink() for parent in inner.parents[:-1]):
        return False
    if (path := folder / inner).is_symlink():
        return entry.kind == "link" and os.readlink(path) == _link_text(entry)
    return path.is_dir() if entry.kind == "folder" else _has(path, entry)


def _has(path: Path, entry: FolderEntry) -> bool:
    if not path.is_file() or path.stat().st_size != entry.size:
        return False
    with path.open("rb") as source:
        return digest_of(source, entry.size) == entry.digest


def _put_in_place(folder: Path, entry: FolderEntry, incoming: Path, aside: Path) -> None:
    inner = _inner_path(entry)
    _make_way(folder, inner, aside)
    if entry.kind == "folder":
        (folder / inner).mkdir(stat.S_IMODE(entry.mode) | 0o700)
    elif entry.kind == "link":
        (folder / inner).symlink_to(_link_text(entry))
    else:
        os.utime(_staged(incoming, entry), ns=(entry.modified,) * 2)  # (scripts look for their newest checkpoint)
        _staged(incoming, entry).rename(folder / inner)


def _make_way(folder: Path, inner: Path, aside: Path) -> None:
    """Free this path, and make the folders above it. A link among these could lead out of the folder."""
    for part in (*reversed(inner.parents[:-1]), inner):
        path = folder / part
        if path.is_symlink() or (path.exists() and (part == inner or not path.is_dir())):
            _own_folder(aside.parent)
            for parent in reversed(part.parents):
                _own_folder(aside / parent)
            path.rename(aside / part)
    (folder / inner).parent.mkdir(parents=True, exist_ok=True)


# The stream


def greet(writer: Stream, text: bytes) -> None:
    """Write the first line of an answer."""
    _write_line(writer, _GREETING + text)


def read_greeting(reader: Stream) -> bytes:
    while not (line := _read_line(reader)).startswith(_GREETING):  # (a login shell may print something)
        pass
    return line.removeprefix(_GREETING)


@contextmanager
def telling_failure(writer: Stream) -> Iterator[None]:
    """Let the other side raise an ``OSError`` of this side."""
    try:
        yield
    except OSError as e:
        _write_line(writer, _FAILURE + " ".join(str(e).split()).encode(errors="replace"))


def send_bytes(source: Stream, size: int, writer: Stream) -> None:
    send_chunks(read_chunks(source, size), writer)


def send_chunks(chunks: Iterable[bytes], writer: Stream) -> None:
    for chunk in chunks:
        writer.write(b"%d\n" % len(chunk) + chunk)
    writer.flush()


def receive_bytes(reader: Stream, path: Path, size: int, progress: CopyProgress) -> None:
    write_file(path, progress.count(receive_chunks(reader, size)))


def receive_chunks(reader: Stream, size: int) -> Iterator[bytes]:
    while size > 0:
        if not (length := _read_line(reader)).isdigit():
            raise OSError("the sender has another version of Stretto")
        yield from read_chunks(reader, int(length))
        size -= int(length)


def write_file(path: Path, chunks: Iterable[bytes], mode: int = 0o600) -> None:
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode & 0o777), "wb") as target:
        target.writelines(chunks)
        target.flush()
        os.fsync(target.fileno())


def digest_of(source: Stream, size: int) -> str:
    """Return the checksum of the next ``size`` bytes."""
    digest = hashlib.sha256()
    for chunk in read_chunks(source, size):
        digest.update(chunk)
    return digest.hexdigest()


def read_chunks(source: Stream, size: int) -> Iterator[bytes]:
    while size > 0:
        if not (chunk := source.read(min(size, _CHUNK_BYTES))):
            raise ConnectionError("a file has ended early")
        size -= len(chunk)
        yield chunk


def _read_line(reader: Stream) -> bytes:
    if not (line := reader.readline()).endswith(b"\n"):
        raise ConnectionError("the connection has ended")
    if line.startswith(_FAILURE):
        raise OSError(line[len(_FAILURE) : -1].decode(errors="replace"))
    return line[:-1]


def _write_line(writer: Stream, line: bytes) -> None:
    writer.write(line + b"\n")
    writer.flush()
