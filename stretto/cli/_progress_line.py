"""One line at the bottom of a terminal with the progress of the whole run. The output of the agents passes above it."""

from __future__ import annotations

import os
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from stretto.launch.process_poller import LineHandler
from stretto.monitoring.follow import Tail
from stretto.monitoring.run_state import Run
from stretto.monitoring.snapshot import ProgressSnapshot

_INTERVAL: Final = 0.5
_ERASE: Final = "\r\x1b[K"


def has_terminal() -> bool:
    """Returns whether there is a terminal for the line. In a pipeline another program, such as tee, may write to it."""
    if not sys.stderr.isatty() or os.environ.get("TERM", "dumb") == "dumb":
        return False
    return sys.stdout.isatty() or stat.S_ISREG(os.fstat(1).st_mode)


@contextmanager
def progress_line(event_log: Path | None, show: LineHandler, *, from_end: bool = False) -> Iterator[LineHandler]:
    """Shows the line while the context is open, and yields a function that shows other lines above it.

    Args:
        event_log: None for no line.
        show: shows another line.
        from_end: whether the events that are in the log already belong to other runs.
    """
    if event_log is None or not has_terminal():
        yield show
        return
    line, stop = _Line(show), threading.Event()
    tail = Tail(event_log, from_end=from_end)

    def follow() -> None:
        run = Run("")
        while not stop.wait(_INTERVAL):
            for event in tail.read_lines():
                run.add_line(event)
            line.set_progress(run.progress())

    thread = threading.Thread(target=follow, name="stretto-progress", daemon=True)
    thread.start()
    try:
        yield line.show_above
    finally:
        stop.set()
        thread.join()
        tail.close()
        line.set_progress(None)


class _Line:
    """The last line of the terminal."""

    def __init__(self, show: LineHandler) -> None:
        self._show, self._lock, self._text = show, threading.Lock(), ""

    def set_progress(self, progress: ProgressSnapshot | None) -> None:
        with self._lock, suppress(OSError):  # (the terminal may be closed)
            is_shown = progress is not None and progress.step > 0 and os.tcgetpgrp(2) == os.getpgrp()
            text = describe(progress, os.get_terminal_size(2).columns or 80) if progress and is_shown else ""
            if text != self._text:
                self._text = text
                _write(_ERASE + text)

    def show_above(self, line: str, is_error: bool) -> None:
        with self._lock:
            if self._text:
                _write(_ERASE)
            self._show(line, is_error)
            if self._text:
                _write(self._text)


def _write(text: str) -> None:
    with suppress(OSError):
        sys.stderr.write(text)
        sys.stderr.flush()


def describe(progress: ProgressSnapshot, columns: int) -> str:
    """Returns the line. In a narrow terminal it leaves out the speed first: a line that wraps could not be erased."""
    parts = {
        "step": f"step {progress.step:,}",
        "epoch": progress.describe_epoch(),
        "loss": "" if progress.loss is None else f"loss {progress.loss:.4g}",
        "speed": f"{progress.speed:{',.0f' if progress.speed >= 10 else '.2g'}} {progress.unit}/s",
        "agents": f"{progress.present} of {progress.agents} {progress.members}",
        "left": progress.describe_time_left(),
    }
    for name in ("speed", "epoch", "left", "agents"):
        if len(" | ".join(filter(None, parts.values()))) >= columns:
            del parts[name]
    return " | ".join(filter(None, parts.values()))[: columns - 1]
