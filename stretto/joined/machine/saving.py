"""Saves the run behind the rounds.

The interval is 1% of the time so far, and at least a second. It is longer if saving would take over 2% of the time, but
over ten minutes only if saving would take over 10%. Unless several machines share the steps, it also exceeds the time
so far only then. A machine also saves when it is stopped or blocked, when a training ends, and when a backup asks for
it.
An unfinished round is trained again.
"""

from __future__ import annotations

import math
import os
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from stretto.checkpoint.state_tree import checksum
from stretto.core.logging import logger
from stretto.joined.protocol.run_state import RunState
from stretto.joined.saved.run import SavedRun, write_run
from stretto.launch.hosts.run_folder import SAVE_REQUEST, SCRIPT_FOLDER

_POLL_SECONDS: Final = 0.25
_MIN_SECONDS: Final = 1.0
_MAX_SECONDS: Final = 600.0
_AT_RISK: Final = 0.01
"""Between these limits, this part of the time so far lies between two saves."""
_BUSY: Final = 0.02
"""The part of the time that regular saves may take."""
_MAX_BUSY: Final = 0.1
"""The same, if the interval would otherwise exceed its limit, or if backups ask for saves."""
# The run counts as blocked when it has made no round for the longer of these.
_BLOCKED_SECONDS: Final = 5.0
_BLOCKED_ROUNDS: Final = 3
_ROUND_SECONDS: Final = 2.0
"""How long a save waits for the round in progress."""


class _Changed(Exception):
    """A round has gone on while its weights were saved."""


def pause_after_save(seconds: float, time_so_far: float, is_replicated: bool = False) -> float:
    """Return the seconds until the next regular save, after one that took ``seconds``.

    >>> [pause_after_save(seconds, 900) for seconds in (0.01, 2, 30, 100)]
    [9.0, 100.0, 600.0, 1000.0]
    >>> [pause_after_save(1, time_so_far) for time_so_far in (0, 20, 80)]
    [10.0, 20, 50.0]
    >>> pause_after_save(1, 0, is_replicated=True)
    50.0
    """
    usual = max(_AT_RISK * time_so_far, seconds / _BUSY)
    longest = _MAX_SECONDS if is_replicated else min(_MAX_SECONDS, time_so_far)
    return max(_MIN_SECONDS, min(usual, longest), seconds / _MAX_BUSY)


