"""The journal of the files that a command has written and read. All its processes append to one file of JSON lines."""

from __future__ import annotations

import json
import math
import os
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from .config import ResumeConfig
from .logs import LogEnds

OUTPUT: Final = "{output}"
"""Stands for the folder of ``--output`` in the name of a file."""
_KEEPS_FOLDERS: Final = "keeps-folders"
_NUMBER: Final = re.compile(r"\d+")
_DATA_BYTES: Final = 1 << 20
"""A setup that writes more has prepared data, which would take long to prepare again."""


@dataclass
class Written:
    """What the command has done to one path.

    Attributes:
        step: after which it has first written the path.
        is_of_training: whether it has written the path after its first step.
        is_stream: whether it has appended to the file, or has kept it open as a log.
        base: the size of an existing file before the first append.
        is_appended: whether it notes the size at which it leaves the file.
        is_shared: whether another program appends to the file too.
        is_removed: whether it has ever deleted or renamed the file.
    """

    is_new: bool = True
    is_folder: bool = False
    step: int = 0
    is_of_training: bool = False
    is_stream: bool = False
    base: int | None = None
    is_appended: bool = False
    is_shared: bool = False
    is_removed: bool = False

    def add(self, later: Written) -> None:
        self.is_of_training |= later.is_of_training
        self.is_stream |= later.is_stream
        self.is_appended |= later.is_appended
        self.is_shared |= later.is_shared
        self.is_removed |= later.is_removed


