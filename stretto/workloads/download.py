"""Downloads the published files of data sets to a cache. Their size and checksum are verified."""

from __future__ import annotations

import hashlib
import http.client
import os
import tempfile
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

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
            content = _download(mirror + file.name, file.size)
        except (OSError, http.client.HTTPException) as e:
            failures.append(f"{mirror}: {e}")
            continue
        found = hashlib.sha256(content).hexdigest()
        if found == file.sha256:
            return _write(content, folder / file.name)
        failures.append(f"{mirror}: wrong content (sha256 {found[:12]}…, expected {file.sha256[:12]}…)")
    raise DataError(f"cannot download {file.name}; copy it to a folder and give --data FOLDER ({'; '.join(failures)})")


def _download(url: str, size: int) -> bytes:
    request = urllib.request.Request(url, headers={"User-Agent": "stretto"})
    content = bytearray()
    with phase(f"downloading {url}", size) as progress, urllib.request.urlopen(request, timeout=TIMEOUT) as answer:
        while chunk := answer.read(min(1 << 16, size + 1 - len(content))):
            content += chunk
            progress.done = len(content)
    return bytes(content)


def _write(content: bytes, path: Path) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    except OSError as e:
        raise DataError(f"cannot write {path}: {e.strerror}; give the folder of the data with --data FOLDER") from e
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(content)
        os.replace(name, path)
    except OSError as e:
        Path(name).unlink(missing_ok=True)
        raise DataError(f"cannot write {path}: {e.strerror}") from e
