"""Tells the user what takes long outside the training steps, how far it is, and how much time is left.

Code names its phases, which costs next to nothing. Inside :func:`reporting`, a thread logs the innermost one. So quick
phases stay silent, and a single long call into a library does not.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from stretto.core.logging import logger
from stretto.monitoring.snapshot import format_duration

_QUIET_SECONDS: Final = 2.0
_LINE_INTERVAL: Final = 5.0
_POLL_SECONDS: Final = 0.25


@dataclass(eq=False, slots=True)
class Phase:
    """Work of which ``done`` of ``total`` units are finished. The total is 0 if it is not known."""

    name: str
    total: int
    began: float
    done: int = 0

    def describe(self, now: float) -> str:
        seconds = now - self.began
        if not 0 < self.done <= self.total:
            return f"{self.name}: {format_duration(seconds)} so far"
        left = seconds * (self.total - self.done) / self.done
        return f"{self.name}: {100 * self.done // self.total} %, {format_duration(left)} left"


_open: list[Phase] = []


@contextmanager
def phase(name: str, total: int = 0) -> Iterator[Phase]:
    """Names the work inside the context, which may count what it has done."""
    _open.append(current := Phase(name, total, time.monotonic()))
    try:
        yield current
    finally:
        _open.remove(current)


def tracked[T](items: Iterable[T], name: str, total: int) -> Iterator[T]:
    """Yields ``total`` items as the units of a phase."""
    with phase(name, total) as current:
        for item in items:
            yield item
            current.done += 1


@contextmanager
def reporting() -> Iterator[None]:
    """Logs long phases while the context is open."""
    stop = threading.Event()
    thread = threading.Thread(target=_report, args=(stop,), name="stretto phases", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _report(stop: threading.Event) -> None:
    pause = _POLL_SECONDS
    while not stop.wait(pause):
        phases = _open.copy()
        now = time.monotonic()
        is_long = bool(phases) and now - phases[0].began >= _QUIET_SECONDS
        if is_long:
            logger.info("%s", phases[-1].describe(now))
        pause = _LINE_INTERVAL if is_long else _POLL_SECONDS
