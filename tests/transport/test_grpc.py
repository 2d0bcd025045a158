"""The tunnel through gRPC."""

from __future__ import annotations

import errno
import queue
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
from support.processes import identity
from support.separate_process import run_in_fork

import stretto
from stretto.core import Member
from stretto.errors import UsageError
from stretto.transport import grpc
from stretto.transport.sockets import reserve_tcp

pytestmark = [pytest.mark.network, pytest.mark.slow]


@contextmanager
def _connect():
    """Yield the client's and the server's end of a connection."""
    accepted: queue.SimpleQueue[socket.socket] = queue.SimpleQueue()
    with ExitStack() as stack:
        port = stack.enter_context(reserve_tcp()).getsockname()[1]
        server = stack.enter_context(closing(grpc.GrpcTunnel(port)))
        client = stack.enter_context(closing(grpc.GrpcTunnel(0)))
        server.accept_connections(accepted.put)
        near = stack.enter_context(client.dial(Member(0, "here", 0, (f"127.0.0.1:{port}",))))
        far = stack.enter_context(accepted.get(timeout=20))
        yield near, far


def _keep_quiet() -> bytes:
    """Return what arrives over a connection that was quiet for many pings."""
    pings = "grpc.keepalive_time_ms", "grpc.http2.min_ping_interval_without_data_ms"
    scaled = tuple((name, value // 50 if name in pings else value) for name, value in grpc._OPTIONS)
    assert ("grpc.keepalive_time_ms", 100) in scaled
    grpc._OPTIONS = scaled  # type: ignore[assignment]
    with _connect() as (near, far):
        far.settimeout(5)
        with pytest.raises(TimeoutError):
            far.recv(100)
        near.sendall(b"still here")
        return far.recv(100)


def test_a_quiet_connection_stays_open() -> None:
    """By default a server closes a connection after the fourth ping in a row without data. gRPC sends one a second.

    A process that has used gRPC may hang when it is forked, so this has one of its own.
    """
    assert run_in_fork(_keep_quiet) == b"still here"


def _write_and_close(size: int) -> int:
    """Return how many bytes arrive from a server that closes its tunnel right after it has written them."""
    grpc._CLOSE_TIMEOUT = 20.0  # type: ignore[misc]
    accepted: queue.SimpleQueue[socket.socket] = queue.SimpleQueue()
    with reserve_tcp() as reserved, closing(grpc.GrpcTunnel(0)) as client, ThreadPoolExecutor(1) as reader:
        port = reserved.getsockname()[1]
        with closing(grpc.GrpcTunnel(port)) as server:
            server.accept_connections(accepted.put)
            near = client.dial(Member(0, "here", 0, (f"127.0.0.1:{port}",)))
            arrived = reader.submit(near.makefile("rb").read)
            with accepted.get(timeout=20) as far:
                far.sendall(bytes(size))
        return len(arrived.result(timeout=20))


def test_what_was_written_last_arrives_although_the_tunnel_is_closed() -> None:
    assert run_in_fork(lambda: _write_and_close(8 << 20)) == 8 << 20


def test_a_connection_is_made_where_python_cannot_create_ipv6_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with a kernel that was started with ``ipv6.disable=1``."""
    create = socket.socket.__init__

    def without_ipv6(self: socket.socket, family: int = -1, *args: int, **options: int) -> None:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        create(self, family, *args, **options)

    monkeypatch.setattr(socket.socket, "__init__", without_ipv6)
    assert run_in_fork(lambda: _write_and_close(10)) == 10


def test_without_grpcio_an_agent_ends_before_it_joins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc", None)
    with pytest.raises(UsageError, match="pip install grpcio"):
        stretto.join(link="grpc", environ=identity("127.0.0.1:1", 1, 2))


def _dial_early() -> bytes:
    accepted: queue.SimpleQueue[socket.socket] = queue.SimpleQueue()
    with ExitStack() as stack:
        port = stack.enter_context(reserve_tcp()).getsockname()[1]
        server = stack.enter_context(closing(grpc.GrpcTunnel(port)))
        client = stack.enter_context(closing(grpc.GrpcTunnel(0)))
        near = stack.enter_context(client.dial(Member(0, "here", 0, (f"127.0.0.1:{port}",))))
        near.sendall(b"early")
        time.sleep(0.2)  # lets the stream reach the server
        server.accept_connections(accepted.put)
        return stack.enter_context(accepted.get(timeout=20)).recv(100)


def test_a_connection_that_arrives_before_the_agent_accepts_is_kept() -> None:
    assert run_in_fork(_dial_early) == b"early"


def _answer_after_the_servers_end() -> bytes:
    with _connect() as (near, far):
        far.shutdown(socket.SHUT_WR)
        assert near.recv(100) == b""
        near.sendall(b"still here")
        return far.recv(100)


def test_each_direction_ends_by_itself() -> None:
    """An agent that leaves waits for its peer's end, which shows that the peer has read the last message."""
    assert run_in_fork(_answer_after_the_servers_end) == b"still here"
