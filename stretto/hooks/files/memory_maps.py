"""Notices that a replay changes a file which it has mapped into memory. Such writes raise no event."""

from __future__ import annotations

import fcntl
import mmap
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

_MAX_CHECKED_BYTES: Final = 1 << 30
"""Of a larger file, the time of modification must tell."""
_BLOCK_BYTES: Final = 1 << 20


def find_writable(descriptor: int, access: int) -> Path | None:
    """Return the file that a new ``mmap`` can change."""
    with suppress(OSError, ValueError):
        is_open_for_writing = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR
        if is_open_for_writing and access in (mmap.ACCESS_DEFAULT, mmap.ACCESS_WRITE):
            path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
            return path if path.is_file() else None
    return None


def identify_content(path: Path) -> int | None:
    """Return a number that changes with any byte of a file; None if that cannot be read."""
    with suppress(OSError), open(path, "rb") as file:
        if (status := os.fstat(file.fileno())).st_size > _MAX_CHECKED_BYTES:
            return status.st_mtime_ns
        checksum = 0
        for block in iter(partial(file.read, _BLOCK_BYTES), b""):
            checksum = crc32(block, checksum)
        return checksum
    return None
