"""Whose output a terminal of ``stretto join`` shows: the leader's, and the errors of the others.

A machine writes its role to a small file, which its supervisor reads.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from stretto.core.decoding import decode_json

_ALWAYS_SHOWN: Final = re.compile(
    r"stretto: |\b(?:ERROR|CRITICAL|FATAL)\b|\w(?:Error|Exception)(?:: |$)|\berror: |^(?:Error|Exception)\b"
)
_COLOR: Final = re.compile(r"\x1b\[[\d;]*m")
_PLAIN_TRACEBACK: Final = "Traceback (most recent call last):"
_TRACEBACK: Final = re.compile(r"Traceback.{0,20}\(most recent call last\)|Fatal Python error")
"""Also in colors, as rich prints it."""
_KEPT_LINES: Final = 1000
_LAST_LINES: Final = 10


class Role(msgspec.Struct, frozen=True):
    """What a machine process tells its supervisor.

    Attributes:
        failures: how often the command has failed under this machine process.
        machine: its number in the run, once it has one. A replacement takes that of the lost machine.
    """

    is_shown: bool = True
    failures: int = 0
    machine: int | None = None


class RoleFile:
    """Without the file, as on a full disk, all output is shown."""

    def __init__(self, folder: Path, label: int) -> None:
        self._path = folder / f"role-{label}"

    def save(self, role: Role) -> None:
        new = self._path.with_suffix(".new")
        try:
            new.write_bytes(msgspec.json.encode(role))
            new.replace(self._path)
        except OSError:
            with suppress(OSError):
                self._path.unlink()

    def load(self) -> Role:
        with suppress(OSError, msgspec.MsgspecError):
            return decode_json(self._path.read_bytes(), Role)
        return Role()


class Selection:
    """Selects the lines of one machine process. It keeps the latest hidden ones, which may explain a failure.

    Args:
        set_aside: gets a kind of :class:`~stretto.launch.hosts.run_folder.Line`, and a line that does not pass.
    """

    def __init__(self, file: RoleFile, set_aside: Callable[[str, str], None]) -> None:
        self._set_aside = set_aside
        self._file = file
        self._hidden = deque[str](maxlen=_KEPT_LINES)
        self._is_in_traceback = False
        self.role = Role()
        file.save(self.role)

    def refresh(self) -> bool:
        """Read the role, and return whether the command has failed since the last call."""
        before = self.role
        self.role = self._file.load()
        return self.role.failures > before.failures

    def passes(self, line: str, is_error: bool, prefix: str) -> bool:
        if self.role.is_shown:
            self._hidden.clear()
        elif not self._is_error(line.removeprefix(prefix)):
            self._hidden.append(line)
            self._set_aside("quiet-err" if is_error else "quiet-out", line)
            return False
        return True

    def _is_error(self, line: str) -> bool:
        """A traceback ends with its first line that is not indented."""
        line = _COLOR.sub("", line)
        was_in_traceback = self._is_in_traceback
        self._is_in_traceback = _PLAIN_TRACEBACK in line or (was_in_traceback and line.startswith(" "))
        return was_in_traceback or self._is_in_traceback or _ALWAYS_SHOWN.search(line) is not None

    def recall(self) -> None:
        """Repeat the last hidden lines. A traceback among them, as rich prints it, is whole."""
        lines = list(self._hidden)
        self._hidden.clear()
        tracebacks = [at for at, line in enumerate(lines) if _TRACEBACK.search(line)]
        for line in lines[min([*tracebacks, max(0, len(lines) - _LAST_LINES)]) :]:
            self._set_aside("recalled", line)
