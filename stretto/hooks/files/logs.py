"""What a copy of ``--local`` finds in a log before it has a version of its own, and so what that version begins with.

A script writes its header only into a new or empty log, so it must not find the lines of a copy that was quicker. But
a script that has *read* those lines, as of a cache that it extends, must keep them.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from .notes import Note, Notes

_NAME: Final = re.compile(r"(log|hist|metric|loss|result)[^./]*(\.(txt|json))?$|\.([ct]sv|jsonl)$", re.IGNORECASE)
HEADER_BYTES: Final = 4096
"""A larger file of the set-up is data, which one copy may prepare for all."""


def is_named_like_log(name: object) -> bool:
    return isinstance(name, (str, os.PathLike)) and bool(_NAME.search(os.fsdecode(name)))


def find_start(note: Note, copy: str) -> int | None:
    """Return how many bytes of another copy's file count for this one; None if it does not exist for it."""
    size = note.path.stat().st_size
    if copy in note.readers:
        return note.readers[copy]
    if copy in note.removers or size < note.hidden_below:
        return None
    return size if note.base is None or note.hidden_below else note.base


def make_leader_writer(notes: Notes, path: Path, descriptor: int) -> Callable[[bytes], int]:
    """Return a ``write()`` that drops its data until this copy leads. A log may stay open while the leader fails."""
    leads = False
    write, is_finalizing = os.write, sys.is_finalizing  # (Python may flush a file after it has cleared the modules)

    def write_if_leading(data: bytes) -> int:
        nonlocal leads
        if not (leads or is_finalizing()) and notes.leads:
            with path.open("a", encoding="ascii") as present:
                os.dup2(present.fileno(), descriptor, inheritable=False)
            leads = True
        return write(descriptor, data) if leads else len(data)

    return write_if_leading
