"""Records that a job is finished, so that an agent that is restarted after its end exits with 0.

Kubernetes restarts each pod until it succeeds, and a pod that returns after the others have ended finds nobody to ask.
So the agents leave files beside the checkpoints:

    LOCATION / finished / JOB / agent-N     this agent has succeeded
                                result      so has the one that had rank 0 at the end, whose script saves the model

JOB follows from the secret. People also reuse a secret to train further. But nothing restarts an agent that has
succeeded, so one that finds its own file was started on purpose, and withdraws the result.
"""

from __future__ import annotations

import atexit
import hmac
import sys
import threading
import time
from typing import Final, NoReturn

from stretto.checkpoint.filesystem import open_file_system
from stretto.core.logging import logger
from stretto.core.redaction import redact
from stretto.errors import DataError

_RESULT: Final = "result"
_WITHDRAWAL_SECONDS: Final = 10.0
"""How long the result must stand. The other agents may just be starting again, too."""
_newest: dict[tuple[str, str, int], JobRecord] = {}
"""A script may join several times, and only its last training ends the job."""


class JobRecord:
    """What one agent reads and writes about the end of its job."""

    def __init__(self, location: str, secret: str, size: int, label: int) -> None:
        job = hmac.digest(secret.encode(), f"finished job of {size}".encode(), "sha256").hex()[:16]
        self._file_system = open_file_system(location)
        self._location = redact(location)
        self._folder = f"finished/{job}"
        self._label = label
        self._own = f"agent-{label}"
        self._earned: list[str] = []
        self._exits_with_error = False
        self._key = (location, job, label)
        _newest[self._key] = self

    def begin(self) -> None:
        """Exit with 0 if the others have finished. Call it before the agent exists, which so leaves first at exit."""
        try:
            if self._is_late():
                self._exit()
        except DataError as e:  # (the agent can still rejoin a running training)
            logger.warning(f"agent {self._label} cannot tell whether its job is finished, and tries to join: {e}")
        atexit.register(self.at_exit)
        self._watch_exit()

    def on_finished(self, is_first: bool) -> None:
        """The agent has finished its training. Its script may still fail, for example while it saves the model."""
        self._earned = [self._own, _RESULT] if is_first else [self._own]

    def at_exit(self) -> None:
        """Write the files of this agent, unless the script has failed or has joined again."""
        has_failed = self._exits_with_error or getattr(sys, "last_value", None) is not None
        if not has_failed and _newest[self._key] is self:
            self._write(self._earned)

    def _watch_exit(self) -> None:
        """Wrap ``sys.exit()``, since Python does not tell the exit code to the functions of ``atexit``."""
        previous = sys.exit

        def watched(code: str | int | None = None, /) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                self._exits_with_error = code not in (None, 0)
            previous(code)

        setattr(sys, "exit", watched)  # noqa: B010

    def _is_late(self) -> bool:
        files = self._file_system.list_folder(self._folder)
        if self._own in files:
            for name in (_RESULT, self._own):
                self._file_system.remove(f"{self._folder}/{name}")
            return False
        if _RESULT not in files:
            return False
        time.sleep(_WITHDRAWAL_SECONDS)
        return _RESULT in self._file_system.list_folder(self._folder)

    def _exit(self) -> None:
        self._write([self._own])
        logger.warning(
            f"agent {self._label} ends, because the other agents have finished this job without it; their checkpoint "
            f"is at {self._location}. To train further, start this agent again with the others"
        )
        sys.exit(0)

    def _write(self, names: list[str]) -> None:
        try:
            for name in names:
                self._file_system.write(f"{self._folder}/{name}", [b"finished\n"])
        except DataError as e:
            logger.warning(f"agent {self._label} has finished, but cannot record that for agents that restart: {e}")
