"""Finds the shortcuts that may have made this machine's script fail. See :mod:`stretto.hooks.shared.shortcuts`."""

from __future__ import annotations

import os
import weakref

from stretto.core.linux import memory_file
from stretto.hooks.shared.shortcuts import DEFERRING, FLAGS, LOSS_TEST, RAISED, SKIPPING, SLICING
from stretto.joined.protocol.retries import EXCEPTION


class ShortcutFailures:
    """What the starts of one command have noted about their shortcuts.

    Attributes:
        path: the file in which they do that.
        suspects: the shortcuts that the latest start had come to, if it has failed with an exception's exit code.
        disabled: those that this machine does without, although the others may take them.
    """

    def __init__(self) -> None:
        self._file = memory_file("stretto shortcuts")
        weakref.finalize(self, os.close, self._file)
        self.path = f"/proc/{os.getpid()}/fd/{self._file}"
        self.suspects: frozenset[str] = frozenset()
        self.disabled: frozenset[str] = frozenset()
        self._failures = 0
        self._exceptions = 0

    def on_start(self) -> None:
        os.ftruncate(self._file, 0)
        self.suspects = frozenset()

    def on_exit(self, exit_code: int) -> None:
        if exit_code == EXCEPTION:
            noted = os.pread(self._file, len(FLAGS), 0)
            flags = frozenset(flag for flag, is_set in zip(FLAGS, noted, strict=False) if is_set)
            self.suspects = flags - {RAISED}
            self._failures += 1
            self._exceptions += RAISED in flags

    def disable_suspects(self, *, has_micro_batches: bool) -> frozenset[str]:
        """Call it if the other scripts train on. Return the shortcuts that this one does without from now on.

        Its error may be a passing one, and one machine's whole batches end the speedup of all. So slices get a second
        chance. Tracking and the slices of micro-batches stay, because all machines must agree on them.
        """
        blamed: set[str] = set()
        if self._exceptions or self._failures > 1:  # (a script may catch its exception, and then exit)
            blamed |= {DEFERRING, SKIPPING}
        if self._exceptions > 1 and not has_micro_batches:
            blamed |= {SLICING, LOSS_TEST}
        new = (self.suspects & blamed) - self.disabled
        self.disabled |= new
        return new
