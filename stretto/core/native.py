"""Builds and loads the inner loops in ``kernels.c``. They are optional: without them PyTorch computes the same bits.

The build of the package runs this file by itself, so it imports only the standard library. In a checkout,
``python stretto/core/native.py`` builds the library in place.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import platform
import shlex
import subprocess
from ctypes import c_float, c_int64, c_void_p
from functools import cache
from pathlib import Path
from typing import Final

_SOURCE: Final = Path(__file__).with_name("kernels.c")
_FLAGS: Final = ("-O3", "-std=c11", "-ffp-contract=off", "-fno-math-errno", "-fPIC", "-shared")
_ARGUMENTS: Final[dict[str, list[type]]] = {
    "subtract": [c_void_p] * 3 + [c_int64],
    "outer_step": [c_void_p] * 4 + [c_int64, c_float, c_float],
    "add_momentum": [c_void_p] * 4 + [c_int64, c_float, c_float],
    "every_nth": [c_void_p] * 2 + [c_int64] * 2,
    "dot_products": [c_void_p] * 3 + [c_int64],
    "add_scaled": [c_void_p] * 3 + [c_int64, c_float],
    "sum_to_all": [c_void_p] * 2 + [c_int64, c_int64, c_float],
    "quantize": [c_void_p] * 3 + [c_int64] * 4 + [c_float, c_float],
    "dequantize": [c_void_p] * 3 + [c_int64] * 7,
}


def library_path(folder: Path = _SOURCE.parent) -> Path:
    """Return the path of the library. Its name has a hash of the source, so that an outdated one is never loaded."""
    digest = hashlib.sha256(_SOURCE.read_bytes()).hexdigest()[:12]
    return folder / f"kernels-{platform.machine()}-{digest}.so"


def build(folder: Path = _SOURCE.parent) -> Path:
    """Compile the library into ``folder`` with ``$CC``, or else with ``cc``, and return its path.

    Raises:
        OSError: there is no compiler, or it has failed.
    """
    path = library_path(folder)
    unfinished = path.with_suffix(f".{os.getpid()}")
    command = [*shlex.split(os.environ.get("CC", "cc")), *_FLAGS, str(_SOURCE), "-o", str(unfinished)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{shlex.join(command)} has failed: {result.stderr.strip()}")
    return unfinished.replace(path)


def load(path: Path) -> ctypes.CDLL:
    """Load the library at ``path``.

    Raises:
        OSError: it cannot be loaded, or this processor lacks its instructions.
    """
    loaded = ctypes.CDLL(str(path))
    if not loaded.is_supported():
        raise OSError("this processor has no AVX2 and FMA")
    for name, types in _ARGUMENTS.items():
        getattr(loaded, name).argtypes = types
    return loaded


@cache
def _library_or_reason() -> ctypes.CDLL | str:
    if os.environ.get("STRETTO_NATIVE") == "0":
        return "STRETTO_NATIVE is 0"
    if platform.system() != "Linux":
        return "they are only used on Linux"
    try:
        return load(path) if (path := library_path()).exists() else "they were not compiled when Stretto was installed"
    except OSError as e:
        return str(e)


def library() -> ctypes.CDLL | None:
    """Return the library, or None if it is not in use."""
    found = _library_or_reason()
    return None if isinstance(found, str) else found


def loaded_path() -> str:
    """Return the file of the library, for other processes; "" if it is not in use."""
    return "" if library() is None else str(library_path())


def why_unused() -> str:
    """Return why the library is not in use; "" if it is."""
    found = _library_or_reason()
    return found if isinstance(found, str) else ""


if __name__ == "__main__":
    print(build())
