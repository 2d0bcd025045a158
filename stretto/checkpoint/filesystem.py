"""File systems for checkpoints: a folder, or whatever fsspec supports (``memory://``, ``s3://``, ``gs://``, …).

In a folder a file appears complete or not at all: it is written under another name, flushed to disk, and renamed. Other
file systems, and mounted buckets that cannot rename, store each file in one operation. Some show a file while it is
being written, so the last file of a checkpoint contains a checksum of itself.
"""

from __future__ import annotations

import errno
import ftplib
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import IO, Any, Final, Protocol

from stretto.checkpoint.retries import StoreFailure
from stretto.core.redaction import redact
from stretto.errors import DataError, UsageError

type Chunks = Iterable[bytes | memoryview]
_UNSUPPORTED: Final = (errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV)
_COPY_BYTES: Final = 1 << 20


class FileSystem(Protocol):
    """Reads and writes files by relative path, such as ``"run/step/part-0.json"``.

    All methods raise :class:`DataError` with a message for the user. It is a :class:`StoreFailure`, unless a file that
    is read does not exist.
    """

    def list_folder(self, folder: str) -> dict[str, int]:
        """Return the names in a folder with their sizes in bytes; -1 for a folder. A missing folder is empty."""
        ...

    def open(self, path: str) -> AbstractContextManager[IO[bytes]]:
        """Open a file to read. Errors while it is read become a :class:`DataError`, too."""
        ...

    def read(self, path: str) -> bytes:
        """Return the content of a small file, which another process may be replacing."""
        ...

    def write(self, path: str, chunks: Chunks) -> int:
        """Write a file and the folders it needs. Return its size."""
        ...

    def duplicate(self, source: str, path: str) -> None:
        """Give a file a second path, in a folder that exists, without sending its content. Not all stores can."""
        ...

    def rename(self, source: str, path: str) -> None:
        """Give a folder another name, unless another process has done that."""
        ...

    def remove(self, path: str, *, is_file: bool = False) -> None:
        """Remove a file, or a folder with its content. ``is_file`` saves a listing."""
        ...

    def abort_uploads(self, is_abandoned: Callable[[str], bool]) -> None:
        """Free what the store keeps of files that were never finished, and that no listing shows, by their paths."""
        ...


def open_file_system(location: str | os.PathLike[str], *, is_private: bool = False) -> FileSystem:
    """Return the file system of a folder's path or an fsspec URL. Nothing is created.

    Args:
        is_private: whether only this user may read what is written, in a folder or through SFTP.

    Raises:
        UsageError: the protocol is unknown, or needs a package that is not installed.
        StoreFailure: the location cannot be reached.
    """
    text = os.fspath(location)
    if "://" not in text and "::" not in text:
        return LocalFolder(Path(text), is_private=is_private)
    from fsspec.implementations.local import LocalFileSystem  # noqa: PLC0415  (fsspec takes time to import)

    store = RemoteStore(text, is_private=is_private)
    return LocalFolder(Path(store.root), is_private=is_private) if isinstance(store.fs, LocalFileSystem) else store


