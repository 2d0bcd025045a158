"""Runs the same coroutines over every kind of link. To add a kind, write a function and add it to ``KINDS``."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final, Protocol

import pytest

from stretto.core import Link, Member, World
from stretto.errors import PeerLost
from stretto.transport import connector
from stretto.transport.connector import Connector
from stretto.transport.event_loop import EventLoop
from stretto.transport.grpc import GrpcTunnel
from stretto.transport.mesh import Mesh
from stretto.transport.report import Report
from stretto.transport.simulated import Simulator
from stretto.transport.sockets import listen_tcp, listen_unix, reserve_tcp
from stretto.transport.tls import Certificate, make_certificate
from support.separate_process import run_in_fork

MakeCoroutine = Callable[[Any], Coroutine[Any, Any, Any]]
CHANNEL = 7
DEADLINE = 60.0
SECRET = "a secret"


class RunOnLink(Protocol):
    def __call__(self, size: int, make: MakeCoroutine) -> list[Any]:
        """Run ``make(link)`` for ``size`` agents on one machine; return what each returned or raised, by rank."""
        ...


@dataclass(frozen=True, slots=True)
class AgentResult:
    """What one agent's coroutine returned, and the bytes counted until then."""

    result: Any
    totals: Report


def run_simulated(size: int, make: MakeCoroutine) -> list[Any]:
    return Simulator(size, hosts=(0,) * size).run(make, keep_errors=True)


def run_over_sockets(size: int, make: MakeCoroutine, *, over: str) -> list[Any]:
    results = run_over(over, size, make)
    return [result.result if isinstance(result, AgentResult) else result for result in results]


def run_over_grpc(size: int, make: MakeCoroutine) -> list[Any]:
    """Use a process of its own, because forks of a process that has used gRPC cannot use it."""
    results: list[Any] = run_in_fork(lambda: run_over_sockets(size, make, over="grpc"))
    return results


KINDS: Final[dict[str, RunOnLink]] = {
    "sim": run_simulated,
    "tcp": partial(run_over_sockets, over="tcp"),
    "tls": partial(run_over_sockets, over="tls"),
    "unix": partial(run_over_sockets, over="unix"),
    "grpc": run_over_grpc,
}
STREAMS: Final = ("tcp", "tls", "unix")


def run(
    kind: str, size: int, make: Callable[[Link], Coroutine[Any, Any, Any]], *, keep_errors: bool = False
) -> list[Any]:
    """Run ``make(link)`` for every agent in one exchange; return the results by rank.

    The first error by rank is raised, preferably one that is not the consequence of another agent's. With
    ``keep_errors`` errors are results too.
    """
    results = KINDS[kind](size, make)
    if not keep_errors:
        raise_first_error(results)
    return results


def raise_first_error(results: Sequence[Any]) -> None:
    errors = [r for r in results if isinstance(r, BaseException)]
    if errors:
        raise min(errors, key=lambda error: isinstance(error, PeerLost))


def run_over(
    over: str, size: int, make: MakeCoroutine, *, secrets: Sequence[str] | None = None
) -> list[AgentResult | BaseException]:
    """Run each agent in a thread with an event loop, a mesh and real sockets. An agent that fails closes its
    connections.
    """
    listeners, members = [], []
    for rank in range(size):
        listener, address = listen(over)
        listeners.append(listener)
        members.append(Member(rank, "here", os.getpid(), (address,)))
    world = World(1, tuple(members))
    results: list[Any] = [None] * size

    def run_agent(rank: int) -> None:
        secret = secrets[rank] if secrets else SECRET
        try:
            results[rank] = _run_agent(rank, world, secret, listeners[rank], over, make)
        except BaseException as e:
            results[rank] = e

    with pytest.MonkeyPatch.context() as patch:
        if over == "tls":
            patch.setattr(connector, "is_this_machine", lambda host: False)
        threads = [threading.Thread(target=run_agent, args=(rank,), daemon=True) for rank in range(size)]
        for t in threads:
            t.start()
        for t in threads:
            t.join(DEADLINE)
    hung = [rank for rank, t in enumerate(threads) if t.is_alive()]
    if hung:
        pytest.fail(f"agents {hung} hang (link {over})")
    return results


def listen(over: str) -> tuple[socket.socket, str]:
    """Return a listening socket for one agent, and its address."""
    if over == "unix":
        return listen_unix()
    listener = reserve_tcp() if over == "grpc" else listen_tcp("127.0.0.1")
    return listener, f"127.0.0.1:{listener.getsockname()[1]}"


def _run_agent(
    rank: int, world: World, secret: str, listener: socket.socket, over: str, make: MakeCoroutine
) -> AgentResult:
    loop = EventLoop()

    def dial(peer: int) -> None:
        own_connector.dial(peer)

    mesh = Mesh(loop, rank, world, dial)
    tunnel = GrpcTunnel(listener.getsockname()[1]) if over == "grpc" else None
    own_connector = Connector(
        loop,
        world.members[rank],
        world.members,
        secret,
        _certificate(rank),
        unix=over == "unix",
        on_connected=mesh.add_connection,
        on_failed=mesh.peer_lost,
        tunnel=tunnel,
    )
    if tunnel is None:
        own_connector.accept_connections(listener)

    async def run_and_leave() -> AgentResult:
        result = await make(mesh.open_channel(CHANNEL))
        totals = mesh.byte_counts()
        mesh.send_goodbye()
        return AgentResult(result, totals)

    try:
        result: AgentResult = loop.run(run_and_leave())
        for _ in range(2000):
            if not mesh.byte_counts().connections:
                break
            loop.run(_sleep_briefly(loop))
        return result
    finally:
        own_connector.stop()
        loop.call_soon(lambda: None)
        loop.run_once()  # what was handed over last is adopted, and so closed
        mesh.close()
        own_connector.close()
        loop.close()
        listener.close()


async def _sleep_briefly(loop: EventLoop) -> None:
    await loop.sleep(0.005)


@cache
def _certificate(rank: int) -> Certificate:
    return make_certificate()
