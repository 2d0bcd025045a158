"""File systems for checkpoints: a folder, or whatever fsspec supports (``memory://``, ``s3://``, ``gs://``, …).

In a folder a file appears complete or not at all: it is written under another name, flushed to disk, and renamed. Other
file systems store each file in one operation. Some show a file while it is being written, so the last file of a
checkpoint contains a checksum of itself.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Protocol, TypeAlias

from stretto.errors import DataError, UsageError

Chunks: TypeAlias = Iterable[bytes | memoryview]


class FileSystem(Protocol):
    """Reads and writes files by relative path, such as ``"run/step/part-0.json"``.

    All methods raise :class:`DataError` with a message for the user.
    """

    def list_folder(self, folder: str) -> dict[str, int]:
        """Return the names in a folder with their sizes in bytes; -1 for a folder. A missing folder is empty."""
        ...

    def open(self, path: str) -> AbstractContextManager[IO[bytes]]:
        """Open a file to read. Errors while it is read become a :class:`DataError`, too."""
        ...

    def write(self, path: str, chunks: Chunks) -> int:
        """Write a file and the folders it needs. Return its size."""
        ...

    def remove(self, path: str) -> None:
        """Remove a file, or a folder with its content."""
        ...


def open_file_system(location: str | os.PathLike[str]) -> FileSystem:
    """Return the file system of a folder's path or an fsspec URL. Nothing is created.

    Raises:
        UsageError: the protocol is unknown, or needs a package that is not installed.
        DataError: the location cannot be reached.
    """
    text = os.fspath(location)
    if "://" not in text and "::" not in text:
        return LocalFolder(Path(text))
    import fsspec  # noqa: PLC0415  (it looks for file systems in all installed packages)
    from fsspec.implementations.local import LocalFileSystem  # noqa: PLC0415

    display_name = re.sub(r"//[^/@]*@", "//…@", text)  # without the password
    try:
        fs, root = fsspec.core.url_to_fs(text)
    except (ImportError, ValueError) as e:
        raise UsageError(f"cannot store checkpoints in {display_name}: {e}") from e
    except Exception as e:  # some file systems connect at once, and raise errors of their own
        raise DataError(f"cannot reach {display_name}: {e}") from e
    return LocalFolder(Path(root)) if isinstance(fs, LocalFileSystem) else RemoteStore(fs, root, display_name)


class LocalFolder:
    """A folder of a local (or mounted) file system."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def __str__(self) -> str:
        return str(self.root)

    def list_folder(self, folder: str) -> dict[str, int]:
        with _translate_errors("read", f"{self.root / folder}"):
            sizes = {}
            with suppress(FileNotFoundError), os.scandir(self.root / folder) as entries:
                for entry in entries:
                    with suppress(FileNotFoundError):  # other processes write and rename here meanwhile
                        sizes[entry.name] = -1 if entry.is_dir() else entry.stat().st_size
            return sizes

    @contextmanager
    def open(self, path: str) -> Iterator[IO[bytes]]:
        with _translate_errors("read", f"{self.root / path}"), (self.root / path).open("rb") as file:
            yield file

    def write(self, path: str, chunks: Chunks) -> int:
        target = self.root / path
        unfinished = target.with_name(f".{target.name}.new")
        with _translate_errors("write", f"{target}"):
            try:
                target.parent.mkdir(parents=True, exist_ok=True)
                with unfinished.open("wb") as file:
                    size = sum(file.write(c) for c in chunks)
                    file.flush()
                    os.fsync(file.fileno())
                unfinished.replace(target)
                self._sync_folders(target.parent)
                return size
            finally:
                with suppress(OSError):
                    unfinished.unlink()

    def remove(self, path: str) -> None:
        target = self.root / path
        with _translate_errors("remove", f"{target}"), suppress(FileNotFoundError):
            if target.is_dir():
                shutil.rmtree(target)
            else:
                target.unlink()

    def _sync_folders(self, folder: Path) -> None:
        """Write the folders' entries to disk, up to that of the root. Some network file systems do not support it."""
        for at in (folder, *folder.parents):
            with suppress(OSError):
                fd = os.open(at, os.O_RDONLY)
                try:
                    os.fsync(fd)
                finally:
                    os.close(fd)
            if at == self.root.parent:
                return


class RemoteStore:
    """Any other file system of fsspec. ``display_name`` is its URL in messages."""

    def __init__(self, fs: Any, root: str, display_name: str) -> None:
        self.fs, self.root, self.display_name = fs, root.rstrip("/"), display_name.rstrip("/")

    def __str__(self) -> str:
        return self.display_name

    def list_folder(self, folder: str) -> dict[str, int]:
        with _translate_errors("read", f"{self.display_name}/{folder}"):
            self.fs.invalidate_cache()
            try:
                entries = self.fs.ls(self._full_path(folder), detail=True)
            except FileNotFoundError:
                return {}
            sizes = {e["name"].rstrip("/").rpartition("/")[2]: _entry_size(e) for e in entries}
            return {name: size for name, size in sizes.items() if name}

    @contextmanager
    def open(self, path: str) -> Iterator[IO[bytes]]:
        with (
            _translate_errors("read", f"{self.display_name}/{path}"),
            self.fs.open(self._full_path(path), "rb") as file,
        ):
            yield file

    def write(self, path: str, chunks: Chunks) -> int:
        at = self._full_path(path)
        with _translate_errors("write", f"{self.display_name}/{path}"):
            # Asynchronous file systems are object stores. They have no folders, and this could create a bucket.
            if not self.fs.async_impl:
                self.fs.makedirs(at.rpartition("/")[0], exist_ok=True)
            with self.fs.open(at, "wb") as file:  # also stored if writing fails; readers ignore incomplete files
                size = 0
                for chunk in chunks:
                    file.write(chunk)
                    size += len(chunk)
            return size

    def remove(self, path: str) -> None:
        with _translate_errors("remove", f"{self.display_name}/{path}"), suppress(FileNotFoundError):
            self.fs.rm(self._full_path(path), recursive=True)

    def _full_path(self, path: str) -> str:
        return f"{self.root}/{path}".rstrip("/")


def _entry_size(entry: dict[str, Any]) -> int:
    return -1 if entry["type"] == "directory" else int(entry["size"] or 0)


@contextmanager
def _translate_errors(action: str, path: str) -> Iterator[None]:
    try:
        yield
    except DataError:
        raise
    except Exception as e:  # each file system of fsspec raises errors of its own
        reason = e.strerror if isinstance(e, OSError) and e.strerror else str(e) or type(e).__name__
        number = e.errno if isinstance(e, OSError) and e.errno else 0
        raise DataError(f"cannot {action} {path.rstrip('/')}: {reason}{_ADVICE.get(number, '')}") from e


_ADVICE = {
    errno.ENOSPC: "; free space there, keep fewer checkpoints, or choose another location",
    errno.EDQUOT: "; free space there, keep fewer checkpoints, or choose another location",
    errno.EROFS: "; choose a location that can be written to",
    errno.EACCES: "; choose a location that can be written to, or change its owner",
    errno.EPERM: "; choose a location that can be written to, or change its owner",
    errno.ENOTDIR: "; choose a folder",
}
