"""Connects an agent or a parameter server to the others of its run."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

import torch

from stretto.communicator import CommunicatorOptions
from stretto.communicator.session import world_of
from stretto.core import World
from stretto.core.linux import usable_cores
from stretto.core.logging import logger
from stretto.core.user_messages import report
from stretto.core.world import FIRST_SERVER
from stretto.errors import UsageError
from stretto.launch.environment import LINKS_WITH_GATEWAYS, LINKS_WITH_SERVERS, ProcessIdentity
from stretto.membership import JoinResult, join_run, load_vote
from stretto.membership.stores import parse_store_url
from stretto.transport import addresses as network_addresses
from stretto.transport.sockets import listen_tcp, listen_unix, reserve_tcp


def connect(
    identity: ProcessIdentity,
    link: str,
    address: str,
    secret: str,
    host_coordinator: Callable[[], object] | None = None,
) -> CommunicatorOptions:
    """Join the run of the coordinator at ``address``, and return what the communicator process needs.

    Args:
        host_coordinator: starts the coordinator; called if no process of the run answers.

    Raises:
        UsageError: the link cannot be used here.
        NetworkError: the coordinator or the other processes cannot be reached.
    """
    tcp_socket = listen_tcp(port=identity.port) if identity.port else _listen(identity, address, link)
    if link == "grpc":
        with tcp_socket:
            port = tcp_socket.getsockname()[1]
        tcp_socket = reserve_tcp(port if identity.port or identity.ports else 0)
    control_socket = _listen(identity, address, link)
    unix_socket, unix_address = listen_unix()
    store = address if "://" in address else ""
    target = network_addresses.join(*parse_store_url(store).servers[0]) if store else address.split(",", maxsplit=1)[0]
    ips = network_addresses.reachable_addresses(target, identity.interface)
    label = None if identity.rank is None else identity.rank + FIRST_SERVER * identity.is_server
    gateway = [identity.address] if identity.address and link in LINKS_WITH_GATEWAYS else []
    result = join_run(
        address,
        secret,
        identity.rank,
        identity.size,
        addresses=(unix_address, *_addresses_of(tcp_socket, ips), *gateway),
        control_addresses=(*gateway, *_addresses_of(control_socket, ips)),
        host=network_addresses.machine_id(),
        pid=os.getpid(),
        is_server=identity.is_server,
        vote=load_vote(identity.state, label),
        log=report,
        host_coordinator=host_coordinator,
        folder=identity.state,
    )
    world = world_of(result.view)
    if not identity.is_server:
        _share_cores(result, world.agents)
    chosen_link = choose_transport(link, world)
    if link == "auto" and world.agents.size > 1 and result.participant.label == min(world.agents.labels):
        logger.info(_explain_link(chosen_link, len(set(world.agents.hosts))))
    return CommunicatorOptions(
        result.participant,
        result.view,
        secret,
        result.sock,
        result.leader,
        (tcp_socket, unix_socket),
        control_socket,
        chosen_link,
        join_addresses=result.join_addresses,
        store=store,
        min_agents=identity.min_agents,
        state_path=identity.state,
        event_log=identity.trace,
        log_rounds=identity.trace_rounds,
        track="" if identity.is_server else identity.track,
    )


def _addresses_of(listener: socket.socket, ips: Sequence[str]) -> list[str]:
    host, port, *_ = listener.getsockname()
    return [network_addresses.join(ip, port) for ip in ([host] if host == "127.0.0.1" else ips)]


def _listen(identity: ProcessIdentity, coordinators: str, link: str) -> socket.socket:
    """Listen at a free port of those that the process may use. The ports of coordinators stay free.

    If there is none, listen for this machine only. Other machines then connect through a gateway.

    Raises:
        UsageError: there is none, and the run has no gateways.
    """
    if identity.ports is None:
        return listen_tcp()
    reserved = {address.rpartition(":")[2] for address in coordinators.split(",")}
    ports = [port for port in identity.ports if str(port) not in reserved]
    first = 2 * identity.local_rank  # so that the agents of a machine do not compete for the same ports
    for port in ports[first:] + ports[:first]:
        with suppress(UsageError):
            return listen_tcp(port=port)
    if link in LINKS_WITH_GATEWAYS and "://" not in coordinators:
        return listen_tcp("127.0.0.1")
    raise UsageError(
        f"all ports from {identity.ports[0]} to {identity.ports[-1]} are in use, and each agent needs two; give a "
        "larger range with --ports or STRETTO_PORTS"
    )


def choose_transport(link: str, world: World) -> str:
    """Return the link to use, where ``"auto"`` means shared memory on one machine and TCP otherwise.

    Raises:
        UsageError: the link does not support parameter servers, or shared memory cannot be used on several machines.
    """
    if link not in LINKS_WITH_SERVERS and world.agents.size < world.size:
        raise UsageError(f"link {link} does not support parameter servers: use --link tcp, or run without servers")
    world = world.agents
    same_machine = len(set(world.hosts)) == 1
    if link == "shm" and not same_machine:
        hosts = _labels_by_host(world)
        raise UsageError(
            f"link shm needs all agents on one machine, and they are on {len(hosts)}: {hosts}; use --link auto"
        )
    if link == "auto":
        return "shm" if same_machine else "tcp"
    return link


def _explain_link(link: str, machines: int) -> str:
    """Say which link was chosen, and why."""
    if link == "shm":
        return "the agents communicate through shared memory (link shm), because all are on one machine"
    return f"the agents communicate over encrypted TCP (link tcp), because they are on {machines} machines"


def _labels_by_host(world: World) -> Sequence[list[int]]:
    """Return the labels of the agents on each machine."""
    return [[m.label for m in world.members if m.host == host] for host in sorted({m.host for m in world.members})]


def _share_cores(result: JoinResult, world: World) -> None:
    """Divide the cores of this machine among its agents.

    Otherwise each of them would compute with all cores, which is slower for all. Only torchrun does this itself.
    """
    participant = result.participant
    others_here = [m.uid for m in world.members if m.host == participant.host and m.uid != participant.uid]
    threads = max(1, usable_cores() // (len(others_here) + 1))
    if others_here and torch.get_num_threads() > threads:
        if not any(m.host == participant.host and m.label < participant.label for m in world.members):
            logger.info(
                f"{len(others_here) + 1} agents share this machine, so each computes with {threads} of "
                f"{torch.get_num_threads()} threads; to change that call torch.set_num_threads() after stretto.join()"
            )
        torch.set_num_threads(threads)