class Saver:
    """Writes one file again and again, in a thread of its own.

    Args:
        snapshot: returns the run with this state, on the memory of the agent; None if it is not to be saved.
        estimate_copy: returns the seconds that the rounds need to fetch the weights for a save.

    Attributes:
        former: a file that is removed once this one is written.
        seconds: what the last save has taken, with the copy of the weights.
        after_write: is called after each attempt, with the run if that is saved.
        on_overdue: is called again and again while a save is due, and no round has brought a state for it.
    """

    def __init__(
        self, path: Path, snapshot: Callable[[RunState], SavedRun | None], estimate_copy: Callable[[], float] = float
    ) -> None:
        self._path = path
        self._request = path.with_name(SAVE_REQUEST)
        self._snapshot = snapshot
        self._estimate_copy = estimate_copy
        self._is_replicated = False
        self.former: Path | None = None
        self.after_write: Callable[[SavedRun | None], None] = lambda _: None
        self.on_overdue: Callable[[], None] = lambda: None
        self._weights = threading.Lock()
        self._file = threading.Lock()
        self._closed = threading.Event()
        self._woken = threading.Event()
        self._after_urgent: Callable[[Path], None] | None = None
        self.seconds = 0.0
        self._state = self._saved = RunState()
        self._changed_at = self._due_at = time.monotonic()
        self._first_save_at = math.inf
        self._blocked_at = math.inf
        self._allowed_at = self._due_at
        """From then on a backup gets a new state. One that fails asks again every minute."""
        self._has_failed = False
        self._thread = threading.Thread(target=self._save_when_due, name="stretto save", daemon=True)
        self._thread.start()

    def advance(self, change: Callable[[], RunState]) -> RunState:
        """Return ``change()``. While it runs, only a blocked run is saved. After it has failed, nothing is."""
        with self._weights:
            state = RunState()
            try:
                state = change()
            finally:
                self._state = state
        now = time.monotonic()
        self._blocked_at = now + max(_BLOCKED_SECONDS, _BLOCKED_ROUNDS * (now - self._changed_at))
        self._changed_at = now
        return state

    def amend(self, change: Callable[[RunState], RunState]) -> None:
        """Change the state, but not the weights. It is saved at once, like that of a blocked run."""
        with self._weights:
            self._state = change(self._state)
            self._blocked_at = time.monotonic()

    def set_replicated(self, is_replicated: bool) -> None:
        """Say whether several machines share the steps. When that ends, the next save is brought forward."""
        if self._is_replicated and not is_replicated:
            self._due_at = min(self._due_at, self._allowed_at)
        self._is_replicated = is_replicated

    @property
    def is_due(self) -> bool:
        """Whether the state after the present round is likely to be saved."""
        return time.monotonic() + _POLL_SECONDS >= self._due_at

    def hurry(self, afterward: Callable[[Path], None]) -> None:
        """Save the present state at once. ``afterward`` gets the file before its ``fsync``. Any thread may ask."""
        self._after_urgent = afterward
        self._woken.set()

    def save_now(self) -> None:
        """Call it before the state is replaced. A stop may follow before the next round."""
        self._save()

    def close(self, *, saves: bool) -> None:
        """Any thread may call it."""
        self._closed.set()
        self._woken.set()
        self._thread.join()
        if saves:
            self._save()

    def save_copy(self, saved: SavedRun) -> None:
        """Write a run that has come from another machine. Any thread may call it."""
        with self._file:
            if not self._closed.is_set():
                self._write(saved, lambda _: None)

    def remove(self) -> None:
        """Delete the file, and write no further one."""
        self.close(saves=False)
        with self._file:
            self._path.unlink(missing_ok=True)

    def _save_when_due(self) -> None:
        while not (self._woken.wait(_POLL_SECONDS) and self._closed.is_set()):
            self._woken.clear()
            afterward, self._after_urgent = self._after_urgent, None
            if afterward is not None and not self._save(afterward):
                afterward(self._path)
            if self._closed.is_set():
                return
            if os.path.exists(self._request):
                self._due_at = self._allowed_at
            if time.monotonic() >= min(self._due_at, self._blocked_at) and not self._save() and self.is_due:
                self.on_overdue()

    def _save(self, afterward: Callable[[Path], None] = lambda _: None) -> bool:
        """Return whether it has tried to write a state.

        Inside a round, that is the state before it. Some of the weights may have the round's update already.
        """
        with self._file, ExitStack() as reading, suppress(_Changed):
            if is_between_rounds := self._weights.acquire(timeout=_ROUND_SECONDS):
                reading.callback(self._weights.release)
            elif time.monotonic() < self._blocked_at and not self._closed.is_set():
                return False
            begun = time.monotonic()
            state = self._state
            if not state.round or state is self._saved or (saved := self._snapshot(state)) is None:
                return False
            self._blocked_at = math.inf
            before = "" if is_between_rounds else checksum(b"", saved.tensors)

            def on_read(file: Path) -> None:
                reading.close()  # (rounds wait for the copy into the page cache, not for the disk)
                if before and checksum(b"", saved.tensors) != before:
                    raise _Changed
                afterward(file)

            self._write(saved, on_read)
            now = time.monotonic()
            self.seconds = seconds = now - begun + self._estimate_copy()
            self._first_save_at = min(self._first_save_at, now)
            self._due_at = now + pause_after_save(seconds, now - self._first_save_at, self._is_replicated)
            self._allowed_at = now + seconds / _MAX_BUSY
            with suppress(OSError):
                self._request.unlink()
            return True
        return False

    def _write(self, saved: SavedRun, on_read: Callable[[Path], None]) -> None:
        try:
            for unfinished in self._path.parent.glob(f".{self._path.name}.*"):
                unfinished.unlink()
            write_run(self._path, saved, on_read)
            if self.former not in (None, self._path):
                self.former.unlink(missing_ok=True)
                shutil.rmtree(self.former.with_name(SCRIPT_FOLDER), ignore_errors=True)
            self._saved = saved.header.state
            self._has_failed = False
        except OSError as e:
            if not self._has_failed:
                logger.warning(
                    f"this machine cannot save the run in {self._path.parent} ({e.strerror}). It trains on and tries "
                    f"again; make room for {sum(x.nbytes for x in saved.tensors) / 1e6:,.1f} MB"
                )
            self._has_failed = True
        self.after_write(None if self._has_failed else saved)
