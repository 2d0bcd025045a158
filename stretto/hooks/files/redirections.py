"""Finds the files into which a shell script sends this process's output, as with ``>> log`` or ``| tee -a log``."""

from __future__ import annotations

import fcntl
import os
import stat
import termios
import time
from collections.abc import Collection
from contextlib import suppress
from glob import iglob
from pathlib import Path
from typing import Final, NamedTuple

_STANDARD_OUTPUTS: Final = (1, 2)
_MAX_WAIT_SECONDS: Final = 1.0
"""A terminal that is paused blocks ``tee``."""


class Redirection(NamedTuple):
    """``tee``: the folder in ``/proc`` of the program between the descriptor and the file, if there is one."""

    descriptor: int
    path: Path
    tee: Path | None = None

    @property
    def appends(self) -> bool:
        return self.tee is not None or bool(fcntl.fcntl(self.descriptor, fcntl.F_GETFL) & os.O_APPEND)

    def wait(self) -> None:
        """Return when the file has what this process has written."""
        deadline = time.monotonic() + _MAX_WAIT_SECONDS
        with suppress(OSError):
            while self.tee is not None and _is_copying(self.tee, self.descriptor) and time.monotonic() < deadline:
                time.sleep(0.001)


class Redirections:
    """Those of this process. ``own_outputs`` are the inodes of the command's own output, which is none."""

    def __init__(self, own_outputs: Collection[int]) -> None:
        self._own_outputs = own_outputs
        self._behind_pipes: dict[tuple[int, int], list[Redirection]] = {}

    def find(self) -> list[Redirection]:
        found = []
        for descriptor in _STANDARD_OUTPUTS:
            with suppress(OSError):
                status = os.fstat(descriptor)
                if status.st_ino in self._own_outputs:
                    continue
                if stat.S_ISREG(status.st_mode) and status.st_nlink:
                    found.append(Redirection(descriptor, Path(os.readlink(f"/proc/self/fd/{descriptor}"))))
                elif stat.S_ISFIFO(status.st_mode):
                    if (key := (descriptor, status.st_ino)) not in self._behind_pipes:
                        self._behind_pipes[key] = _find_behind_pipe(descriptor, status)
                    found += self._behind_pipes[key]
        return found


def _find_behind_pipe(descriptor: int, pipe: os.stat_result) -> list[Redirection]:
    """A file that ``tee`` has emptied needs no rule, since a replay prints its lines again."""
    found = []
    for process in map(Path, iglob("/proc/[0-9]*")):
        with suppress(OSError):
            if os.path.samestat((process / "fd/0").stat(), pipe) and (process / "comm").read_bytes() == b"tee\n":
                words = (process / "cmdline").read_bytes().split(b"\0")
                named = {os.path.realpath(process / "cwd" / os.fsdecode(word)) for word in words}
                logs = (
                    link for link in (process / "fd").iterdir() if os.readlink(link) in named and _is_appended(link)
                )
                found += [Redirection(descriptor, link.readlink(), process) for link in logs]
    return found


def _is_appended(link: Path) -> bool:
    if int(link.name) in _STANDARD_OUTPUTS or not link.is_file():
        return False
    flags = (link.parent.parent / "fdinfo" / link.name).read_bytes().partition(b"flags:")[2].split()[0]
    return bool(int(flags, 8) & os.O_APPEND)


def _is_copying(tee: Path, pipe: int) -> bool:
    """With an empty pipe, it sleeps until there is more."""
    if any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))):
        return True
    state = (tee / "stat").read_bytes().rpartition(b")")[2].split()[0]
    return state in (b"R", b"D")