class Journal:
    """One process's view of the journal, as of its last :meth:`refresh`.

    Attributes:
        written: in the order of the first writes.
        replayed: the same, but only since the files were last hidden.
        renamed: the present names of paths that a later start has named otherwise.
        read: the checksums of the modules and small files that the command has used.
        left_out: the checkpoints that the run lacks, while no empty files stand for them. Each has its mode, and the
            name and the inode of a file nearby, which show whether its folder is still the same.
        databases: those of SQLite that the command has written.
        boundary: when the latest finished training has ended; 0 if there is none.
    """

    def __init__(self, config: ResumeConfig) -> None:
        self.config = config
        self.folder = Path(config.journal)
        self._file = self.folder / "journal"
        self._offset = 0
        self._sizes: dict[Path, int] = {}
        self.written: dict[Path, Written] = {}
        self.replayed: dict[Path, Written] = {}
        self.renamed: dict[Path, Path] = {}
        self._former_names: dict[Path, list[Path]] = {}
        self.log_ends = LogEnds(self.folder)
        self.read: dict[Path, str] = {}
        self.left_out: dict[Path, tuple[int, str, int]] = {}
        self.databases: set[Path] = set()
        self.boundary = 0.0

    def add(self, kind: str, path: Path | str = "", value: Any = None) -> None:
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = os.open(self._file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(file, f"\n{json.dumps([kind, str(path), value], default=vars)}\n".encode())
        finally:
            os.close(file)

    def refresh(self) -> None:
        with suppress(FileNotFoundError), open(self._file, "rb") as file:
            file.seek(self._offset)
            *lines, _ = file.read().split(b"\n")
            self._offset += sum(map(len, lines)) + len(lines)
            for line in filter(None, lines):
                with suppress(ValueError):  # (a power cut may have torn a line)
                    self._follow(*json.loads(line))

    def _follow(self, kind: str, name: str, value: Any) -> None:
        path = Path(name)
        if kind == "written":
            for entries in (self.written, self.replayed):
                entries.setdefault(path, Written(**value)).add(Written(**value))
            self.left_out.pop(path, None)
        elif kind == "left out":
            self.left_out[path] = value
        elif kind == "renamed":
            self._follow_rename(path, Path(value))
        elif kind == "read":
            self.read[path] = value
        elif kind == "database":
            self.databases.add(path)
        elif kind == "boundary":
            self.boundary = value
        elif kind == "hidden":
            self.replayed = {}

    def _follow_rename(self, path: Path, new: Path) -> None:
        self._former_names[new] = names = [*self._former_names.pop(path, ()), path]
        self.renamed |= dict.fromkeys(names, new)
        self.renamed.pop(new, None)
        self.written.pop(path, None)

    @property
    def is_rewound(self) -> bool:
        """Whether the run's files are hidden from a script that has yet to arrive at the save."""
        return os.path.exists(self.folder / "rewound")

    @property
    def last_write(self) -> float:
        """When the command has last begun to write a file; infinite on another disk."""
        with suppress(OSError):
            return self._file.stat().st_mtime
        return math.inf

    @property
    def size(self) -> int:
        return self._file.stat().st_size if self._file.exists() else 0

    def truncate(self, size: int) -> None:
        """Drop the entries that were added since the journal had this size. Views that have read them keep them."""
        with suppress(FileNotFoundError):
            os.truncate(self._file, size)

    def note_write(self) -> None:
        with suppress(FileNotFoundError):
            os.utime(self._file)

    # The numbered folders of other runs

    @property
    def keeps_folders(self) -> bool:
        """Whether the run's folders stay in sight, because the script counts them to name its own."""
        return os.path.exists(self.folder / _KEEPS_FOLDERS)

    def keep_folders(self) -> None:
        (self.folder / _KEEPS_FOLDERS).touch()

    def find_other_run(self, path: Path) -> Path | None:
        """Return the path of another run that a replay would write to. It has the name of ours, but another number."""
        if path in self.written:
            return None
        for top in (top for top in (path, *path.parents) if top not in self.written and _NUMBER.search(top.name)):
            own = (one for one, written in self.written.items() if written.is_new and one not in self.replayed)
            name = _NUMBER.sub("", top.name)
            if top.exists() and any(one.parent == top.parent and _NUMBER.sub("", one.name) == name for one in own):
                return top
        return None

    # Names

    def name_of(self, path: Path) -> str:
        """Return the name that a path has on any machine."""
        output = self.config.output
        if output and path.is_relative_to(output):
            return str(OUTPUT / path.relative_to(output))
        return str(path.relative_to(self.config.project) if path.is_relative_to(self.config.project) else path)

    def path_of(self, name: str) -> Path:
        first, _, rest = name.partition(os.sep)
        return Path(self.config.output, rest) if first == OUTPUT else Path(self.config.project, name)

    def is_in_project(self, path: Path) -> bool:
        return any(root and path.is_relative_to(root) for root in (self.config.project, self.config.output))

    # Results and data

    def list_results(self) -> dict[Path, Written]:
        """Return the paths that belong to the run.

        What only the setup has written may be a download or a cache. If there is any such data, all those files stay
        in place, so that the setup finds a complete set. The exceptions are in a new folder of the training, and small.
        """
        own = {path: one for path, one in self.written.items() if not one.is_shared}
        trained = {path for path, one in own.items() if one.is_of_training}
        busy = {folder for path in trained for folder in path.parents if folder in own}
        homes = {path: next((one for one in path.parents if one in busy), None) for path in own.keys() - trained - busy}
        sizes = Counter[Path | None]()
        for path, home in homes.items():
            sizes[home] += self._measure(path)
        has_data = sum(sizes.values()) > _DATA_BYTES

        def is_result(path: Path) -> bool:
            if path not in homes:
                return True
            return sizes[homes[path]] <= _DATA_BYTES if homes[path] else not has_data and self.is_in_project(path)

        return {path: one for path, one in own.items() if is_result(path)}

    def _measure(self, path: Path) -> int:
        if not self._sizes.get(path):
            with suppress(OSError):
                self._sizes[path] = path.stat().st_size
        return self._sizes.get(path, 0)

    def list_used(self) -> dict[str, str]:
        """Return the checksums of the files whose edit would make another training, by their names in the project."""
        project = self.config.project
        used = {path: checksum for path, checksum in self.read.items() if checksum and path not in self.written}
        return {str(path.relative_to(project) if path.is_relative_to(project) else path): x for path, x in used.items()}
