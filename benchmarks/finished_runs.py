"""Keeps finished runs in a file, so that long benchmarks can be stopped and continued."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec


class FinishedRuns[Run: msgspec.Struct]:
    """The runs in a file with one JSON line for each.

    Args:
        kind: the type of a run.
    """

    def __init__(self, path: Path, kind: type[Run]) -> None:
        self._path = path
        lines = path.read_bytes().splitlines() if path.exists() else []
        self.all: list[Run] = [msgspec.json.decode(line, type=kind) for line in lines]

    def add(self, run: Run) -> None:
        self.all.append(run)
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(run) + b"\n")

    def remove(self, runs: Sequence[Run]) -> None:
        self.all = [run for run in self.all if run not in runs]
        self._path.write_bytes(msgspec.json.Encoder().encode_lines(self.all))
