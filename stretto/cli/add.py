"""``stretto add``: adds machines to a run on several hosts."""

from __future__ import annotations

from typing import Final

import click

from stretto.cli import _options, _runs_on_hosts
from stretto.errors import UsageError
from stretto.joined.backup.buckets import list_requirements
from stretto.joined.launcher import launch_of
from stretto.joined.result.preparing import check_added
from stretto.launch.gpus import with_counts
from stretto.launch.hosts import launcher
from stretto.launch.hosts.client import RunClient
from stretto.launch.hosts.installing import install_where_missing
from stretto.launch.hosts.run import Run
from stretto.monitoring.events import Training

_RECENT_BYTES: Final = 1 << 18


@click.command()
@click.argument("new", metavar="HOST[:COUNT],...")
@click.argument("run", required=False)
@_options.host_setup
@click.option(
    "--install",
    is_flag=True,
    help="For a run of stretto join: install this Stretto on hosts that lack it, in an environment of its own.",
)
@_options.outer_addresses
@_runs_on_hosts.finding_options
def add(
    new: str,
    run: str | None,
    python: tuple[str, ...],
    folder: tuple[str, ...],
    copy: bool,
    install: bool,
    address: tuple[str, ...],
    hosts: str | None,
    ssh: str | None,
) -> None:
    """Add machines to RUN while it trains. They receive the model from the others.

    RUN is part of the name of a run that was started with --hosts. You need it only if several runs are active.
    By default, new hosts use the same Python and directory as the run's first host, and its --copy and --install. A
    host that has left the run returns as it was.
    """
    found = launcher.find_run(run, hosts, ssh, is_only=True)
    if found.is_invited:
        raise UsageError(f"{found.display_name} has an invitation; stretto invite prints the line for a new machine")
    if install and not found.job.command:
        raise UsageError("--install works only for a run of stretto join; install Stretto where the script runs")
    copy |= found.copies
    new, pythons, folders, outer = launcher.with_former_setup(found, new, python, folder, address)
    counted = with_counts(new, pythons, folders, ssh or found.ssh)
    added = launcher.parse_hosts(counted, pythons, folders, outer, say=_runs_on_hosts.say)
    if install or found.installs:
        launch = launch_of(found)
        added = install_where_missing(
            added,
            ssh or found.ssh,
            needs_gpu=launch.exchange_gpu is not None,
            copies=copy,
            requirements=list_requirements(launch),
            say=_runs_on_hosts.say,
        )
    check_added(found, added, ssh)
    found = launcher.add_hosts(found, added, ssh, copies=copy, say=_runs_on_hosts.say)
    size = sum(found.hosts[index].agents for index in {*found.present, *range(len(found.hosts))[-len(added) :]})
    kind = "machines" if found.job.command else "agents"
    _runs_on_hosts.say(f"{found.display_name} has {size} {kind} now; {_describe_newcomers(found, size, ssh)}")


def _describe_newcomers(run: Run, size: int, ssh: str | None) -> str:
    when = "stretto status shows when the new ones train"
    if not run.job.command or size <= (machines := launch_of(run).machines):
        return when
    with RunClient(run, ssh, stream="events.jsonl", offset=-_RECENT_BYTES, waits_for_all=False) as client:
        overviews = [event.overview for event in _runs_on_hosts.read_events(client) if isinstance(event, Training)]
    if any(overview.shares_steps for overview in overviews):
        return f"{when}. Machines beyond what a step can feed are spares"
    condition = "since" if any(overview.round for overview in overviews) else "if"
    return (
        f"{condition} it divides its epochs among {machines} machines, any further one is a spare, which trains only "
        "in place of a lost one"
    )
