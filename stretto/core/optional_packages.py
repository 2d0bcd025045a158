"""Tells the user which package to install when an optional one is missing."""

from __future__ import annotations

import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from stretto.errors import UsageError


def install_command(*packages: str) -> str:
    """Return the command that installs packages for this Python. The ``pip`` of a shell may belong to another one."""
    if find_spec("pip") is None and shutil.which("uv"):
        return shlex.join(["uv", "pip", "install", *packages, "--python", sys.executable])
    pip = (
        [sys.executable, "-m", "pip", "install"] if find_spec("pip") else ["pip", "--python", sys.executable, "install"]
    )
    return shlex.join([*pip, *packages])


@contextmanager
def needs_packages(feature: str, *packages: str) -> Iterator[None]:
    """Turn an ``ImportError`` into advice. Put only the imports of optional packages into the block.

    >>> with needs_packages("reading from Redis", "redis"):
    ...     import no_such_module
    Traceback (most recent call last):
    stretto.errors.UsageError: reading from Redis needs redis: pip install redis (No module named 'no_such_module')

    Args:
        feature: what the user has asked for.
        packages: the names under which pip installs the packages.
    """
    try:
        yield
    except ImportError as e:
        raise UsageError(f"{feature} needs {' and '.join(packages)}: pip install {' '.join(packages)} ({e})") from None
