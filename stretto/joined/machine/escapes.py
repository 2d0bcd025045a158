"""Finds processes of a command that have loaded PyTorch without the hooks. If they train, they train alone."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from stretto.core.linux import has_loaded
from stretto.hooks.settings import VARIABLE


class Escape(NamedTuple):
    """``is_final``: no later process of the command can get the hooks either. Otherwise it may only prepare data."""

    pid: int
    cause: str
    is_final: bool


def find_escape(pid: int, startup: Path, *, is_command: bool = True) -> Escape | None:
    """Search a process and its descendants. Those below one with PyTorch are left out: compilers set their own path.

    Args:
        startup: the folder that must be on ``PYTHONPATH``.
    """
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        if has_loaded(pid, "libtorch_python.so"):
            return _examine(process, startup, is_command=is_command)
        found = (find_escape(child.pid, startup, is_command=False) for child in process.children())
        return next(filter(None, found), None)
    return None


def _examine(process: psutil.Process, startup: Path, *, is_command: bool) -> Escape | None:
    environ = process.environ()
    if VARIABLE not in environ:  # (a process that sets its title overwrites the variables that others can see)
        return None
    if os.path.realpath(startup) not in map(os.path.realpath, environ.get("PYTHONPATH", "").split(os.pathsep)):
        cause = "its PYTHONPATH was replaced; extend that instead, as in PYTHONPATH=$PYTHONPATH:."
        return Escape(process.pid, cause, is_final=is_command)
    if option := _find_isolating_option(process.cmdline()):
        return Escape(process.pid, f"its Python has the option {option}; leave that out", is_final=False)
    return None


def _find_isolating_option(words: Sequence[str]) -> str | None:
    """Return the option with which Python ignores ``PYTHONPATH`` or ``sitecustomize``.

    >>> [_find_isolating_option(x.split()) for x in ("python -B -uI a.py", "python a.py -I", "python -m Eval -S")]
    ['-I', None, None]
    """
    found = re.match(r"(?:-[bBOPqsuv]+ )*-[bBOPqsuv]*([IES])", " ".join(words[1:]))
    return f"-{found[1]}" if found else None
