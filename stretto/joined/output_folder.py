"""Copies the folder of ``--output`` over a stream. As a program, it sends the result of a host through ssh.

The sender lists its files with their checksums, one a line. The receiver names those that it lacks, and gets their
bytes. It puts them in place only when it has all of them.
"""

from __future__ import annotations

import hashlib
import io
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, TypeAlias

import msgspec
from msgspec import Struct

from stretto.launch.hosts.run_folder import RunFolder

_OWN: Final = ".stretto-"
"""Begins the names of what is never sent."""
_INCOMING: Final = f"{_OWN}incoming"
REPLACED: Final = f"{_OWN}replaced"
_GREETING: Final = b"stretto output "
_CHUNK_BYTES: Final = 1 << 20
_MAX_LOOKS: Final = 20

_Stream: TypeAlias = IO[bytes] | io.BufferedIOBase
_Listing: TypeAlias = dict[Path, tuple[int, int]]


class _File(Struct, frozen=True):
    path: bytes
    size: int
    modified: int
    mode: int
    digest: str


def send(folder: Path, reader: _Stream, writer: _Stream, wait_for_step: Callable[[], object] = lambda: None) -> None:
    """Send the files of a folder. Of its links, only those to files in it are followed.

    Args:
        wait_for_step: returns when the script has been in an optimizer step, where it writes no checkpoint.

    Raises:
        OSError: the connection has broken, or a file has changed.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=folder, prefix=_OWN) as mark:  # (the receiver may have the same folder)
        _write_line(writer, b"\n" + _GREETING + os.fsencode(Path(mark.name).name))
        if _read_line(reader) != b"list":
            return
    files = []
    for file in _describe(folder.resolve(), wait_for_step):
        files.append(file)
        _write_line(writer, msgspec.json.encode(file))
    _write_line(writer, b"")
    for index in msgspec.json.decode(_read_line(reader), type=list[int]):
        with (folder / os.fsdecode(files[index].path)).open("rb") as source:
            writer.writelines(_chunks(source, files[index].size))
    writer.flush()


def _describe(folder: Path, wait_for_step: Callable[[], object]) -> Iterator[_File]:
    listing, logs = _list_between_checkpoints(folder, wait_for_step)
    for path, (size, modified) in sorted(listing.items()):
        digest, now = _digest(path, size), path.stat()
        if path not in logs and now.st_mtime_ns != modified:
            raise OSError(f"{path} has changed")
        yield _File(os.fsencode(path.relative_to(folder)), size, modified, now.st_mode, digest)


def _list_between_checkpoints(folder: Path, wait_for_step: Callable[[], object]) -> tuple[_Listing, set[Path]]:
    """Return the files when they have stayed as they are across a step, and the logs, which change in every step."""
    before, logs = _list(folder), set[Path]()
    for _ in range(_MAX_LOOKS):
        wait_for_step()
        now = _list(folder)
        changed = {path for path, _ in before.items() ^ now.items()}
        if changed <= logs:
            return now, changed
        before, logs = now, changed
    raise OSError(f"{folder} gets new files in every step")


def _list(folder: Path) -> _Listing:
    found = {}
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(_OWN)]
        for path in (Path(parent, name) for name in names if not name.startswith(_OWN)):
            with suppress(FileNotFoundError):
                if path.is_file() and path.resolve().is_relative_to(folder):
                    found[path] = path.stat().st_size, path.stat().st_mtime_ns
    return found


def receive(folder: Path, reader: _Stream, writer: _Stream) -> str:
    """Add the sender's files to a folder, and return a sentence about that. What is in their way is moved aside.

    Raises:
        OSError: the copy is not complete. The next attempt keeps the files that have arrived.
    """
    while not (line := _read_line(reader)).startswith(_GREETING):  # (a login shell may print something)
        pass
    is_shared = (folder / os.fsdecode(line.removeprefix(_GREETING))).exists()
    _write_line(writer, b"" if is_shared else b"list")
    if is_shared:
        return f"{folder} is the same folder here"
    files = [msgspec.json.decode(line, type=_File) for line in iter(lambda: _read_line(reader), b"")]
    incoming = _own_folder(folder / _INCOMING)
    new = {i: file for i, file in enumerate(files) if not _has(folder / _inner_path(file), file)}
    wanted = [i for i, file in new.items() if not _has(incoming / _staged_name(file), file)]
    _write_line(writer, msgspec.json.encode(wanted))
    for index in wanted:
        _store(reader, incoming / _staged_name(files[index]), files[index])
    aside = folder / REPLACED / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(3).hex()}"
    for file in new.values():
        _make_way(folder, _inner_path(file), aside)
        (incoming / _staged_name(file)).rename(folder / _inner_path(file))
    shutil.rmtree(incoming)
    size = sum(file.size for file in files) / 1e6
    moved = f"; former files with the same names are in {aside}, until you delete them" if aside.exists() else ""
    return f"{folder} on this machine has a copy ({size:,.1f} MB){moved}"


def _inner_path(file: _File) -> Path:
    path = Path(os.fsdecode(file.path))
    if path.is_absolute() or not path.parts or any(part == ".." or part.startswith(_OWN) for part in path.parts):
        raise OSError(f"{str(path)!r} is not a file of the folder")
    return path


def _staged_name(file: _File) -> str:
    return hashlib.sha256(file.path).hexdigest()


def _own_folder(path: Path) -> Path:
    if path.is_symlink():
        raise OSError(f"{path} is a link")
    path.mkdir(parents=True, exist_ok=True)
    return path


def _has(path: Path, file: _File) -> bool:
    return path.is_file() and path.stat().st_size == file.size and _digest(path, file.size) == file.digest


def _store(reader: _Stream, path: Path, file: _File) -> None:
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, file.mode & 0o777), "wb") as target:
        target.writelines(_chunks(reader, file.size))
        target.flush()
        os.fsync(target.fileno())
    os.utime(path, ns=(file.modified, file.modified))  # (scripts look for their newest checkpoint)
    if not _has(path, file):
        raise OSError(f"{_inner_path(file)} has changed while it was sent")


def _make_way(folder: Path, inner: Path, aside: Path) -> None:
    """Free this path, and make the folders above it. A link among these could lead out of the folder."""
    for part in (*reversed(inner.parents[:-1]), inner):
        path = folder / part
        if path.is_symlink() or (path.exists() and (part == inner or not path.is_dir())):
            _own_folder(aside.parent)
            path.rename(_own_folder((aside / part).parent) / part.name)
    (folder / inner).parent.mkdir(parents=True, exist_ok=True)


def _digest(path: Path, size: int) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as source:
        for chunk in _chunks(source, size):
            digest.update(chunk)
    return digest.hexdigest()


def _chunks(source: _Stream, size: int) -> Iterator[bytes]:
    while size > 0:
        if not (chunk := source.read(min(size, _CHUNK_BYTES))):
            raise OSError("a file has ended early")
        size -= len(chunk)
        yield chunk


def _read_line(reader: _Stream) -> bytes:
    if not (line := reader.readline()).endswith(b"\n"):
        raise OSError("the connection has ended")
    return line[:-1]


def _write_line(writer: _Stream, line: bytes) -> None:
    writer.write(line + b"\n")
    writer.flush()


if __name__ == "__main__":
    if not os.path.isdir(result := RunFolder(sys.argv[1], int(sys.argv[2])).read_note("result")):
        sys.exit(f"the command has written no folder {result}")
    send(Path(result), sys.stdin.buffer, sys.stdout.buffer)
