"""``stretto watch``: shows the live state of a run, in the terminal or as a web page."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from http.client import HTTPException
from typing import Final
from urllib.request import Request, urlopen

import click
import msgspec
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from stretto.cli import _event_logs, _output, _runs_on_hosts
from stretto.cli._machine_table import describe_training, draw_loss, show_machines
from stretto.cli._safety import SafetyNote
from stretto.core.decoding import decode_json
from stretto.core.redaction import redact
from stretto.errors import DataError, NetworkError
from stretto.monitoring import AgentSnapshot, Run, RunServer, Snapshot, Tail, serve
from stretto.monitoring.events import OBSERVED_LOSS

_UPDATE_INTERVAL: Final = 0.5
_LINE_INTERVAL: Final = 5.0
"""Seconds between two lines where the output is no terminal."""
_COLOURS: Final = {"computing": "blue", "data": "yellow", "codec": "magenta", "wire": "cyan", "members": "white"}
_WAITING_COLOURS: Final = ("red", "green", "dark_orange", "deep_pink2", "yellow4", "slate_blue1")
"""For the agents that others wait for."""
_NARROW: Final = 72
"""Terminals with fewer columns get a table with fewer columns."""


@click.command()
@click.argument("run", required=False)
@click.option("--web", is_flag=True, help="Serve a web page and print its address.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to serve on; 0.0.0.0 means all.")
@click.option("--port", default=0, help="Port to serve on. [default: any free port]")
@_runs_on_hosts.finding_options
def watch(run: str | None, web: bool, host: str, port: int, hosts: str | None, ssh: str | None) -> None:
    """Show the live state of RUN: its progress and loss, the speed of each machine or agent, and failures.

    RUN is an event log, part of the name of a run, or the address of a page that `stretto watch --web`
    or `stretto run --web` serves. The default is the newest run. Ctrl-C stops watching; the run continues.
    """
    console = _output.console(None)
    if run is not None and run.startswith(("http://", "https://")):
        _show(console, lambda: _fetch(run))
        return
    with _runs_on_hosts.event_log(run, hosts, ssh) as (name, path), SafetyNote(name).following() as note:
        source = RunServer(Run(name), Tail(path), amend=note.add_to)
        if not web:
            _show(console, source.snapshot)
            return
        with serve(source, host, port, _event_logs.page_token()) as address:
            console.print(f"watch {name} at {address} (Ctrl-C stops the server)")
            while True:
                time.sleep(_UPDATE_INTERVAL)


def _fetch(address: str) -> Snapshot:
    """Reads the state of a run from a page that is served elsewhere."""
    base, _, query = address.partition("?")
    url = f"{base.rstrip('/')}/picture" + (f"?{query}" if query else "")
    try:
        with urlopen(Request(url), timeout=10) as answer:
            return decode_json(answer.read(), Snapshot)
    except (OSError, HTTPException, ValueError) as e:
        reason = redact(address, str(getattr(e, "reason", e)))
        raise NetworkError(f"cannot read {redact(address)} ({reason}); the run may have ended") from None
    except msgspec.DecodeError as e:
        raise DataError(f"{redact(address)} is not a page of stretto; give the address that stretto printed") from e


def _show(console: Console, read: Callable[[], Snapshot]) -> None:
    """Shows the state of the run until it ends."""
    if not console.is_terminal or console.is_dumb_terminal:
        _print_lines(console, read)
        return
    console.soft_wrap = False  # (a live view cuts the lines that it does not wrap itself)
    snapshot = read()
    with Live(console=console, auto_refresh=False, vertical_overflow="crop") as live:
        while True:
            live.update(screen(snapshot, console.width), refresh=True)
            if snapshot.ended:
                return
            time.sleep(_UPDATE_INTERVAL)
            snapshot = read()


def _print_lines(console: Console, read: Callable[[], Snapshot]) -> None:
    """Prints each event, and a summary line every few seconds, until the run ends."""
    last, printed_at = None, -_LINE_INTERVAL
    while True:
        snapshot = read()
        events = [event for event in snapshot.happenings if event.kind != "saved"]
        for event in events[events.index(last) + 1 if last in events else 0 :]:
            console.print(f"{event.at:8.1f} s  {event.what}")
            last = event
        if snapshot.ended or snapshot.seconds - printed_at >= _LINE_INTERVAL:
            is_first, printed_at = printed_at < 0, snapshot.seconds
            console.print(f"{snapshot.seconds:8.1f} s  {_summary(snapshot)}")
            if snapshot.joined is not None and (is_first or snapshot.ended):
                console.print(show_machines(snapshot.joined.now))
                if snapshot.joined.safety:
                    console.print(snapshot.joined.safety)
            if snapshot.slow:
                console.print(f"{'':12}slowed down: {snapshot.slow}")
        if snapshot.ended:
            return
        time.sleep(_UPDATE_INTERVAL)


def _summary(snapshot: Snapshot) -> str:
    if (joined := snapshot.joined) is not None:
        silence = f"; no news for {joined.silent_seconds:,.0f} s, see stretto status" if joined.silent_seconds else ""
        return describe_training(joined.now, snapshot.progress) + silence
    loss = f", loss {snapshot.loss[-1][2]:.4g}" if snapshot.loss else ""
    strategy = snapshot.strategy or "training has not started"
    if snapshot.returns:
        return f"{strategy}: return {snapshot.returns[-1][2]:.4g}, {snapshot.speed:,.0f} environment steps/s"
    epoch, left = (
        f", {text}" if text else ""
        for text in (snapshot.progress.describe_epoch(), snapshot.progress.describe_time_left())
    )
    return f"{strategy}: step {snapshot.step:,}{epoch}{loss}, {snapshot.speed:,.0f} samples/s{left}"


def screen(snapshot: Snapshot, width: int) -> Group:
    """Returns what a terminal of ``width`` columns shows."""
    title = Text.assemble(
        (snapshot.name, "bold"),
        f"  {snapshot.seconds:,.0f} s",
        "  failed" if snapshot.failed else "  ended" * snapshot.ended,
    )
    members = _show_agents(snapshot, width) if snapshot.joined is None else show_machines(snapshot.joined.now)
    below = [Text(f"{event.at:7.1f} s  {event.what}", style="dim") for event in snapshot.happenings[-4:]]
    if snapshot.joined is not None:
        below.insert(0, Text(draw_loss(snapshot.loss)))
        if snapshot.joined.safety:
            below.insert(0, Text(snapshot.joined.safety, style="" if snapshot.joined.has_recent_backup else "yellow"))
    if snapshot.damaged:
        below.append(Text(f"skipped {snapshot.damaged} damaged lines of the event log", style="red"))
    return Group(title, Text(_summary(snapshot)), members, *below)


def _show_agents(snapshot: Snapshot, width: int) -> Group:
    parts: list[Text | Table] = []
    if latest := [
        f"{m.name} {m.points[-1][2]:.4g}" for m in snapshot.metrics[:12] if m.points and m.name != OBSERVED_LOSS
    ]:
        parts.append(Text(", ".join(latest)))
    if snapshot.slow:
        parts.append(Text(f"slowed down: {snapshot.slow}", style="red"))
    parts.append(_table(snapshot.agents, width))
    names = list(dict.fromkeys(name for agent in snapshot.agents for name in agent.lately))
    legend = Text()
    for name in names:
        legend.append("■ ", style=_colour(name))
        legend.append((name if name in _COLOURS else f"waiting for {name}") + "  ")
    parts.append(legend)
    if snapshot.staleness:
        pushes, late = sum(snapshot.staleness.values()), sum(k * n for k, n in snapshot.staleness.items())
        parts.append(Text(f"staleness in pushes: mean {late / pushes:.1f}, maximum {max(snapshot.staleness)}"))
    return Group(*parts)


def _colour(part: str) -> str:
    number = part.removeprefix("agent ")
    return _COLOURS.get(part) or _WAITING_COLOURS[int(number) % len(_WAITING_COLOURS) if number.isdecimal() else 0]


def _table(agents: list[AgentSnapshot], width: int) -> Table:
    narrow = width < _NARROW
    table = Table(box=None, pad_edge=False)
    table.add_column("agent", justify="right", style="cyan")
    host_width = max((len(agent.host_name) for agent in agents), default=0)
    if host_width:
        table.add_column("host")
    for name in ("step", "steps/s") if narrow else ("step", "steps/s", "sent/s", "memory"):
        table.add_column(name, justify="right")
    table.add_column("time spent")
    columns = max(10, width - (26 if narrow else 48) - (max(4, host_width) + 2 if host_width else 0))
    for agent in agents:
        numbers = [f"{agent.step:,}", f"{agent.speed:.3g}"]
        if not narrow:
            numbers += [_output.megabytes(agent.sent), _output.megabytes(agent.memory)]
        bar = _bar(agent, columns) if agent.state in ("trains", "left") else Text(agent.state, style="red")
        table.add_row(str(agent.label), *([Text(agent.host_name)] if host_width else []), *numbers, bar)
    return table


def _bar(agent: AgentSnapshot, columns: int) -> Text:
    """Returns a bar whose parts are as long as the agent spent on each activity.

    Each cell also has the first letter of the activity (W for waiting), so that the bar can be read without colors.
    """
    total, bar = sum(agent.lately.values()) or 1.0, Text()
    for name, cells in _cells(agent, total, columns):
        letter = "W" if name.startswith("agent") else name[0]
        bar.append(letter * cells, style=f"on {_colour(name)}")
    return bar


def _cells(agent: AgentSnapshot, total: float, columns: int) -> Iterator[tuple[str, int]]:
    """Yields each activity and its number of cells; rounding errors do not add up."""
    start, seconds = 0, 0.0
    for name, duration in agent.lately.items():
        seconds += duration
        end = round(columns * seconds / total)
        yield name, end - start
        start = end
