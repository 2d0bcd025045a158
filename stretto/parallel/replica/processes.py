"""Agents that consist of several processes, for models that do not fit into one.

The first process of an agent starts the others (:func:`start_replica`), which run the same script. All first processes
form a run as usual, and so do all second processes, and so on: each process exchanges its part of the model with the
processes that hold the same part. The first agent starts a coordinator for each of these runs and sends the others its
address. Within an agent the processes communicate through ``torch.distributed``.

The processes of an agent end together. If the first process dies, the kernel kills the others; if another one dies, the
first process kills itself. So for the other agents it is as if one agent had died, and they continue. The launcher
restarts the first process, and all join their runs again in the same step (:mod:`stretto.parallel.replica.rounds`).

With ``spread=True`` the processes were started by the launcher, perhaps on several machines (:func:`group_processes`).
First all of them join one run, and learn there where the first process of their agent is, and where the other runs are.
Then all but the first processes leave, and join the run for their part. Each keeps these addresses for its restart.
``torch.distributed`` neither authenticates nor encrypts: use this only in a network that you trust.
"""

from __future__ import annotations

import atexit
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import msgspec
import torch.distributed as dist

from stretto.agent.agent import Agent
from stretto.core import World
from stretto.core.decoding import decode_json
from stretto.core.linux import end_with_parent
from stretto.errors import UsageError
from stretto.launch.environment import ProcessIdentity
from stretto.membership.coordinator_process import start_coordinator
from stretto.parallel import ParallelLayout, ReplicaGroup
from stretto.parallel.replica.parts import add_to_replica
from stretto.transport import addresses as network_addresses
from stretto.transport.c10d import external_addresses
from stretto.transport.sockets import configure, listen_tcp

VARIABLE: Final = "STRETTO_PART"
FIRST_PROCESS_ONLY: Final = ("STRETTO_STATE", "STRETTO_TRACE", "STRETTO_TRACK", "STRETTO_SERVERS")
"""Variables that only the first process of an agent gets."""
ERROR_DELAY: Final = 0.5
"""Seconds to wait before an error is shown: if another process was killed, this one is killed meanwhile."""


class ReplicaMember(msgspec.Struct, frozen=True):
    """What the first process of an agent tells another one when it starts it.

    Attributes:
        number: the number of the process in its agent.
        layout: how the model is split.
        port: the port of the first process's ``TCPStore``.
        parent: the process id of the first process.
        joins_late: whether the other agents train already.
    """

    number: int
    layout: str
    port: int
    parent: int
    joins_late: bool


