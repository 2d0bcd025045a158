"""Finds processes of a command that the hooks do not reach. If they train, they train alone.

A process with PyTorch but no hooks, or a container that a shell script starts, may just prepare the training. So these
cause only a warning. Two cases go unnoticed: a process of another user or machine, and a launcher that imports
``torch`` and then replaces ``PYTHONPATH``.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from stretto.core.linux import mapped_files
from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.hooks.settings import VARIABLE

_GRACE_SECONDS: Final = 10.0
"""Enough for a process that only counts the GPUs, or that launches ranks which do get the hooks."""
_CONTAINER: Final = re.compile(r"(sudo (-\S+ )*)?(\S*/)?(docker|podman|nerdctl)([ -]compose| container)? (run|exec) ")
_INSIDE: Final = "run stretto join inside the container"


class Escape(NamedTuple):
    """``is_final``: it is the command itself, so no linked training can follow."""

    pid: int
    cause: str
    is_final: bool


def check_no_container(command: Sequence[str]) -> None:
    """Raise UsageError for a command that starts a container. That would go on after its command is stopped."""
    if _starts_container(command):
        raise UsageError(f"the command starts a container, in which it would train alone; {_INSIDE}")


def _starts_container(words: Sequence[str]) -> bool:
    """A container that is given the settings may have been given the hooks, too."""
    line = " ".join(words)
    return _CONTAINER.match(line) is not None and VARIABLE not in line


class EscapeSearch:
    """Searches one start of a command, until its ranks have arrived.

    Args:
        startup: the folder that must be on ``PYTHONPATH``.
    """

    def __init__(self, pid: int, startup: Path) -> None:
        self._pid = pid
        self._startup = os.path.realpath(startup)
        self._found_at: dict[int, float] = {}
        self._named_causes: set[str] = set()
        self._hooked: set[psutil.Process] = set()
        """They are remembered, because a Python that exits drops its mark long before PyTorch."""

    def find(self) -> Escape | None:
        """Return the process for which the command must be stopped. Warn of those that may only prepare a training."""
        now = time.monotonic()
        for escape in self._escapes():
            if escape.is_final:
                return escape
            is_due = now - self._found_at.setdefault(escape.pid, now) >= _GRACE_SECONDS
            if is_due and escape.cause not in self._named_causes:
                self._named_causes.add(escape.cause)
                logger.warning(
                    f"if process {escape.pid} of the command is the training, stop the run, because it trains alone. "
                    f"Stretto's hooks do not reach it, since {escape.cause}"
                )
        return None

    def _escapes(self) -> list[Escape]:
        """There are none while a process has PyTorch with hooks: compilers and servers beside it set their own path."""
        found = []
        processes = list(self._processes())
        for process in processes:
            with suppress(psutil.Error):
                files = mapped_files(process.pid)
                has_torch = "/libtorch_python.so" in files
                if has_torch and f"{self._startup}/sitecustomize.py" in files:
                    self._hooked.add(process)
                elif has_torch or _starts_container(process.cmdline()):
                    found.append(self._explain(process))
        return found if self._hooked.isdisjoint(processes) else []

    def _processes(self) -> Iterator[psutil.Process]:
        with suppress(psutil.Error):
            yield (command := psutil.Process(self._pid))
            yield from command.children(recursive=True)

    def _explain(self, process: psutil.Process) -> Escape:
        pid = process.pid
        words = process.cmdline()
        environ = process.environ()
        if _starts_container(words):
            return Escape(pid, f"it has started a container; stop that, and {_INSIDE}", is_final=False)
        if VARIABLE not in environ:
            return Escape(pid, f"its variables were cleared; pass on {VARIABLE} and PYTHONPATH", is_final=False)
        if self._startup not in map(os.path.realpath, environ.get("PYTHONPATH", "").split(os.pathsep)):
            cause = "its PYTHONPATH was replaced; extend that instead, as in PYTHONPATH=$PYTHONPATH:."
            return Escape(pid, cause, is_final=pid == self._pid)
        if option := _find_isolating_option(words):
            is_script = next((word for word in words[1:] if not word.startswith("-")), "").endswith(".py")
            cause = f"its Python has the option {option}; leave that out"
            return Escape(pid, cause, is_final=pid == self._pid and is_script)
        cause = f"it has not run the sitecustomize in {self._startup}; that must be readable, and first on PYTHONPATH"
        return Escape(pid, cause, is_final=False)


def _find_isolating_option(words: Sequence[str]) -> str | None:
    """Return the option with which Python ignores ``PYTHONPATH`` or ``sitecustomize``.

    >>> [_find_isolating_option(x.split()) for x in ("python -B -uI a.py", "python a.py -I", "python -m Eval -S")]
    ['-I', None, None]
    """
    found = re.match(r"(?:-[bBOPqsuv]+ )*-[bBOPqsuv]*([IES])", " ".join(words[1:]))
    return f"-{found[1]}" if found else None
