"""``stretto attach``: follows a run on several hosts again, as the command that started it did."""

from __future__ import annotations

import sys

import click

from stretto.cli import _runs_on_hosts
from stretto.joined import invited, on_hosts
from stretto.launch.hosts import launcher
from stretto.launch.output import print_line
from stretto.launch.wording import without_echoes


@click.command()
@click.argument("run", required=False)
@_runs_on_hosts.finding_options
def attach(run: str | None, hosts: str | None, ssh: str | None) -> None:
    """Show the output of RUN until it ends, and restart the training on hosts that have rebooted.

    RUN is part of the name of a run on several machines. The default is the newest run. Ctrl-C stops
    the run. Ctrl-\\ and closing the terminal do not. The command exits with the exit code of the run.
    """
    found = launcher.find_run(run, hosts, ssh)
    if found.is_invited:
        sys.exit(invited.attach(found))
    code = _runs_on_hosts.follow(found, without_echoes(print_line) if found.job.command else print_line, ssh)
    on_hosts.fetch_output(found.name, ssh)
    sys.exit(code)