class LocalFolder:
    """A folder of a local (or mounted) file system."""

    def __init__(self, root: Path, *, is_private: bool = False) -> None:
        self.root = root
        self._mode = 0o700 if is_private else 0o777
        self._can_rename = True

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

    def read(self, path: str) -> bytes:
        with self.open(path) as file:
            return file.read()

    def write(self, path: str, chunks: Chunks) -> int:
        target = self.root / path
        with _translate_errors("write", f"{target}"):
            target.parent.mkdir(self._mode, parents=True, exist_ok=True)
            size = self._write_and_rename(target, chunks) if self._can_rename else self._write_file(target, chunks)
            self._sync_folders(target.parent)
            return size

    def _write_and_rename(self, target: Path, chunks: Chunks) -> int:
        unfinished = target.with_name(f".{target.name}.new")
        try:
            size = self._write_file(unfinished, chunks)
            try:
                unfinished.replace(target)
            except OSError as e:
                if e.errno not in _UNSUPPORTED:
                    raise
                self._can_rename = False
                with unfinished.open("rb") as file:
                    self._write_file(target, iter(partial(file.read, _COPY_BYTES), b""))
            return size
        finally:
            with suppress(OSError):
                unfinished.unlink()

    def _write_file(self, path: Path, chunks: Chunks) -> int:
        with open(path, "wb", opener=partial(os.open, mode=self._mode & 0o666)) as file:
            size = sum(file.write(c) for c in chunks)
            file.flush()
            os.fsync(file.fileno())
        return size

    def duplicate(self, source: str, path: str) -> None:
        with _translate_errors("write", f"{self.root / path}"):
            (self.root / path).hardlink_to(self.root / source)

    def rename(self, source: str, path: str) -> None:
        with _translate_errors("rename", f"{self.root / source}"), suppress(FileNotFoundError):
            (self.root / source).rename(self.root / path)

    def remove(self, path: str, *, is_file: bool = False) -> None:
        target = self.root / path
        with _translate_errors("remove", f"{target}"), suppress(FileNotFoundError):
            if target.is_dir():
                shutil.rmtree(target)
            else:
                target.unlink()

    def abort_uploads(self, is_abandoned: Callable[[str], bool]) -> None:
        """Unfinished files are in their folders, and are removed with these."""

    def claim(self, path: str) -> str:
        """Create a file with a random text, unless it exists. Return its text.

        Processes get the same text exactly if they share this folder. A listing would not tell: NFS may answer it from
        a cache, but creates files exclusively at the server.
        """
        target, text = self.root / path, secrets.token_hex(8)
        with _translate_errors("write", f"{target}"):
            target.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):
                with target.open("x", encoding="ascii") as file:
                    file.write(text)
                return text
            for _ in range(100):
                if found := target.read_text(encoding="ascii"):
                    return found
                time.sleep(0.02)  # (the other process has not written it yet)
            target.write_text(text, encoding="ascii")  # (it has died before)
            return text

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
    """Any other file system of fsspec. Its messages do not show the secrets in its URL."""

    def __init__(self, url: str, *, is_private: bool = False) -> None:
        self._folder_options = {"mode": 0o700} if is_private and url.startswith(("sftp://", "ssh://")) else {}
        self._url, self._name = url, redact(url).rstrip("/")
        self._fs: Any = None
        self.root = self._connect()

    def __str__(self) -> str:
        return self._name

    @property
    def fs(self) -> Any:
        if self._fs is None:
            self._connect()
        return self._fs

    def list_folder(self, folder: str) -> dict[str, int]:
        with self._request("read", folder):
            self.fs.invalidate_cache()
            try:
                entries = self.fs.ls(self._full_path(folder), detail=True)
            except FileNotFoundError:
                entries = []
            if not entries and isinstance(getattr(self.fs, "ftp", None), ftplib.FTP):
                _check_ftp_listing(self.fs, self._full_path(folder) or "/")
            sizes = {e["name"].rstrip("/").rpartition("/")[2]: _entry_size(e) for e in entries}
            return {name: size for name, size in sizes.items() if name}

    @contextmanager
    def open(self, path: str) -> Iterator[IO[bytes]]:
        with self._request("read", path), self.fs.open(self._full_path(path), "rb") as file:
            yield file

    def read(self, path: str) -> bytes:
        """A file of s3fs, once opened, fails if the object is no longer that of the last listing."""
        with self._request("read", path):
            self.fs.invalidate_cache()
            return bytes(self.fs.cat_file(self._full_path(path)))

    def write(self, path: str, chunks: Chunks) -> int:
        at = self._full_path(path)
        with self._request("write", path):
            # Asynchronous file systems are object stores. They have no folders, and this could create a bucket.
            if not self.fs.async_impl:
                self._make_folder(at.rpartition("/")[0])
            with self.fs.open(at, "wb") as file:  # also stored if writing fails; readers ignore incomplete files
                size = 0
                for chunk in chunks:
                    file.write(chunk)
                    size += len(chunk)
            return size

    def duplicate(self, source: str, path: str) -> None:
        with self._request("write", path):
            try:
                self.fs.cp_file(self._full_path(source), self._full_path(path))
            except NotImplementedError:  # (no StoreFailure, which would open a new connection)
                raise DataError(f"{self} cannot copy files") from None

    def rename(self, source: str, path: str) -> None:
        with self._request("rename", source), suppress(FileNotFoundError):
            self.fs.mv(self._full_path(source), self._full_path(path), recursive=True)

    def remove(self, path: str, *, is_file: bool = False) -> None:
        folder, _, name = path.rpartition("/")
        size = 0 if is_file else self.list_folder(folder).get(name)
        if size is None:
            return
        with self._request("remove", path), suppress(FileNotFoundError):
            if self._is_s3:
                self._remove_from_s3(self._full_path(path), is_folder=size < 0)
            else:
                self.fs.rm(self._full_path(path), recursive=size < 0)  # (FTP would take a file for a folder)

    def abort_uploads(self, is_abandoned: Callable[[str], bool]) -> None:
        """S3 keeps, and bills, the pieces of a multipart upload until somebody aborts it."""
        if not self._is_s3:
            return
        bucket, _, prefix = f"{self.root}/".partition("/")
        with self._request("abort the unfinished uploads in", ""):
            for upload in self._list_uploads(bucket, prefix):
                key = upload["Key"]
                if key.startswith(prefix) and is_abandoned(key.removeprefix(prefix)):
                    with suppress(FileNotFoundError):
                        self.fs.call_s3("abort_multipart_upload", Bucket=bucket, Key=key, UploadId=upload["UploadId"])

    def is_versioned(self) -> bool:
        """Return whether this is an S3 bucket that is known to keep removed files as noncurrent versions."""
        if not self._is_s3:
            return False
        with self._request("read", ""):
            with suppress(PermissionError):  # (a key that may only use objects still sees their versions)
                return bool(self.fs.is_bucket_versioned(self.root.partition("/")[0]))
            name = next((name for name, size in self.list_folder("").items() if size >= 0), None)
            version = name and self.fs.info(self._full_path(name), refresh=True).get("VersionId")
            return version not in (None, "", "null")

    @property
    def _is_s3(self) -> bool:
        return hasattr(self.fs, "call_s3")

    def _remove_from_s3(self, at: str, *, is_folder: bool) -> None:
        """S3 refuses a bulk deletion with status 200 and a list of errors, which s3fs drops. A single one raises."""
        if not is_folder:
            self.fs.rm_file(at)
            return
        self.fs.rm(at, recursive=True)
        self.fs.invalidate_cache()
        for name, entry in self.fs.find(at, detail=True).items():
            if entry["type"] == "file":  # (SeaweedFS lists an empty folder for a while)
                self.fs.rm_file(name)

    def _list_uploads(self, bucket: str, prefix: str) -> list[dict[str, Any]]:
        """The list may include other prefixes. MinIO takes a prefix for a whole key, and so finds nothing with it."""
        uploads = self.fs.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix).get("Uploads")
        if not uploads:
            with suppress(PermissionError):
                uploads = self.fs.call_s3("list_multipart_uploads", Bucket=bucket).get("Uploads")
        return uploads or []

    def _connect(self) -> str:
        """Create a client, and return the root. It is not shared: that of FTP, for one, serves only one thread."""
        import fsspec  # noqa: PLC0415  (it looks for file systems in all installed packages)

        try:
            self._fs, root = fsspec.core.url_to_fs(self._url, skip_instance_cache=True)
        except (ImportError, ValueError) as e:
            raise UsageError(f"cannot store checkpoints in {self}: {redact(self._url, str(e))}") from None
        except Exception as e:  # some file systems connect at once, and raise errors of their own
            raise _as_failure(f"cannot reach {self}", e, self._url) from None
        if (loop := getattr(self._fs, "loop", None)) is not None:
            _keep_working_at_exit(loop)
        return str(root).rstrip("/")

    def _make_folder(self, folder: str) -> None:
        try:
            self.fs.makedirs(folder, exist_ok=True, **self._folder_options)
        except Exception:  # FTP and SFTP look first and create then, and another agent may come in between
            self.fs.invalidate_cache()
            self.fs.makedirs(folder, exist_ok=True, **self._folder_options)

    @contextmanager
    def _request(self, action: str, path: str) -> Iterator[None]:
        try:
            with _translate_errors(action, f"{self}/{path}", self._url):
                yield
        except StoreFailure:
            self._fs = None  # (its connection may be broken)
            raise

    def _full_path(self, path: str) -> str:
        return f"{self.root}/{path}".rstrip("/")


