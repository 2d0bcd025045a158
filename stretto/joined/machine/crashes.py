"""Decides whether a command may go on after its training has crashed, as a shell script without ``set -e`` does."""

from __future__ import annotations

import math
import time
from typing import Final

from stretto.core.logging import logger
from stretto.joined.machine.memory import SharedMemory

_GRACE_SECONDS: Final = 3.0
"""How long a command may take to report a crash by its own exit code."""


class IgnoredCrashes:
    """Those of all starts of one command. It may ignore a crash that comes back, which would happen alone too.

    Attributes:
        is_new: whether the latest start has failed by one that no earlier start had.
    """

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self._steps: set[int] = set()
        self.on_start()

    def on_start(self) -> None:
        self._deadline = math.inf
        self.is_new = False

    def find_exit_code(self, code: int | None, command: int, machine: int, step: int) -> int | None:
        """Return the one that counts. ``code`` is None while the process with the id ``command`` runs."""
        if code or not (crash := self._memory.find_crash(command)):
            return code
        if step in self._steps:
            self._memory.forget_crash()
            return code
        self._deadline = min(self._deadline, time.monotonic() + _GRACE_SECONDS)
        if code is None and time.monotonic() < self._deadline:
            return None
        logger.warning(
            f"the training of machine {machine} has crashed after step {step:,}, although its command has gone on. "
            "That counts as a failure of the command"
        )
        self._steps.add(step)
        self.is_new = True
        return crash
