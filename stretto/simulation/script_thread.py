"""Runs ordinary, blocking code in virtual time.

A training script cannot be a coroutine: it waits inside ``backward()`` and inside the iterator of its loader. So each
script has a thread. The threads take turns with the virtual clock, and only one of them runs at any moment. Therefore a
simulation stays deterministic.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from stretto.core.logging import logger


class Killed(BaseException):
    """Ends the script of a process that has died. A script does not catch it, since it is no ``Exception``."""


class ScriptThread(threading.Thread):
    """A thread that runs ``script()`` only while the clock has called :meth:`resume`.

    Args:
        log: receives the messages that the script would print.
    """

    def __init__(self, script: Callable[[], None], log: Callable[[str], None]) -> None:
        super().__init__(daemon=True)
        self._script, self.log = script, log
        self._turn_of_script, self._turn_of_clock = threading.Lock(), threading.Lock()
        self._turn_of_script.acquire()
        self._turn_of_clock.acquire()
        self._error: BaseException | None = None
        self._has_ended = self._is_killed = False
        logger.addFilter(_divert_messages)

    def run(self) -> None:
        try:
            self._script()
        except BaseException as e:
            self._error = e
        self._has_ended = True
        self._turn_of_clock.release()

    # Called by the clock

    def resume(self) -> None:
        """Let the script run until it waits or ends. Raises the error that it has ended with."""
        if self._has_ended:
            return
        if self.ident is None:
            self.start()
        else:
            self._turn_of_script.release()
        self._turn_of_clock.acquire()
        error, self._error = self._error, None
        if error is not None and not self._is_killed:
            raise error

    def kill(self) -> None:
        """End the script where it waits."""
        self._is_killed = True
        if self.ident is None:
            self._has_ended = True
        self.resume()

    # Called by the script

    def wait(self) -> None:
        """Let the clock go on, until it calls :meth:`resume`.

        Raises:
            Killed: the process has died.
        """
        if not self._is_killed:
            self._turn_of_clock.release()
            self._turn_of_script.acquire()
        if self._is_killed:
            raise Killed


def _divert_messages(record: logging.LogRecord) -> bool:
    """Keep the messages of simulated scripts away from the user, and let all others pass."""
    thread = threading.current_thread()
    if isinstance(thread, ScriptThread):
        thread.log(record.getMessage())
    return not isinstance(thread, ScriptThread)