class _ExecutorAtExit(ThreadPoolExecutor):
    """Runs a function in the calling thread once Python has stopped the threads of all executors."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Future[Any]:
        with suppress(RuntimeError):
            return super().submit(function, *args, **options)
        future = Future[Any]()
        future.set_result(function(*args, **options))
        return future


@cache
def _keep_working_at_exit(loop: Any) -> None:
    """Let fsspec's event loop look up host names while the process ends: then the last checkpoint is written."""
    loop.set_default_executor(_ExecutorAtExit())


def _check_ftp_listing(fs: Any, folder: str) -> None:
    """fsspec answers a listing that has failed like that of an empty or missing folder, but does not cache it."""
    if folder in fs.dircache:
        return
    current = fs.ftp.pwd()
    try:
        fs.ftp.cwd(folder)
    except ftplib.error_perm:
        return  # there is no such folder
    fs.ftp.cwd(current)
    raise OSError("the server has not listed the folder")


def _entry_size(entry: dict[str, Any]) -> int:
    return -1 if entry["type"] == "directory" else int(entry["size"] or 0)


@contextmanager
def _translate_errors(action: str, path: str, url: str = "") -> Iterator[None]:
    try:
        yield
    except DataError:
        raise
    except Exception as e:  # each file system of fsspec raises errors of its own
        failure = _as_failure(f"cannot {action} {path.rstrip('/')}", e, url)
        is_missing = action == "read" and isinstance(e, FileNotFoundError | IsADirectoryError)
        raise (DataError(str(failure)) if is_missing else failure) from None


def _as_failure(what: str, error: Exception, url: str) -> StoreFailure:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error) or type(error).__name__
    advice = _ADVICE.get(error.errno or 0, "") if isinstance(error, OSError) else ""
    is_lasting = bool(advice) or isinstance(error, PermissionError)
    return StoreFailure(f"{what}: {redact(url, reason)}{advice}", may_pass=not is_lasting)


_ADVICE: Final = {
    errno.ENOSPC: "; free space there, keep fewer checkpoints, or choose another location",
    errno.EDQUOT: "; free space there, keep fewer checkpoints, or choose another location",
    errno.EROFS: "; choose a location that can be written to",
    errno.EACCES: "; choose a location that can be written to, or change its owner",
    errno.EPERM: "; choose a location that can be written to, or change its owner",
    errno.ENOTDIR: "; choose a folder",
}
"""For errors that last until somebody acts."""
