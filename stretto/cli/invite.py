"""``stretto invite``: prints an invitation for ``stretto join``."""

from __future__ import annotations

import click

from stretto.core.linux import require_linux
from stretto.errors import UsageError
from stretto.joined.hosts.invitation import MAX_MACHINES, Invitation, check_addresses, with_port
from stretto.launch.cluster_file import DEFAULT_PORT
from stretto.transport.secret import new_secret


@click.command()
@click.argument("run", required=False)
@click.option(
    "--machines", type=click.IntRange(2, MAX_MACHINES), metavar="N", help="Make an invitation for a future run."
)
@click.option("--address", multiple=True, metavar="ADDRESS[:PORT]", help="Where its first machine will be reached.")
def invite(run: str | None, machines: int | None, address: tuple[str, ...]) -> None:
    """Print the line by which a further machine joins RUN, or make an invitation in advance.

    RUN is part of the name of a run of `stretto join` on this machine. You need it only if several runs are active.
    What is printed contains the secret of the run.
    """
    if machines and address and run is None:
        places = ",".join(with_port(one, DEFAULT_PORT) for one in check_addresses(address))
        click.echo(Invitation(places, machines, new_secret()).text)
        return
    if machines or address:
        raise UsageError("an invitation in advance needs both --machines and --address, and no RUN")
    require_linux("stretto invite without --machines and --address")
    from stretto.joined.hosts.invited import invitation_line  # noqa: PLC0415  (these need Linux)
    from stretto.launch.hosts import launcher  # noqa: PLC0415

    found = launcher.find_run(run, is_only=True)
    if found.outcome is not None:
        raise UsageError(
            f"{found.display_name} {launcher.describe_outcome(found)}; begin a run with stretto join --machines N"
        )
    if not found.is_invited:
        raise UsageError(f"{found.display_name} was started with --hosts, and has no invitation; use stretto add")
    click.echo(invitation_line(found))
