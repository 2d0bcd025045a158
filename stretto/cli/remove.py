"""``stretto remove``: removes machines from a run on several hosts."""

from __future__ import annotations

import click

from stretto.cli import _runs_on_hosts
from stretto.launch.hosts import launcher


@click.command()
@click.argument("names", metavar="HOST,...")
@click.argument("run", required=False)
@_runs_on_hosts.finding_options
def remove(names: str, run: str | None, hosts: str | None, ssh: str | None) -> None:
    """Remove machines from RUN for good. The run no longer waits for them.

    RUN is part of the name of a run on several machines. You need it only if several runs are active.
    """
    found = launcher.find_run(run, hosts, ssh, is_only=True)
    found = launcher.remove_hosts(found, [name.strip() for name in names.split(",")], ssh)
    _runs_on_hosts.say(f"{found.display_name} continues on {found.names(found.present)}")