def start_replica(
    agent: Agent, layout: ParallelLayout, identity: ProcessIdentity, environ: Mapping[str, str]
) -> ReplicaGroup:
    """Start the other processes of this agent. All agents call it together, except one that was restarted.

    Raises:
        UsageError: the program is no script that can be started again.
    """
    if not sys.argv or not os.path.exists(sys.argv[0]):
        raise UsageError("stretto.join(replica=...) starts the script again in other processes: run it from a file")
    store = dist.TCPStore("127.0.0.1", 0, layout.size, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    addresses, secret = _find_coordinators(agent, layout, identity), identity.secret
    common = {key: value for key, value in environ.items() if key not in FIRST_PROCESS_ONLY}
    others = []
    for number in range(1, layout.size):
        member = ReplicaMember(number, str(layout), store.port, os.getpid(), agent.is_waiting)
        own_environ = {VARIABLE: msgspec.json.encode(member).decode()}
        if addresses:
            own_environ |= {
                "STRETTO_COORDINATOR": addresses[number - 1],
                "STRETTO_RANK": str(agent.label),
                "STRETTO_SIZE": str(identity.size),
                "STRETTO_SECRET": secret or "",
                "STRETTO_LINK": agent.link,
            }
        others.append(subprocess.Popen(_get_command(), env=common | own_environ))
    _die_with_others(others)
    return ReplicaGroup(layout, 0, store)


def _find_coordinators(agent: Agent, layout: ParallelLayout, identity: ProcessIdentity) -> Sequence[str]:
    """Return the addresses of the runs of the other processes, and keep them for a restart of this agent."""
    if agent.is_waiting:
        return read_addresses(identity, layout)
    if identity.size == 1 or identity.secret is None:
        return []
    absent = set(range(identity.size)) - set(agent.members.labels)
    addresses = start_coordinators(agent, layout.size - 1, identity.size, identity.secret, absent)
    if identity.state is not None:
        with suppress(OSError):  # (then this agent cannot join again, and says so)
            _address_file(identity.state, identity).write_bytes(msgspec.json.encode(addresses))
    return addresses


def read_addresses(identity: ProcessIdentity, layout: ParallelLayout) -> Sequence[str]:
    """Return the addresses that this agent had before it was restarted; nothing if they are not known."""
    if identity.state is not None:
        with suppress(OSError, msgspec.DecodeError):
            addresses = decode_json(_address_file(identity.state, identity).read_bytes(), list[str])
            return addresses if len(addresses) == layout.size - 1 else []
    return []


def _address_file(folder: Path, identity: ProcessIdentity) -> Path:
    return folder / f"parts-{identity.rank}"


def read_member(environ: Mapping[str, str]) -> ReplicaMember | None:
    """Return what the first process has told this one; None if this is a first process. From then on they die
    together.
    """
    if VARIABLE not in environ:
        return None
    member = decode_json(environ[VARIABLE], ReplicaMember)
    end_with_parent()
    if os.getppid() != member.parent:
        os.kill(os.getpid(), signal.SIGKILL)
    return member


def join_replica(agent: Agent, member: ReplicaMember) -> ReplicaGroup:
    """Connect to the other processes of this agent."""
    if agent.is_waiting != member.joins_late:  # (the agent was killed while the runs began; it is restarted again)
        os.kill(os.getpid(), signal.SIGKILL)
    delay_errors()
    store = dist.TCPStore("127.0.0.1", member.port, is_master=False)  # type: ignore[attr-defined]
    return ReplicaGroup(ParallelLayout.parse(member.layout), member.number, store)


def _get_command() -> Sequence[str]:
    """Return the command that runs this script with its arguments."""
    return [sys.executable, *sys.orig_argv[1:]]


def start_coordinators(agent: Agent, count: int, size: int, secret: str, absent: Collection[int] = ()) -> Sequence[str]:
    """Return the addresses of ``count`` coordinators for runs of ``size`` agents. The first agent starts them.

    Args:
        absent: the labels of agents for which they do not wait.
    """
    addresses = []
    same_machine = len(set(agent.members.hosts)) == 1
    for _ in range(count):
        address = ""
        if agent.rank == 0:
            coordinator = start_coordinator(size, secret, "127.0.0.1" if same_machine else "")
            atexit.register(coordinator.release)
            for label in absent:
                coordinator.begin_without(label)
            host = "127.0.0.1" if same_machine else network_addresses.reachable_addresses()[0]
            address = network_addresses.join(host, network_addresses.split(coordinator.address)[1])
        addresses.append(agent.first(address))
    return addresses


def _die_with_others(others: Sequence[subprocess.Popen[Any]]) -> None:
    """End this process if another process of the agent dies, and end the others with this one."""
    is_ending = threading.Event()

    def watch(process: subprocess.Popen[Any]) -> None:
        code = process.wait()
        if code and not is_ending.is_set():
            time.sleep(0 if code < 0 else ERROR_DELAY)
            _end_process(others)

    for process in others:
        threading.Thread(target=watch, args=(process,), daemon=True).start()

    def fail() -> None:
        is_ending.set()
        for process in others:
            process.kill()

    delay_errors(fail)

    def wait() -> None:
        if not is_ending.is_set():
            for process in others:
                process.wait()
        is_ending.set()

    atexit.register(wait)


def delay_errors(fail: Callable[[], object] = lambda: None) -> None:
    """When the script raises an error, wait for a moment before it is shown.

    The reason may be that another process was killed. Then this one is killed too, and shows no misleading error.
    Otherwise ``fail()`` is called, and the error is shown.
    """
    previous_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, at: TracebackType | None) -> None:
        time.sleep(ERROR_DELAY)
        fail()
        previous_hook(kind, error, at)

    sys.excepthook = hook


def _end_process(others: Sequence[subprocess.Popen[Any]]) -> None:
    """End this process because another one has ended: killed if that was killed, else with its exit code."""
    killed = any((process.poll() or 0) < 0 for process in others)
    if killed:
        os.kill(os.getpid(), signal.SIGKILL)
    os._exit(max(1, *(process.poll() or 0 for process in others)))


_LEAVING: Final = b"."
_PORT_KEY: Final = "port to detect deaths"
_CONNECT_TIMEOUT: Final = 300.0
"""Seconds to wait for the other processes; the same as in PyTorch's stores."""
_CHECKPOINT_VARIABLES: Final = "STRETTO_CHECKPOINT"


class SpreadProcess(msgspec.Struct, frozen=True):
    """The place of one of the launcher's processes in its agent. It is kept for a restart of the process.

    Attributes:
        number: the number of the process in its agent.
        host, port: where the first process has its ``TCPStore``.
        interface: the network interface for Gloo; empty if the agent is on one machine.
        run: variables that describe the run of this part of the model; empty for a first process or an only agent.
    """

    number: int
    host: str
    port: int
    interface: str
    run: dict[str, str]


def read_spread_process(identity: ProcessIdentity) -> SpreadProcess | None:
    """Return the place that this process had before it was restarted, if that is known."""
    if identity.state is not None:
        with suppress(OSError, msgspec.DecodeError):
            return decode_json(_address_file(identity.state, identity).read_bytes(), SpreadProcess)
    return None


