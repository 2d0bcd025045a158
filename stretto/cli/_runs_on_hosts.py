"""Options of the commands for a run on several hosts, and the event logs of all its hosts as one."""

from __future__ import annotations

import contextlib
import math
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

import click

from stretto.cli import _event_logs, _progress_line, _tracking
from stretto.errors import DataError
from stretto.joined.hosts.home_backup import follow_with_backup
from stretto.joined.hosts.unfinished import describe_resuming, needs_resume
from stretto.launch.display import Display, has_terminal
from stretto.launch.hosts.client import RunClient
from stretto.launch.hosts.launcher import attach, find_run
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import known_runs
from stretto.monitoring.events import Event, parse_event
from stretto.monitoring.follow import read_event

_Command = Callable[..., Any]
_LAST_EVENTS_SECONDS = 2.0
_SILENT_HOST_SECONDS = 3.0


def say(line: str) -> None:
    click.echo(f"stretto: {line}", err=True)


def finding_options(command: _Command) -> _Command:
    """Adds the options that find a run which this machine does not know."""
    hosts = click.option(
        "--hosts", metavar="HOST", help="A host of the run. Needed if the run was started from another machine."
    )
    ssh = click.option("--ssh", help="The ssh command, with its options. [default: the run's ssh command]")
    return hosts(ssh(command))


def all_output_option(command: _Command) -> _Command:
    return click.option(
        "--all-output",
        is_flag=True,
        help="Show every line of every joined machine, and all details of the run. [default: the leader's "
        "output, and the errors of the others; with an invitation, this machine's output]",
    )(command)


def destination_option(command: _Command) -> _Command:
    """Adds the option that names another folder for the result, as an absolute path."""
    return click.option(
        "--fetch-to",
        metavar="DIR",
        callback=lambda _, __, text: Path(os.path.abspath(os.path.expanduser(text))) if text else None,
        help="For a run of join --hosts: the folder on this machine that gets the result. [default: that of --output]",
    )(command)


@contextlib.contextmanager
def event_log(name: str | None, hosts: str | None, ssh: str | None) -> Iterator[tuple[str, Path]]:
    """Yields the name and the event log of a run, here or on hosts; see :func:`stretto.cli._event_logs.find`."""
    run = find_run(name, hosts, ssh) if hosts is not None else _run_on_hosts(name)
    if run is None:
        path = _event_logs.find(name)
        yield path.stem, path
    else:
        with gathered_events(run, ssh) as path:
            yield run.display_name, path


def _run_on_hosts(name: str | None) -> Run | None:
    """Returns the newest run with this name, if that is a run on hosts. Names begin with the time of the start."""
    run = next((run for run in known_runs() if run.is_called(name or "")), None)
    if run is None or (name is not None and Path(name).is_file()):
        return None
    with contextlib.suppress(DataError):
        return run if run.name > _event_logs.find(name).name else None
    return run


def follow(
    run: Run,
    display: Display,
    ssh: str | None = None,
    *,
    is_new: bool = False,
    serve: Callable[[Path], contextlib.AbstractContextManager[object]] | None = None,
) -> int:
    """Shows the output and the progress of a run until it ends, and writes its trackers' files; returns the exit code.

    Args:
        serve: serves a page of the events in a file, while its context is open.
    """
    targets = run.job.options.track_here
    show = display.show
    with display, contextlib.ExitStack() as stack:
        if targets or serve or has_terminal():
            readers = stack.enter_context(contextlib.ExitStack())  # (they end when the last events have come)
            events = stack.enter_context(gathered_events(run, ssh, is_new=is_new, kept_by=readers))
            readers.enter_context(_progress_line.progress_line(events, display))
            readers.enter_context(_tracking.tracking(events, targets, show))
            if serve is not None:
                readers.enter_context(serve(events))
        return follow_with_backup(
            run,
            ssh,
            lambda: attach(run, display, ssh, is_new=is_new, advise=describe_resuming, needs_resume=needs_resume),
            display.say,
        )


@contextlib.contextmanager
def gathered_events(
    run: Run, ssh: str | None, *, is_new: bool = False, kept_by: contextlib.ExitStack | None = None
) -> Iterator[Path]:
    """Yields a temporary file with the events of all hosts. It grows as long as the context is open.

    Args:
        kept_by: keeps the file after that. The last events of a run that has ended are then awaited for a moment.
    """
    stop = threading.Event()
    with contextlib.ExitStack() as stack:
        file = (kept_by or stack).enter_context(
            tempfile.TemporaryFile(buffering=0)
        )  # without a name, so that no signal leaves it
        client = stack.enter_context(RunClient(run, ssh, stream="events.jsonl"))
        if not is_new:
            for lines in catch_up(client):
                _write(file, lines)
            for error in () if _has_whole_run(client) else client.errors.values():
                say(f"some events are missing. {error}")

        def gather() -> None:
            while not stop.is_set():
                _write(file, client.receive())
            deadline = time.monotonic() + _LAST_EVENTS_SECONDS * (kept_by is not None)
            while not client.is_over and time.monotonic() < deadline:
                _write(file, client.receive())

        thread = threading.Thread(target=gather, name="stretto-events", daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield Path(f"/proc/self/fd/{file.fileno()}")


def catch_up(client: RunClient) -> Iterator[list[tuple[int, str]]]:
    """Yields the lines that the hosts have so far. A dead host is not awaited if another one knows the whole run."""
    deadline = math.inf
    while not client.is_current and time.monotonic() < deadline:
        yield client.receive()
        if _has_whole_run(client):
            deadline = min(deadline, time.monotonic() + _SILENT_HOST_SECONDS)


def _has_whole_run(client: RunClient) -> bool:
    """Under ``stretto join``, each machine that takes part has the events of all."""
    run = client.run
    members = [one for index, one in client.awaited.items() if index in run.present and run.hosts[index].agents]
    return bool(run.job.command) and any(one.is_current and (one.is_running or one.knows_outcome) for one in members)


def _write(file: IO[bytes], lines: list[tuple[int, str]]) -> None:
    file.write("".join(f"{line}\n" for _, line in lines).encode())


def read_events(client: RunClient) -> list[Event]:
    """Returns the known events of all hosts, the earliest first."""
    lines = [line for found in catch_up(client) for _, line in found]
    events = []
    for event in filter(None, (read_event(line.encode()) for line in lines)):
        with contextlib.suppress(ValueError):
            events.append(parse_event(event))
    return sorted(filter(None, events), key=lambda event: event.wall)
