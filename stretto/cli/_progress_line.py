"""One line at the bottom of a terminal with the progress of the whole run. The output of the agents passes above it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from stretto.launch.display import Display, count_columns, has_terminal
from stretto.launch.process_poller import LineHandler
from stretto.monitoring.follow import Tail
from stretto.monitoring.run_state import Run
from stretto.monitoring.snapshot import ProgressSnapshot

_INTERVAL: Final = 0.5


@contextmanager
def progress_line(event_log: Path | None, display: Display, *, from_end: bool = False) -> Iterator[LineHandler]:
    """Shows the line while the context is open, and yields a function that shows other lines above it.

    Args:
        event_log: None for no line.
        from_end: whether the events that are in the log already belong to other runs.
    """
    if event_log is None or not has_terminal():
        yield display.show
        return
    stop = threading.Event()
    tail = Tail(event_log, from_end=from_end)

    def follow() -> None:
        run = Run("")
        while not stop.wait(_INTERVAL):
            for event in tail.read_lines():
                run.add_line(event)
            progress = run.progress()
            display.set_progress(describe(progress, count_columns()) if progress.step else "")

    thread = threading.Thread(target=follow, name="stretto-progress", daemon=True)
    thread.start()
    try:
        yield display.show
    finally:
        stop.set()
        thread.join()
        tail.close()
        display.set_progress("")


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
