"""Lets the machine process know that a training has crashed, even if the shell script around it goes on."""

from __future__ import annotations

import atexit
import multiprocessing
import os
import sys
import threading
import time
from multiprocessing.util import Finalize
from typing import Final

from ...intercept import points
from ...intercept.patch import Function
from ...shared.features import Feature
from .connection import MachineConnection

_POLL_SECONDS: Final = 0.02


class CrashMark:
    """The mark of a process that trains. It stays unless the process ends well, so it also outlasts SIGKILL."""

    def __init__(self, connection: MachineConnection) -> None:
        self._connection = connection
        self._pid = os.getpid()
        self._code: object = None

    def wait_for_verdict(self) -> None:
        """If an earlier training of the command has crashed, this one begins only if the command may go on."""
        while self._connection.rank == 0 and (pid := self._connection.training_pid) and not _is_alive(pid):
            time.sleep(_POLL_SECONDS)

    def set(self) -> None:
        """Call it after the first sync point. An earlier error would come back at each start.

        A pool kills its workers when they are done, and torchrun may restart its ranks itself.
        """
        restarts_itself = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0")) > 0
        if self._connection.rank or restarts_itself or multiprocessing.current_process().daemon:
            return
        self._connection.mark_training(self._pid)
        points.EXIT.set(Feature.RANK, self._exit)
        points.EXIT_AT_ONCE.set(Feature.RANK, self._exit_at_once)
        atexit.register(self._on_exit)
        Finalize(None, self._on_exit, exitpriority=0)  # (a forked process runs no atexit functions)

    def _exit(self, proceed: Function, code: object = None, /) -> None:
        if threading.current_thread() is threading.main_thread():
            self._code = code
        proceed(code)

    def _exit_at_once(self, proceed: Function, /, status: int) -> None:
        self._code = status
        self._on_exit()
        proceed(status)

    def _on_exit(self) -> None:
        if os.getpid() == self._pid:
            self._connection.end_training(has_failed=self._code not in (None, 0) or hasattr(sys, "last_value"))


def _is_alive(pid: int) -> bool:
    return os.path.exists(f"/proc/{pid}")
