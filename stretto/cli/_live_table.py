"""Shows the progress of a training: a live table on a terminal, and plain lines elsewhere."""

from __future__ import annotations

from statistics import fmean
from types import TracebackType
from typing import Protocol, Self

from rich.console import Console
from rich.live import Live
from rich.table import Table

from stretto.cli._output import megabytes, percent
from stretto.monitoring.snapshot import format_duration
from stretto.workloads.result import Progress

LINE_INTERVAL = 5.0
"""Seconds between two plain lines while the accuracy does not change."""


class ProgressView(Protocol):
    """A context manager that shows progress messages while it is open."""

    def show(self, progress: Progress) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None: ...


def progress_view(console: Console, title: str, agents: int) -> ProgressView:
    """Returns a live table if ``console`` is a terminal that can redraw, and plain lines otherwise."""
    if console.is_terminal and not console.is_dumb_terminal:
        return LiveTable(console, title, agents)
    return PlainLines(console, title, agents)


class LiveTable:
    """A table with one row for each agent, redrawn several times a second."""

    def __init__(self, console: Console, title: str, agents: int) -> None:
        self.title = title
        self.latest: dict[int, Progress] = {}
        self.agents = agents
        self.time_left = ""
        self.live = Live(get_renderable=self.table, console=console, refresh_per_second=8)

    def show(self, progress: Progress) -> None:
        self.latest[progress.rank] = progress
        self.time_left = _time_left(progress)

    def table(self) -> Table:
        table = Table(
            title=self.title + self.time_left, title_justify="left", title_style="bold", box=None, pad_edge=False
        )
        table.add_column("agent", justify="right", style="cyan")
        for name in ("epoch", "step", "samples/s", "loss", "accuracy", "sent", "waiting"):
            table.add_column(name, justify="right")
        for rank in range(self.agents):
            table.add_row(str(rank), *(_cells(self.latest[rank]) if rank in self.latest else ["…"] * 7))
        return table

    def __enter__(self) -> Self:
        self.live.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.live.stop()


class PlainLines:
    """Prints a line when the accuracy changes, and otherwise every :data:`LINE_INTERVAL` seconds."""

    def __init__(self, console: Console, title: str, agents: int) -> None:
        self.console = console
        self.title = title
        self.agents = agents
        self.accuracy: float | None = None
        self.printed_at = 0.0
        self.speeds: dict[int, float] = {}
        self.sent: dict[int, int] = {}

    def show(self, progress: Progress) -> None:
        self.speeds[progress.rank] = _speed(progress)
        self.sent[progress.rank] = progress.sent_training
        elapsed = progress.seconds - self.printed_at
        accuracy_changed = progress.accuracy != self.accuracy and elapsed > LINE_INTERVAL / 10
        if progress.rank or not (accuracy_changed or elapsed > LINE_INTERVAL):
            return
        self.accuracy, self.printed_at = progress.accuracy, progress.seconds
        accuracy = "" if progress.accuracy is None else f", accuracy {percent(progress.accuracy)}"
        self.console.print(
            f"{progress.seconds:6.1f} s  epoch {progress.epoch}, step {progress.step}, loss {progress.loss:.3f}"
            f"{accuracy}, {sum(self.speeds.values()):,.0f} samples/s, "
            f"each agent sent {megabytes(fmean(self.sent.values()))}{_time_left(progress)}"
        )

    def __enter__(self) -> Self:
        self.console.print(self.title)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        return None


def _time_left(p: Progress) -> str:
    return "" if p.seconds_left is None else f"; {int(100 * p.done)} % done, {format_duration(p.seconds_left)} left"


def _cells(p: Progress) -> list[str]:
    return [
        str(p.epoch),
        str(p.step),
        f"{_speed(p):,.0f}",
        f"{p.loss:.3f}",
        "…" if p.accuracy is None else percent(p.accuracy),
        megabytes(p.sent_training),
        percent(min(1.0, p.waiting / (p.seconds - p.earlier)) if p.seconds > p.earlier else 0.0),
    ]


def _speed(p: Progress) -> float:
    """Returns the agent's samples per second in this session, without earlier sessions of a resumed run."""
    seconds = p.seconds - p.earlier
    return p.samples / seconds if seconds > 0 else 0.0
