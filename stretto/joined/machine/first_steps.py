"""The machine process's part in comparing a script with its first start. See :mod:`stretto.hooks.identity`."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from stretto.hooks.encoding import decode
from stretto.hooks.shared.first_steps import FOUND, MISMATCH, READS, SAVED, TOPIC, FirstStepsConfig, Mismatch

FIRST_STEPS: Final = "first-steps"
"""The name of the folder, inside that of the script."""


class FirstSteps:
    """The folder through which one start of the command gets the run's records, and returns its own.

    Args:
        values: those of the run, which include its records.
    """

    def __init__(self, folder: Path, values: Mapping[str, str], seed: int, *, accepts_changes: bool) -> None:
        self._folder = folder
        self._records: dict[str, str] = {}
        self._offset = 0
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700, parents=True)
        saved = {topic: text for topic, text in values.items() if topic.startswith(TOPIC)}
        (folder / SAVED).write_text(json.dumps(saved), encoding="utf-8")
        for name in (FOUND, READS):
            (folder / name).touch()
        self.config = FirstStepsConfig(
            folder=str(folder), seed=seed, started=time.time(), accepts_changes=accepts_changes
        )

    def read_records(self) -> dict[str, str]:
        """Return all that the script has made so far, by their topics."""
        with suppress(FileNotFoundError), (self._folder / FOUND).open("rb") as file:
            file.seek(self._offset)
            *lines, _ = file.read().split(b"\n")
            self._offset += sum(map(len, lines)) + len(lines)
            for line in lines:
                with suppress(ValueError):  # (a full disk may have cut it)
                    self._records |= [json.loads(line)]
        return dict(self._records)

    def read_mismatch(self) -> Mismatch | None:
        with suppress(FileNotFoundError, ValueError):
            mismatch: Mismatch = decode((self._folder / MISMATCH).read_bytes())
            return mismatch
        return None
