"""Locks that end with their process, also on file systems without ``flock``, such as some mounts of Lustre and NFS."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_POLL_SECONDS: Final = 0.05


@contextmanager
def lock_file(path: Path, *, waits: bool = False) -> Iterator[int | None]:
    """Yield a descriptor, which a child may inherit with the lock; None if another process has the lock.

    Without ``flock``, only the processes of this machine see it.
    """
    with path.open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
            descriptor = file.fileno()
        except BlockingIOError:
            descriptor = None
        except OSError:
            descriptor = -1
        if descriptor != -1:
            yield descriptor
            return
    with socket.socket(socket.AF_UNIX) as sock:
        while not (is_locked := _bind(sock, path)) and waits:
            time.sleep(_POLL_SECONDS)
        yield sock.fileno() if is_locked else None


def _bind(sock: socket.socket, path: Path) -> bool:
    """Only one socket can have an abstract address."""
    try:
        sock.bind(f"\0stretto-lock-{hashlib.sha256(os.fsencode(path.resolve())).hexdigest()}")
    except OSError as e:
        if e.errno != errno.EADDRINUSE:
            raise
        return False
    return True
