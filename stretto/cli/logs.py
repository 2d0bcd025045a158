"""``stretto logs``: prints the output of a run on several hosts."""

from __future__ import annotations

from datetime import datetime

import click

from stretto.cli import _runs_on_hosts
from stretto.errors import NetworkError
from stretto.launch.hosts import launcher
from stretto.launch.hosts.client import RunClient
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import Line, known_runs
from stretto.launch.output import print_line


@click.command()
@click.argument("run", required=False)
@click.option("--follow", "-f", is_flag=True, help="Keep printing until the run ends. Ctrl-C does not stop the run.")
@_runs_on_hosts.finding_options
def logs(run: str | None, follow: bool, hosts: str | None, ssh: str | None) -> None:
    """Print the output of RUN from all its hosts, in chronological order, with that of its earlier starts.

    RUN is part of the name of a run, except of --local. The default is the newest, but one that runs goes first.
    """
    found = launcher.find_run(run, hosts, ssh, prefers_running=True)
    for earlier in (one for one in reversed(known_runs()) if one.name in found.job.resumes):
        with RunClient(earlier, ssh, stream="output.log", waits_for_all=False) as client:
            _print(client.run, _in_order(client.catch_up()))
    with RunClient(found, ssh, stream="output.log") as client:
        printed = _print(client.run, _in_order(client.catch_up()))
        if len(client.errors) == len(client.contacts):
            raise NetworkError(". ".join(map(str, client.errors.values())))
        for error in client.errors.values():
            _runs_on_hosts.say(f"some lines are missing. {error}")
        while follow and not client.is_over:
            printed |= _print(client.run, client.receive())
    if client.run.outcome is not None:
        cause = client.run.outcome.cause
        for text in () if printed.issuperset(cause) else cause:  # (its host may be gone)
            print_line(text, False)
        print_line(f"stretto: {client.run.display_name} {launcher.describe_outcome(client.run)}", False)


def _in_order(lines: list[tuple[int, str]]) -> list[tuple[int, str]]:
    return sorted(lines, key=lambda one: Line.parse(one[1]).time or "never")


def _print(run: Run, lines: list[tuple[int, str]]) -> set[str]:
    """Print all lines, and return those that are about a failure."""
    width, causes = max(len(host.name) for host in run.hosts), set()
    for index, text in lines:
        line = Line.parse(text)
        if line.kind == "recalled":
            continue
        time = datetime.fromisoformat(line.time).astimezone().strftime("%H:%M:%S") if line.time else ""
        print_line(f"{time:8} {run.hosts[index].name:{width}} {line.text}", False)
        if line.kind == "cause":
            causes.add(line.text)
    return causes
