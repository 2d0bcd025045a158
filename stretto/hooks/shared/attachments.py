"""The files that a script which trains alone attaches to its saved run. They are in one folder when it starts again.

A file has the length of its JSON as 8 big-endian bytes, that JSON, and the bytes of the tensors to which it refers.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

STATE: Final = "state"
"""Begins the name of what a rank has at the save. The rank follows, after a hyphen."""
FILES: Final = "files"
"""The description of the run's files at the save, and the checksums of those that it has used."""
FIRST_START: Final = "first-start"
"""The number of the machine, and the names in the folder of ``--output``, at the first start."""
TRAINING: Final = "training"
"""Begins the name of what a rank had at the end of an earlier training of its process."""
PROCESS: Final = "process"
"""Begins the name of what a process with a finished training has left."""
FINISHED: Final = "finished"
"""The list of those processes that the run has left behind."""
LENGTH_BYTES: Final = 8


class Attachments:
    """The folder of the attachments."""

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)

    def list_names(self, prefix: str = "") -> list[str]:
        return sorted(name for name in os.listdir(self.folder) if name.startswith(prefix) and name[0] != ".")

    def write(self, name: str, value: Any, chunks: Iterable[Any] = ()) -> None:
        """The machine process may have mapped the former file, so that is replaced, and not changed."""
        text = json.dumps(value, separators=(",", ":")).encode()
        unfinished = self.folder / f".{name}-{os.getpid()}"
        with unfinished.open("wb") as file:
            file.write(len(text).to_bytes(LENGTH_BYTES, "big") + text)
            file.writelines(chunks)
        unfinished.replace(self.folder / name)

    def read(self, name: str) -> Any:
        """Return the JSON; None if there is no such attachment."""
        try:
            with (self.folder / name).open("rb") as file:
                return json.loads(file.read(int.from_bytes(file.read(LENGTH_BYTES), "big")))
        except FileNotFoundError:
            return None

    def read_bytes(self, name: str) -> bytearray:
        """Return what follows the JSON."""
        with (self.folder / name).open("rb") as file:
            file.seek(int.from_bytes(file.read(LENGTH_BYTES), "big"), os.SEEK_CUR)
            content = bytearray(os.fstat(file.fileno()).st_size - file.tell())
            file.readinto(content)
        return content

    def rename(self, name: str, new_name: str) -> None:
        (self.folder / name).replace(self.folder / new_name)

    def remove(self, name: str) -> None:
        (self.folder / name).unlink(missing_ok=True)
