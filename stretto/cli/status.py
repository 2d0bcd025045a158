"""``stretto status``: shows the state of a run on several hosts."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

import click
from rich.console import Console
from rich.table import Table

from stretto.cli import _options, _output, _runs_on_hosts
from stretto.cli._machine_table import describe_training, draw_loss, show_machines
from stretto.cli._safety import safety_of
from stretto.joined.hosts.unfinished import describe_resuming
from stretto.joined.result.collecting import describe_whereabouts
from stretto.launch.hosts import launcher
from stretto.launch.hosts.client import Contact, RunClient
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import Line, host_folders, known_runs, may_be_running
from stretto.monitoring.events import Event, Host, HostBack, HostLost, Pulse, Training
from stretto.monitoring.host_changes import HostChanges
from stretto.monitoring.joined_run import JoinedRun, end_machines
from stretto.monitoring.overview import Overview

_RECENT_BYTES: Final = 1 << 16
_TIMELINE_BYTES: Final = 1 << 22
"""About an hour of a joined run, or more."""
_SHOWN_CHANGES: Final = 10
_STALLED_SECONDS: Final = 30.0
"""After so long without a step, the status has the latest messages of the hosts."""
_MESSAGES_PER_HOST: Final = 2
_SIGNAL_CODES: Final = (str(128 + signal.SIGINT), str(128 + signal.SIGTERM))
_ERROR: Final = re.compile(r"\d+\| [\w.]*(Error|Exception)\b")


@click.command()
@click.argument("run", required=False)
@_runs_on_hosts.finding_options
@_options.json
def status(run: str | None, hosts: str | None, ssh: str | None, json: str | None) -> None:
    """Show whether RUN is still running, its progress, and the state of each host.

    RUN is part of the name of a run, except of --local. The default is the newest, but one that runs goes first.
    """
    _output.check_json(json)
    found = launcher.find_run(run, hosts, ssh, prefers_running=True)
    size = _TIMELINE_BYTES if found.job.command else _RECENT_BYTES
    with RunClient(found, ssh, stream="events.jsonl", offset=-size, waits_for_all=False) as client:
        events = _runs_on_hosts.read_events(client)
    pulse = next((event for event in reversed(events) if isinstance(event, Pulse)), None)
    found, console = client.run, _output.console(json)
    state, description = _state(client)
    console.print(f"{found.display_name} {description}")
    if found.outcome is not None and found.outcome.cause:
        console.print(f"{_find_error(found.outcome.cause)}; see stretto logs")
    step, stepped_at = (pulse.step, pulse.wall) if pulse else (None, 0.0)
    now = Overview()
    if any(isinstance(event, Training) for event in events):
        now, stepped_at = _show_training(console, events, "stopped" if _was_stopped_here(found) else state)
        step = now.step
    elif pulse is not None:
        loss = f", loss {pulse.loss:.4g}" if pulse.loss is not None else ""
        console.print(f"step {pulse.step:,}{loss}, at {_clock(pulse.wall)}")
    rows = [_row(found, index, contact) for index, contact in client.contacts.items() if index not in found.removed]
    _name_machine_states(rows, events)
    table = Table("host", "state", box=None, pad_edge=False)
    for row in rows:
        agents = ", ".join(
            doing if found.job.command else f"agent {label} {doing}" for label, doing in row["agents"].items()
        )
        table.add_row(row["name"], agents or row["state"])
    is_empty = state == "failed" and (found.outcome is None or found.outcome.is_before_training)
    if not is_empty:
        console.print(table)
    if (safety := None if is_empty else safety_of(found)) is not None:
        console.print(safety.text, style=None if safety.is_recent else "yellow", soft_wrap=True)
    if state == "unknown" and (advice := describe_resuming(found)):
        console.print(advice, soft_wrap=True)
    if whereabouts := describe_whereabouts(found):
        console.print(whereabouts, soft_wrap=True)
    for line in _explain_waiting(found, ssh, stepped_at) if state == "running" and found.has_begun else ():
        console.print(line, soft_wrap=True)
    if others := [other.display_name for other in known_runs() if may_be_running(other) and other.name != found.name]:
        console.print(f"other runs that may be running: {', '.join(others)}")
    _output.write_json(
        json,
        {
            "name": found.display_name,
            "state": state,
            "step": step,
            "safe_step": safety.step if safety else None,
            "backup_age": safety.age if safety else None,
            "model": now.fidelity,
            "hosts": rows,
        },
    )


def _find_error(cause: Sequence[str]) -> str:
    """Returns the line that says most about a failure."""
    errors = (line for line in reversed(cause) if _ERROR.match(line) and not cause[0].startswith("stretto: "))
    return next(errors, cause[0]).removeprefix("stretto: ")


def _name_machine_states(rows: list[dict[str, Any]], events: list[Event]) -> None:
    """A supervisor takes each running machine of ``stretto join`` for one that trains."""
    now = next(
        (event.overview for event in reversed(events) if isinstance(event, Training) and event.overview.round), None
    )
    if now is None:
        return
    states = {machine.label: machine.state for machine in now.machines}
    for agents in (row["agents"] for row in rows):
        for label in (label for label, doing in agents.items() if doing == "training"):
            agents[label] = states.get(label, "spare" if now.spares else "starting")


def _show_training(console: Console, events: list[Event], state: str) -> tuple[Overview, float]:
    """Prints a run of ``stretto join``. Returns its overview, and until when its scripts may have made steps."""
    joined, stepped_at = JoinedRun(), 0.0
    overviews = [event for event in events if isinstance(event, Training)]
    for event in overviews:
        before = sum(row.step for row in joined.latest.machines)
        if joined.add(event, event.wall) and before != sum(row.step for row in joined.latest.machines):
            stepped_at = event.wall - (event.overview.age or 0.0) + event.overview.pause
    now = joined.latest
    if state != "running":
        now = end_machines(now, "unknown" if state in ("interrupted", "unknown") else "stopped")
    console.print(f"{describe_training(now, joined.progress())}, at {_clock(overviews[-1].wall)}")
    console.print(show_machines(now))
    if not console.options.ascii_only and (curve := draw_loss(joined.loss.points)):
        console.print(curve)
    _show_timeline(console, joined, events)
    console.print()
    return now, stepped_at


def _show_timeline(console: Console, joined: JoinedRun, events: list[Event]) -> None:
    hosts = HostChanges()
    for event in events:
        if isinstance(event, Host | HostLost | HostBack):
            hosts.add(event, event.wall)
    if timeline := joined.timeline(hosts.events):
        console.print("\nthe latest events (stretto report has all):")
    for change in timeline[-_SHOWN_CHANGES:]:
        console.print(f"{_clock(change.at)}  {change.what}")


def _clock(wall: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(wall))


def _state(client: RunClient) -> tuple[str, str]:
    """Returns the state of the run as a word, and as the words that follow its name."""
    run = client.run
    if run.outcome is not None:
        return run.outcome.kind, launcher.describe_outcome(run)
    if any(contact.is_running for contact in client.contacts.values()):
        restarts = run.attempt.restarts.deaths
        return "running", "is running" + (f"; restarts from the checkpoint: {restarts}" if restarts else "")
    if run.is_invited and any(folder.read_note("untrained") for folder in host_folders(run.name).values()):
        return "failed", "has failed before it began to train; stretto logs shows why"
    if _was_stopped_here(run):
        return "interrupted", "was stopped; its stretto join command with --resume continues it"
    if run.is_invited:
        return "interrupted", "is not running on this machine; its stretto join command with --resume returns to it"
    if client.errors:
        return "unknown", "is running on no host that can be reached"
    return "interrupted", "was interrupted on all hosts; stretto attach starts it again"


def _was_stopped_here(run: Run) -> bool:
    """Returns whether a signal has ended the only machine of a run."""
    codes = (folder.read_note("exit") for folder in host_folders(run.name).values() if not folder.is_running)
    return run.is_invited and run.size == 1 and any(code in _SIGNAL_CODES for code in codes)


def _row(run: Run, index: int, contact: Contact) -> dict[str, Any]:
    if index in run.vacant:
        state = "has not arrived"
    elif run.is_invited and run.outcome is None and not contact.is_running:
        state = "has stopped" if _was_stopped_here(run) else "is not in contact"
    elif contact.has_left and run.outcome is None:
        state = "has left on a signal; stretto add brings it back"
    elif index not in run.present and not contact.is_running:
        state = "is gone; the run does not wait for it"
    elif contact.error is not None:
        state = f"cannot be reached ({contact.error.reason})"
    elif contact.is_running:
        state = "waits for the other hosts" if run.hosts[index].agents else "votes"
    elif not contact.is_current:
        state = "has not answered yet"
    else:
        state = "ended" if run.outcome is not None else "has no supervisor; stretto attach starts one"
    agents = {agent.label: agent.state for agent in contact.status.agents} if contact.status is not None else {}
    return {"name": run.hosts[index].name, "state": "has agents" if agents else state, "agents": agents}


def _explain_waiting(run: Run, ssh: str | None, since: float) -> list[str]:
    """Returns what the hosts have said since the last step, if that was a while ago."""
    if time.time() - since < _STALLED_SECONDS:
        return []
    with RunClient(run, ssh, stream="output.log", offset=-_RECENT_BYTES, waits_for_all=False) as client:
        lines = [(index, Line.parse(text)) for found in _runs_on_hosts.catch_up(client) for index, text in found]
    said: dict[int, list[str]] = {}
    for index, line in lines:
        found = re.match(r"(?:\S+\| )?stretto: (.*)", line.text)
        if found and line.time and datetime.fromisoformat(line.time).timestamp() > since:
            said[index] = [*(text for text in said.get(index, ()) if text != found[1]), found[1]][-_MESSAGES_PER_HOST:]
    stall = f"no step has finished for {time.time() - since:.0f} s" if since else "no step has finished yet"
    if not said:
        return [f"{stall}. No host reports a problem, so the script may be busy; see stretto logs"]
    messages = [f"  {run.hosts[index].name}: {text}" for index in sorted(said) for text in said[index]]
    return [f"{stall}. The latest messages:", *messages]
