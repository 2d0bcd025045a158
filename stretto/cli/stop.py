"""``stretto stop``: stops a run on several hosts."""

from __future__ import annotations

import click

from stretto.cli import _runs_on_hosts
from stretto.joined import local_runs
from stretto.launch.display import Display
from stretto.launch.hosts import launcher
from stretto.launch.hosts.run_folder import known_runs
from stretto.launch.output import print_line


@click.command()
@click.argument("run", required=False)
@click.option("--now", is_flag=True, help="Do not wait for a last checkpoint.")
@_runs_on_hosts.finding_options
def stop(run: str | None, now: bool, hosts: str | None, ssh: str | None) -> None:
    """Stop RUN on all its hosts. Scripts that use Stretto's checkpoints save one first.

    RUN is part of the name of a run on several machines. You need it only if several runs are active. The same
    `stretto join` command does not continue a run that was stopped, even after it had failed.
    """
    is_unknown = hosts is None and not any(one.is_called(run or "") for one in known_runs())
    if run and is_unknown and local_runs.stop(run):
        return
    found = launcher.find_run(run, hosts, ssh, is_only=True)
    with Display(print_line, is_brief=bool(found.job.command)) as display:
        launcher.stop(found, display, ssh, at_once=now)
