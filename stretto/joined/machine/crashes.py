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

    But unless another training follows, the command then fails, so that the save stays.

    Attributes:
        is_new: whether the latest start has failed by one that no earlier start had.
    """

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self._steps: set[int] = set()
        self.on_start()

    def on_start(self) -> None:
        self._deadline = math.inf
        self._ignored = 0  # The exit code of the latest training, if it has crashed.
        self.is_new = False

    def on_training(self) -> None:
        self._ignored = 0

    def find_exit_code(self, code: int | None, command: int, machine: int, step: int) -> int | None:
        """Return the one that counts. ``code`` is None while the process with the id ``command`` runs."""
        crash = 0 if code else self._memory.find_crash(command)
        if crash and step in self._steps:
            logger.warning(
                f"the training of machine {machine} has crashed after step {step:,} again. Its command goes on"
            )
            self._memory.forget_crash()
            self._ignored = crash
        if not crash or step in self._steps:
            return self._ignored if code == 0 else code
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
