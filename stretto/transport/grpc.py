"""A tunnel through gRPC: one bidirectional stream for each pair, for networks where only HTTP/2 gets through.

It is enough if one of the two can dial the other. Proxies are used as by gRPC itself (``https_proxy``, ``grpc_proxy``).
They can read nothing: between machines the data inside the stream is encrypted from end to end.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from typing import Any, Final

from stretto.core import Member
from stretto.core.optional_packages import needs_packages
from stretto.errors import UsageError
from stretto.transport.tunnel import CHUNK_BYTES, ConnectionCallback, socket_pair

_METHOD: Final = "/stretto.Link/Carry"
_MAX_CONNECTIONS: Final = 1024
"""Connections at once; each takes a thread of the server."""
_GRPC_THREAD: Final = "event_engine"
"""Name of the threads that gRPC runs as long as a channel or a server exists."""
_DIAL_TIMEOUT: Final = 3.0
"""Seconds to wait for one address."""
_CLOSE_TIMEOUT: Final = 1.0
"""Seconds that streams have at the end to deliver what was written last."""
_OPTIONS: Final = (
    ("grpc.max_send_message_length", -1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.http2.lookahead_bytes", 16 * CHUNK_BYTES),
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 1000),
    ("grpc.use_local_subchannel_pool", 1),  # a failed attempt does not delay the next one
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
)


def load() -> Any:
    """Import and return gRPC.

    Raises:
        UsageError: it is not installed.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # (errors are reported by this module)
    with needs_packages("link grpc", "grpcio"):
        import grpc  # noqa: PLC0415
    return grpc


def check_usable() -> None:
    """Check that a fork of this process, such as the communicator, can use gRPC. This does not import it.

    Raises:
        UsageError: it is not installed, or this process uses it already.
    """
    if find_spec("grpc") is None:
        load()
    for thread in os.listdir("/proc/self/task"):
        with suppress(OSError), open(f"/proc/self/task/{thread}/comm", encoding="utf-8", errors="replace") as name:
            if name.read().strip() == _GRPC_THREAD:
                raise UsageError(
                    "link grpc cannot be used in a process that uses gRPC already: create your own channels and "
                    "servers after stretto.join(), or choose another link"
                )


class GrpcTunnel:
    """A :class:`~stretto.transport.tunnel.Tunnel` whose server listens at ``port`` on every interface.

    Raises:
        UsageError: grpcio is not installed, or the port is in use.
    """

    def __init__(self, port: int) -> None:
        self._grpc = grpc = load()
        self._on_connection: ConnectionCallback | None = None
        self._is_accepting = threading.Event()
        self._channels: list[Any] = []
        self._server = grpc.server(ThreadPoolExecutor(_MAX_CONNECTIONS), options=_OPTIONS)
        handler = grpc.stream_stream_rpc_method_handler(self._handle_stream)
        service, method = _METHOD.lstrip("/").split("/")
        self._server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {method: handler})])
        try:
            self._server.add_insecure_port(f"[::]:{port}")  # (gRPC takes 0.0.0.0 where there is no IPv6)
        except RuntimeError as e:
            raise UsageError(f"gRPC cannot listen on port {port}: {e}") from e
        self._server.start()

    def accept_connections(self, on_connection: ConnectionCallback) -> None:
        self._on_connection = on_connection
        self._is_accepting.set()

    def dial(self, member: Member) -> socket.socket:
        """Connect to the first address of ``member`` that answers."""
        reasons = []
        for address in member.addresses:
            if not address.startswith(("unix:", "memory:")):
                channel = self._grpc.insecure_channel(address, options=_OPTIONS)
                try:
                    self._grpc.channel_ready_future(channel).result(timeout=_DIAL_TIMEOUT)
                except self._grpc.FutureTimeoutError:
                    reasons.append(f"{address}: no answer in {_DIAL_TIMEOUT:g} s")
                    channel.close()
                    continue
                self._channels.append(channel)
                near_end, far_end = socket_pair()
                incoming = channel.stream_stream(_METHOD)(_outgoing(near_end))
                threading.Thread(target=self._receive, args=(incoming, near_end), daemon=True).start()
                return far_end
        raise ConnectionRefusedError("; ".join(reasons))

    def close(self) -> None:
        for channel in self._channels:
            channel.close()
        self._server.stop(_CLOSE_TIMEOUT).wait()

    def _handle_stream(self, incoming: Iterable[bytes], _: Any) -> Iterator[bytes]:
        """Serve a stream that another process has opened.

        Returning ends both directions. So an empty message ends this side's data, and the caller ends the stream.
        """
        near_end, far_end = socket_pair()
        receiver = threading.Thread(target=self._receive, args=(incoming, near_end), daemon=True)
        receiver.start()
        self._is_accepting.wait(_DIAL_TIMEOUT)  # (the server runs before its owner can take connections)
        if self._on_connection is not None:
            self._on_connection(far_end)
        yield from _outgoing(near_end)
        yield b""
        receiver.join()

    def _receive(self, incoming: Iterable[bytes], near_end: socket.socket) -> None:
        with suppress(OSError, self._grpc.RpcError):
            for data in incoming:
                if data:
                    near_end.sendall(data)
                else:
                    near_end.shutdown(socket.SHUT_WR)
        with suppress(OSError):
            near_end.shutdown(socket.SHUT_WR)


def _outgoing(near_end: socket.socket) -> Iterator[bytes]:
    with suppress(OSError):
        while data := near_end.recv(CHUNK_BYTES):
            yield data
