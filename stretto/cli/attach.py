"""``stretto attach``: follows a run on several hosts again, as the command that started it did."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from stretto.cli import _runs_on_hosts
from stretto.errors import UsageError
from stretto.joined.hosts import invited, on_hosts
from stretto.joined.launcher import launch_of
from stretto.joined.result import collecting
from stretto.joined.result.places import check_place
from stretto.launch.display import Display
from stretto.launch.hosts import launcher
from stretto.launch.output import print_line


@click.command()
@click.argument("run", required=False)
@_runs_on_hosts.destination_option
@click.option("--give-up", is_flag=True, help="Stop waiting for the result, so that the same command trains again.")
@_runs_on_hosts.all_output_option
@_runs_on_hosts.finding_options
def attach(
    run: str | None, fetch_to: Path | None, give_up: bool, all_output: bool, hosts: str | None, ssh: str | None
) -> None:
    """Show the output of RUN until it ends, and restart the training on hosts that have rebooted.

    RUN is part of the name of a run on several machines. The default is the newest run. Ctrl-C stops
    the run. Ctrl-\\ and closing the terminal do not. The command exits with the exit code of the run.
    At the end of a run of `stretto join --hosts`, it fetches the result.
    """
    found = launcher.find_run(run, hosts, ssh)
    if (fetch_to or give_up) and (found.is_invited or not found.job.command):
        raise UsageError(
            f"--fetch-to and --give-up need a run of stretto join --hosts, and {found.display_name} is none"
        )
    if give_up:
        collecting.give_up(found)
        return
    if fetch_to is not None:
        if not launch_of(found).output:
            raise UsageError(f"--fetch-to: {found.display_name} has no --output; stretto weights writes its weights")
        check_place(fetch_to)
    display = Display(print_line, is_brief=bool(found.job.command) and not all_output)
    if found.is_invited:
        sys.exit(invited.attach(found, display))
    code = _runs_on_hosts.follow(found, display, ssh)
    on_hosts.finish(found, ssh, fetch_to, has_finished=not code)
    sys.exit(code)
