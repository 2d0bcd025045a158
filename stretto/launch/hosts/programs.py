"""Where a host looks for the program of a user's command."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

_MARKS: Final = ("uv-receipt.toml", "pipx_metadata.json", "stretto-installed")
"""``uv tool``, pipx and ``--install`` leave one of these files in an environment that is only for Stretto."""


def program_path() -> str:
    """Return the PATH for a user's command. ssh activates no environment, so that of this Python comes first.

    An environment that is only for Stretto is left out. Its ``python`` would train with another PyTorch, on the CPU.
    """
    path = os.environ.get("PATH", os.defpath)
    if any(Path(sys.prefix, mark).exists() for mark in _MARKS):
        return path
    return os.pathsep.join([os.path.dirname(sys.executable), path])
