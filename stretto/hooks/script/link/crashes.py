"""Lets the machine process know that a training has crashed, even if the shell script around it goes on."""

from __future__ import annotations

import atexit
import multiprocessing
import os
import sys
from multiprocessing.util import Finalize

from ...intercept import points
from ...intercept.patch import Function
from ...shared.features import Feature
from .connection import MachineConnection


class CrashMark:
    """The mark of a process that trains. It stays unless the process ends well, so it also outlasts SIGKILL."""

    def __init__(self, connection: MachineConnection) -> None:
        self._connection = connection
        self._pid = os.getpid()
        self._code: object = None

    def install(self) -> None:
        """A pool kills its workers when they are done, and torchrun may restart its ranks itself."""
        restarts_itself = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0")) > 0
        if self._connection.rank or restarts_itself or multiprocessing.current_process().daemon:
            return
        self._connection.publish_process(self._pid)
        points.EXIT.set(Feature.RANK, self._exit)
        points.EXIT_AT_ONCE.set(Feature.RANK, self._exit_at_once)
        atexit.register(self._on_exit)
        Finalize(None, self._on_exit, exitpriority=0)  # (a forked process runs no atexit functions)

    def _exit(self, proceed: Function, code: object = None, /) -> None:
        self._code = code
        proceed(code)

    def _exit_at_once(self, proceed: Function, /, status: int) -> None:
        self._code = status
        self._on_exit()
        proceed(status)

    def _on_exit(self) -> None:
        if os.getpid() == self._pid:
            has_failed = self._code not in (None, 0) or hasattr(sys, "last_value")
            self._connection.publish_process(self._pid if has_failed else 0, has_raised=has_failed)
