"""Runs N agents of one command on this machine, with their servers and the coordinator."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from stretto.core.redaction import redact
from stretto.core.world import FIRST_SERVER
from stretto.errors import UsageError
from stretto.launch.agent_process import RestartPolicy
from stretto.launch.cluster_file import Cluster, Host, Machine
from stretto.launch.environment import parse_coordinators
from stretto.launch.output import print_line
from stretto.launch.process_poller import LineHandler
from stretto.launch.supervisor import NobodyLeft, Supervisor
from stretto.membership.coordinator_process import CoordinatorOptions, with_import_path
from stretto.transport import addresses
from stretto.transport.gateway import serve_gateway
from stretto.transport.secret import new_secret
from stretto.transport.sockets import listen_tcp

_SERVER_COMMAND: Final = (sys.executable, "-P", "-m", "stretto.cli", "server")


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchOptions:
    """What the launcher does when agents die.

    Attributes:
        restarts: how often a killed agent is restarted; None for no limit.
        min_agents: this many agents may continue without a majority.
        checkpoint, checkpoint_every: where the run is saved, and after how many seconds each time. If no agent is left,
            all are restarted from there.
        ports: the ports at which agents listen, such as ``29400-29419``; None for any.
        track: the trackers that the agents write to, as text.
        track_here: those that the launcher of a run on ssh hosts writes to.
        track_variables: variables of the trackers' clients that these hosts get.
    """

    restarts: int | None = None
    min_agents: int | None = None
    checkpoint: str | None = None
    checkpoint_every: float | None = None
    ports: str | None = None
    track: str | None = None
    track_here: str | None = None
    track_variables: tuple[tuple[str, str], ...] = ()

    @property
    def stop_notice(self) -> str:
        """What the user is told when the run is stopped."""
        if self.checkpoint is None:
            return "stopping; the run has no --checkpoint, so only what the script saves itself is kept"
        return "stopping; the agents save a checkpoint first if training has started (stop it again to skip that)"

    def environment(self) -> dict[str, str]:
        """Return the variables by which agents read these options."""
        values = {
            "STRETTO_MIN_AGENTS": self.min_agents,
            "STRETTO_CHECKPOINT": self.checkpoint,
            "STRETTO_CHECKPOINT_EVERY": self.checkpoint_every,
            "STRETTO_PORTS": self.ports,
            "STRETTO_TRACK": self.track,
            **dict(self.track_variables),
        }
        return {name: str(value) for name, value in values.items() if value is not None}


DEFAULT_OPTIONS: Final = LaunchOptions()


def run_agents(
    command: Sequence[str],
    agents: int,
    *,
    servers: int = 0,
    first_rank: int = 0,
    size: int | None = None,
    server_ports: Mapping[int, int] | None = None,
    coordinator: str | None = None,
    hosts_coordinator: bool = False,
    secret: str | None = None,
    store: str | None = None,
    link: str = "auto",
    interface: str | None = None,
    options: LaunchOptions = DEFAULT_OPTIONS,
    environ: Mapping[str, str] | None = None,
    on_line: Callable[[str], None] | None = None,
    show: LineHandler | None = None,
) -> int:
    """Run ``command`` as agents ``first_rank`` … of ``size`` until all end; return 0, or 130 after Ctrl-C (143:
    SIGTERM).

    Args:
        servers: how many parameter servers the run has.
        server_ports: the servers to start here, with their ports (0: any free one); by default all of them.
        coordinator: address of the coordinator, followed by those of possible successors, separated by commas. By
            default a coordinator is started on this machine, for this machine only.
        hosts_coordinator: whether to start the coordinator at the first of these addresses.
        secret: the secret that agents prove to each other; by default a new one.
        store: ZooKeeper or etcd, which then decides on the membership (:mod:`stretto.membership.stores`); by default
            agents vote.
        options: what to do when agents die.
        environ: variables to set in addition to this process's environment.
        on_line: called with every line that agents print, prefixed by ``N| ``. By default lines go to this process's
            standard output and error, and an agent alone in its run writes there itself.
        show: called in place of ``on_line``, also with whether the line is from standard error.

    Raises:
        ScriptFailed: an agent failed, or none is left. Its traceback has been shown, and nothing is left running.
        UsageError: there is no such command, or the coordinator's port is in use.
    """
    size = agents + first_rank if size is None else size
    server_ports = dict.fromkeys(range(servers), 0) if server_ports is None else server_ports
    if agents < 0 or agents + len(server_ports) < 1:
        raise UsageError(f"cannot start {agents} agents; ask for at least 1")
    if servers < 0:
        raise UsageError(f"cannot start {servers} servers; ask for 0 or more")
    if not command or shutil.which(command[0]) is None:
        raise UsageError(f"there is no program {command[0] if command else ''!r}; check the spelling, and PATH")
    if coordinator is not None and secret is None:
        raise UsageError(f"the agents need the secret of the coordinator at {coordinator}; pass it as secret")
    secret = secret or new_secret()
    show_line = show or line_handler(on_line)
    piped, agents_elsewhere = size + servers > 1 or on_line is not None, size > agents
    servers_elsewhere = servers > len(server_ports)

    def attempt() -> int:
        with Supervisor(
            show_line,
            piped=piped,
            agents_elsewhere=agents_elsewhere,
            servers_elsewhere=servers_elsewhere,
            restarts=options.restarts,
            stop_notice=options.stop_notice,
        ) as run:
            address = store or coordinator or ""
            if coordinator is None or hosts_coordinator:
                started = run.start_coordinator(
                    _coordinator_request(coordinator, size, servers, secret, options, store or "")
                )
                address = address or started
            common = agent_environment(environ, address, size, servers, secret, link, interface, run.folder, options)
            for number, port in server_ports.items():
                own = {"STRETTO_SERVER": str(number), "STRETTO_SERVER_PORT": str(port)}
                run.start(FIRST_SERVER + number, _SERVER_COMMAND, with_import_path(common | own))
            for local in range(agents):
                rank = first_rank + local
                run.start(rank, command, common | {"STRETTO_RANK": str(rank), "STRETTO_LOCAL_RANK": str(local)})
            return run.wait()

    if options.checkpoint is None or agents_elsewhere or servers_elsewhere:
        return attempt()
    return _restart_from_checkpoint(attempt, options, show_line)


def _restart_from_checkpoint(attempt: Callable[[], int], options: LaunchOptions, show_line: LineHandler) -> int:
    """Restart all agents from the checkpoint whenever no remaining agent has the model."""
    restarts = RestartPolicy(options.restarts)
    while True:
        started_at = time.monotonic()
        try:
            return attempt()
        except NobodyLeft as e:
            restarts = restarts.after_death(time.monotonic() - started_at)
            if restarts.refusal is not None:
                raise
            place = redact(options.checkpoint or "")
            show_line(f"stretto: {e.what}; all are {restarts}, to continue from the checkpoint {place}", True)
        time.sleep(restarts.delay)


def run_host(
    command: Sequence[str],
    cluster: Cluster,
    machine: Machine,
    *,
    link: str = "auto",
    options: LaunchOptions = DEFAULT_OPTIONS,
    environ: Mapping[str, str] | None = None,
    on_line: Callable[[str], None] | None = None,
    show: LineHandler | None = None,
) -> int:
    """Run what belongs on one machine of a cluster; the first host runs the coordinator. See :func:`run_agents`."""
    host, secret = machine.host, cluster.read_secret()
    own = {"STRETTO_ADDRESS": cluster.address_of(host)} if host is not None else {}
    with _own_gateway(cluster, host, secret):
        return run_agents(
            command,
            host.agents if host is not None else 0,
            servers=len(cluster.servers),
            first_rank=cluster.ranks_of(host.name).start if host is not None else 0,
            size=cluster.size,
            server_ports=machine.server_ports,
            coordinator=cluster.coordinators_for(host),
            hosts_coordinator=host == cluster.hosts[0],
            secret=secret,
            link=link,
            interface=host.interface if host is not None else None,
            options=options,
            environ={**(environ or {}), **own},
            on_line=on_line,
            show=show,
        )


@contextlib.contextmanager
def _own_gateway(cluster: Cluster, host: Host | None, secret: str) -> Iterator[None]:
    """Run a gateway at the port of a host, unless the coordinator of the first host, or another program, has that."""
    with contextlib.ExitStack() as stack:
        if host is not None and not _may_have_coordinator(cluster, host):
            with contextlib.suppress(UsageError):  # (the others then reach this host through their gateways)
                stack.enter_context(serve_gateway(listen_tcp(port=cluster.port), secret))
        yield


def _may_have_coordinator(cluster: Cluster, host: Host) -> bool:
    """Return whether a host is the first one, or may be on its machine."""
    first = cluster.hosts[0]
    return host == first or (
        not host.outer_port and all(addresses.is_this_machine(one.address) for one in (host, first))
    )


def _coordinator_request(
    address: str | None, size: int, servers: int, secret: str, options: LaunchOptions, store: str
) -> CoordinatorOptions:
    host, port = ("127.0.0.1", 0) if address is None else ("", addresses.split(parse_coordinators(address)[0])[1])
    return CoordinatorOptions(
        num_agents=size,
        secret=secret,
        host=host,
        port=port,
        num_servers=servers,
        min_agents=options.min_agents,
        store=store,
        gateways=parse_coordinators(address)[1:] if address is not None else (),
    )


def agent_environment(
    extra: Mapping[str, str] | None,
    coordinator: str,
    size: int,
    servers: int,
    secret: str,
    link: str,
    interface: str | None,
    state: Path,
    options: LaunchOptions,
) -> dict[str, str]:
    """Return the variables that all agents of this machine get; see :func:`run_agents`."""
    defaults = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
    own = {
        "STRETTO_COORDINATOR": coordinator,
        "STRETTO_SIZE": str(size),
        "STRETTO_SECRET": secret,
        "STRETTO_LINK": link,
        "STRETTO_STATE": str(state),
        **options.environment(),
    }
    if servers:
        own["STRETTO_SERVERS"] = str(servers)
    if interface is not None:
        own["STRETTO_INTERFACE"] = interface
    return defaults | dict(os.environ) | dict(extra or {}) | own


def line_handler(on_line: Callable[[str], None] | None) -> LineHandler:
    """Return what shows a line: ``on_line``, or else standard output and error."""
    if on_line is None:
        return print_line
    return lambda line, is_error: on_line(str(line))
