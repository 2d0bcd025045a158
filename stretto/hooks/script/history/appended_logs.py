"""The logs that a script appends to inside ``--output`` while several machines share its steps.

If all scripts are lost, the run goes back to a save, but the logs have later lines. So the history has their sizes, and
the next leader cuts them there. A log in another place may have lines of other jobs, and is never cut.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakSet

from ...intercept import points
from ...intercept.patch import Function
from ...shared.features import Feature
from ...shared.saved_files import sample_digest


class AppendedLogs:
    """``output`` is the folder of ``--output``, or else the working folder."""

    def __init__(self, output: str) -> None:
        self._output = Path(os.path.realpath(output))
        self._names: set[str] = set()
        self._open_files = WeakSet[Any]()

    def install(self) -> None:
        if not Path.cwd().is_relative_to(self._output):
            points.OPEN.set(Feature.LOGS, self._open)

    def _open(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        file = proceed(*args, **kwargs)
        name = args[0] if args else kwargs["file"]
        if "a" in getattr(file, "mode", "") and not isinstance(name, int):
            path = Path(os.path.realpath(os.fsdecode(name)))
            if path.is_relative_to(self._output):
                self._names.add(str(path.relative_to(self._output)))
                self._open_files.add(file)
        return file

    def describe(self) -> dict[str, tuple[int, str]]:
        """Return the size and the digest of each log, by its name in the folder."""
        self._flush()
        found = {}
        for name in self._names.copy():
            with suppress(OSError):
                size = os.path.getsize(self._output / name)
                found[name] = size, sample_digest(self._output / name, size)
        return found

    def adopt(self, described: Mapping[str, Sequence[Any]], *, cuts: bool) -> None:
        """Follow these logs too. With ``cuts``, those that begin as described lose their later lines."""
        self._names.update(described)
        self._flush()
        for name, (size, digest) in described.items() if cuts else ():
            path = self._output / name
            if sample_digest(path, size) == digest and os.path.getsize(path) > size:
                _cut(path, size)

    def _flush(self) -> None:
        for file in list(self._open_files):
            with suppress(ValueError, RuntimeError, OSError):  # (it is closed, or is being written)
                file.flush()


def _cut(path: Path, size: int) -> None:
    """``os.truncate()`` would make the guard of earlier files replace a log that the script has open."""
    descriptor = os.open(path, os.O_WRONLY)
    try:
        os.ftruncate(descriptor, size)
    finally:
        os.close(descriptor)
