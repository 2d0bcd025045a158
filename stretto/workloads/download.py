"""Downloads the published files of data sets to a cache. Their size and checksum are verified."""

from __future__ import annotations

import hashlib
import http.client
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from torch.hub import download_url_to_file

from stretto.errors import DataError
from stretto.workloads.phases import phase

TIMEOUT = 30.0
"""Seconds without data after which the next mirror is tried."""


@dataclass(frozen=True, slots=True)
class Remote:
    """A published file."""

    name: str
    size: int
    sha256: str


@dataclass(frozen=True, slots=True)
class Source:
    """The files of a data set, and the URLs of their mirrors, which end with a slash."""

    name: str
    files: tuple[Remote, ...]
    mirrors: tuple[str, ...]


def locate(source: Source, cache: Path | None = None) -> Path:
    """Returns the folder with all files of ``source``. Missing and damaged ones are downloaded.

    The folder is in ``cache``, by default ``~/.cache/stretto``.

    Raises:
        DataError: a file cannot be downloaded.
    """
    folder = (cache or Path.home() / ".cache" / "stretto") / source.name
    for file in source.files:
        if not is_intact(file, folder / file.name):
            fetch(file, source.mirrors, folder)
    return folder


def is_intact(file: Remote, path: Path) -> bool:
    """Returns whether the file at ``path`` is identical to the published one."""
    try:
        if path.stat().st_size != file.size:
            return False
        with path.open("rb") as content:
            return hashlib.file_digest(content, "sha256").hexdigest() == file.sha256
    except FileNotFoundError:
        return False
    except OSError as e:
        raise DataError(f"cannot read {path}: {e.strerror}") from e


def fetch(file: Remote, mirrors: Sequence[str], folder: Path) -> None:
    """Downloads a file from the first mirror that has the right content.

    The file appears in ``folder`` only when it is complete.
    """
    failures = []
    for mirror in mirrors:
        try:
            return _download(mirror + file.name, file, folder)
        except (OSError, http.client.HTTPException, RuntimeError) as e:  # (RuntimeError: the checksum is wrong)
            failures.append(f"{mirror}: {e}")
    raise DataError(f"cannot download {file.name}; copy it to a folder and give --data FOLDER ({'; '.join(failures)})")


def _download(url: str, file: Remote, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(TIMEOUT)  # (torch.hub takes none)
    try:
        with phase(f"downloading {url} ({file.size / 1e6:.1f} MB)"):
            download_url_to_file(url, str(folder / file.name), hash_prefix=file.sha256, progress=False)
    finally:
        socket.setdefaulttimeout(timeout)