def group_processes(
    agent: Agent,
    layout: ParallelLayout,
    identity: ProcessIdentity,
    environ: Mapping[str, str],
    join_run: Callable[[dict[str, str]], Agent],
) -> Agent:
    """Make this process a part of an agent that consists of several processes of the launcher.

    Args:
        join_run: joins the run that these environment variables describe.

    Raises:
        UsageError: the number of processes is no multiple of those of an agent.
    """
    if agent.size % layout.size:
        raise UsageError(
            f"replica={str(layout)!r} needs {layout.size} processes per agent, and {agent.size} were started: start a "
            "multiple"
        )
    (agent_number, number), count, world = divmod(agent.rank, layout.size), agent.size // layout.size, agent.members
    first, secret = agent_number * layout.size, identity.secret
    host = _find_address(world, first, world.hosts[agent.rank])
    store = _open_store(host, 0, layout) if number == 0 else None
    ports = [
        _share_number(agent, store.port if store is not None and each == agent_number else 0) for each in range(count)
    ]
    addresses = start_coordinators(agent, layout.size - 1, count, secret) if count > 1 and secret is not None else []
    run = {"STRETTO_RANK": str(agent_number), "STRETTO_SIZE": str(count), "STRETTO_LINK": agent.link}
    run = run | {"STRETTO_COORDINATOR": addresses[number - 1]} if number and addresses else {}
    place = SpreadProcess(
        number, host, ports[agent_number], _find_interface(world, agent.rank, first, layout.size), run
    )
    if identity.state is not None:
        with suppress(OSError):  # (then this agent cannot join again, and says so)
            _address_file(identity.state, identity).write_bytes(msgspec.json.encode(place))
    if number:
        agent.leave()
        return join_as_follower(place, layout, identity, environ, join_run)
    while agent.size > count:
        agent.mean(0.0)  # (wait until the others have left)
    return join_as_first(agent, place, layout, store)


def join_as_first(agent: Agent, place: SpreadProcess, layout: ParallelLayout, store: Any = None) -> Agent:
    """Wait for the other processes of this agent. After a restart they look for the store where it was."""
    return _connect(agent, place, layout, store or _open_store(place.host, place.port, layout))


def join_as_follower(
    place: SpreadProcess,
    layout: ParallelLayout,
    identity: ProcessIdentity,
    environ: Mapping[str, str],
    join_run: Callable[[dict[str, str]], Agent],
) -> Agent:
    """Connect to the first process of this agent, and join the run of this process's part of the model."""
    store = dist.TCPStore(place.host, place.port, is_master=False)  # type: ignore[attr-defined]
    if place.run:
        own_environ = {key: value for key, value in environ.items() if key not in FIRST_PROCESS_ONLY}
        own_environ |= place.run | {"STRETTO_SECRET": identity.secret or ""}
    else:
        own_environ = {key: value for key, value in environ.items() if key.startswith(_CHECKPOINT_VARIABLES)}
    return _connect(join_run(own_environ), place, layout, store)


def _open_store(host: str, port: int, layout: ParallelLayout) -> Any:
    return dist.TCPStore(host, port, layout.size, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]


def _connect(agent: Agent, place: SpreadProcess, layout: ParallelLayout, store: Any) -> Agent:
    if place.interface:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", place.interface)
    _die_together(store, place.number, layout.size, place.host)
    team = ReplicaGroup(layout, place.number, store)
    if len({row[0] for row in team.gather([agent.is_waiting])}) > 1:  # (the agent was killed while the runs began)
        os.kill(os.getpid(), signal.SIGKILL)
    add_to_replica(agent, team, 1 if place.number else layout.size)
    return agent


def _share_number(agent: Agent, number: int) -> int:
    """Return the number of the agent that has one. The others pass 0."""
    return round(float(agent.mean(float(number))) * agent.size)


def _find_address(world: World, rank: int, host: int) -> str:
    """Return the address at which a machine reaches this process."""
    return "127.0.0.1" if world.hosts[rank] == host else external_addresses(world, rank)[0][0]


def _find_interface(world: World, rank: int, first: int, size: int) -> str:
    """Return the network interface that Gloo is to use between machines.

    By default it resolves the name of this machine, which may lead to an address that others cannot reach.
    """
    if len(set(world.hosts[first : first + size])) == 1:
        return ""
    ip = external_addresses(world, rank)[0][0]
    return next((name for name, ips in network_addresses.interfaces().items() if ip in ips), "")


def _die_together(store: Any, process_number: int, size: int, host: str) -> None:
    """Kill this process if it loses the connection to the first one, or as the first one to another, before the script
    ends.
    """
    others: list[socket.socket] = []
    if process_number == 0:
        with listen_tcp() as listener:
            listener.settimeout(_CONNECT_TIMEOUT)
            store.set(_PORT_KEY, str(listener.getsockname()[1]))
            others = [listener.accept()[0] for _ in range(size - 1)]
    else:
        others = [socket.create_connection((host, int(store.get(_PORT_KEY))))]

    def watch(other: socket.socket) -> None:
        try:
            message = other.recv(1)
        except OSError:
            message = b""
        if not message:
            time.sleep(ERROR_DELAY / 2)  # (if it has failed, the launcher ends all processes, and reports it)
            os.kill(os.getpid(), signal.SIGKILL)

    def end() -> None:
        for other in others if getattr(sys, "last_value", None) is None else ():
            with suppress(OSError):  # (it may have ended already)
                other.sendall(_LEAVING)

    for other in others:
        configure(other)
        threading.Thread(target=watch, args=(other,), daemon=True).start()
    delay_errors()
    atexit.register(end)
