"""Keeps the libraries of the training's PyTorch away from Stretto's PyTorch.

Containers name them in ``LD_LIBRARY_PATH``, which the loader prefers to the libraries that a package brings along.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_VARIABLE: Final = "LD_LIBRARY_PATH"
_OF_USER: Final = "STRETTO_USER_LIBRARY_PATH"
_MARKS: Final = ("uv-receipt.toml", "pipx_metadata.json", "stretto-installed")
"""``uv tool``, pipx and ``install.sh`` leave one of these files in an environment that is only for Stretto."""


def has_own_environment() -> bool:
    """Return whether this Python is only for Stretto."""
    return any(Path(sys.prefix, mark).exists() for mark in _MARKS)


def restart_with_own_libraries() -> None:
    """Start this program anew without the folders that hide its libraries, if any do. The loader reads them once."""
    if not (path := os.environ.get(_VARIABLE)):
        return
    own = _own_libraries()
    kept = os.pathsep.join(folder for folder in path.split(os.pathsep) if not any(_hides(folder, one) for one in own))
    if kept != path:
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | {_VARIABLE: kept, _OF_USER: path})


def with_user_libraries(environ: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` with the library path that the user has set."""
    return dict(environ) | ({_VARIABLE: environ[_OF_USER]} if _OF_USER in environ else {})


def _own_libraries() -> list[Path]:
    """If this Python trains too, the user may have replaced a library of CUDA on purpose."""
    torch = importlib.util.find_spec("torch")
    if torch is None or torch.origin is None:
        return []
    patterns = ["torch/lib/libtorch*.so", "torch/lib/libc10*.so", *["nvidia/*/lib/*.so*"] * has_own_environment()]
    return [library for pattern in patterns for library in Path(torch.origin).parents[1].glob(pattern)]


def _hides(folder: str, library: Path) -> bool:
    other = os.path.join(folder, library.name)
    return os.path.exists(other) and os.path.realpath(other) != os.path.realpath(library)
