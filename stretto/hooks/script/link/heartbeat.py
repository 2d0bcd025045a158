"""Shows the machine process that a script works, although it makes no step.

The signs of life are batches, forward passes and large writes. The use of a processor is none: a rank that hangs in a
collective on a GPU spins.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ...data.checks.inputs import has_compiled
from ...data.forward_watch import ForwardWatch

_SECONDS: Final = 5.0
_CHECKPOINT_BYTES: Final = 1 << 20
"""Logs write less than this between two looks."""


class Heartbeat:
    """Watches forward passes only while there is no other sign, so that steps pay nothing for it.

    Args:
        count: returns a number that rises with each step and each batch.
        beat: tells the machine process.
    """

    def __init__(self, count: Callable[[], int], beat: Callable[[], None]) -> None:
        self._count = count
        self._beat = beat
        self._counted = count()
        self._written = _count_written()
        self._forwards = ForwardWatch()

    def start(self) -> None:
        threading.Thread(target=self._run, name="stretto heartbeat", daemon=True).start()

    def _run(self) -> None:
        while True:
            time.sleep(_SECONDS)
            self.look()

    def look(self) -> None:
        counted = self._count()
        written = _count_written()
        if self._forwards.stop() or counted != self._counted or written - self._written >= _CHECKPOINT_BYTES:
            self._beat()
        elif not has_compiled():
            self._forwards.start()
        self._counted = counted
        self._written = written


def _count_written() -> int:
    """Return the bytes that this process has written; 0 if the kernel does not tell."""
    with suppress(OSError, ValueError):
        words = Path("/proc/self/io").read_bytes().split()
        return int(words[words.index(b"wchar:") + 1])
    return 0
