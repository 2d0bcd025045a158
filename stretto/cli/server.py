"""``stretto server``: runs a parameter server."""

from __future__ import annotations

import click


@click.command()
def server() -> None:
    """Run a parameter server until all agents have left.

    `stretto run --servers` starts servers for you, and a cluster file can list them. To start one by hand, set these
    environment variables:

    \b
    STRETTO_COORDINATOR  as for the agents
    STRETTO_SECRET       as for the agents
    STRETTO_SIZE         number of agents
    STRETTO_SERVER       number of this server, from 0
    STRETTO_SERVERS      number of servers that the run waits for at its start
    STRETTO_SERVER_PORT  port that agents connect to (default: any free port)

    More servers can join at any time.
    """
    from stretto.parameter_server.server_process import run_launched_server  # noqa: PLC0415  imports torch

    run_launched_server()
