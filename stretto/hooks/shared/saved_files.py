"""Names and recognizes a file that the scripts of several machines save, each in its own folder."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

MAX_SETTINGS_BYTES: Final = 1 << 20
_BLOCKS: Final = 64
_BLOCK_BYTES: Final = 1 << 14


def locate(path: str | Path, roots: Sequence[str]) -> tuple[int, str] | None:
    """Return the index of the first root that contains a path, and the path from there. Empty roots do not count.

    >>> locate("/out/best/model.pt", ["", "/out"]), locate("/outer", ["/out"])
    ((1, 'best/model.pt'), None)
    """
    whole = os.path.abspath(path)
    for index, root in enumerate(roots):
        if root and whole.startswith(root + os.sep):
            return index, os.path.relpath(whole, root)
    return None


def checksum_of_source(content: bytes) -> str:
    """Return what tells two versions of a script or of its settings apart."""
    return hashlib.sha256(content).hexdigest()[:16]


def sample_digest(path: str | Path, size: int | None = None) -> str:
    """Return a digest of at most a megabyte from all parts of a file, or an empty text if it cannot be read.

    With a ``size``, only so many of its first bytes count.
    """
    if not os.path.isfile(path):
        return ""
    with suppress(OSError), open(path, "rb") as file:
        size = file.seek(0, os.SEEK_END) if size is None else size
        digest = hashlib.sha256(b"%d" % size)
        for end in range(size, 0, -max(_BLOCK_BYTES, size // _BLOCKS)):
            file.seek(max(0, end - _BLOCK_BYTES))
            digest.update(file.read(min(_BLOCK_BYTES, size)))
        return digest.hexdigest()
    return ""
