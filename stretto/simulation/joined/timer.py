"""Lets the thread of a simulated machine wait in virtual time."""

from __future__ import annotations

from collections.abc import Callable

from stretto.simulation.process import SimulatedProcess
from stretto.simulation.script_thread import ScriptThread


class Timer:
    """The clock of one process."""

    def __init__(self, process: SimulatedProcess, thread: ScriptThread) -> None:
        self._process = process
        self._clock = process.cluster.clock
        self._thread = thread
        self._is_over: Callable[[], bool] = bool

    @property
    def now(self) -> float:
        return self._clock.now

    def sleep(self, seconds: float, until: Callable[[], bool] = bool) -> None:
        """Wait at most this long. Whoever makes ``until()`` true calls :meth:`notify`."""
        if seconds > 0 and not until():
            deadline = self.now + seconds
            self._is_over = lambda: self.now >= deadline or until()
            self._clock.at(deadline, self._process, self._wake)
            self._thread.wait()

    def notify(self) -> None:
        self._clock.after(0.0, self._process, self._wake)

    def _wake(self) -> None:
        if self._is_over():
            self._is_over = bool
            self._thread.resume()
