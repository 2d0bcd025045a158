"""Listening sockets, and the options of sockets that carry data."""

from __future__ import annotations

import os
import random
import re
import socket
from contextlib import suppress
from functools import cache
from typing import Final

from stretto.errors import UsageError
from stretto.transport.addresses import is_this_machine
from stretto.transport.tcp_info import read_round_trip

UNIX_PREFIX: Final = "unix:"
"""Prefix of the addresses of Unix sockets."""
_DRAWS: Final = 100
_TCP_NOTSENT_LOWAT: Final = 25
_MIN_UNSENT_BYTES: Final = 256 << 10
"""Bytes that the kernel may buffer beyond what it is sending; they cannot be taken back when an exchange is dropped."""
_MAX_UNSENT_BYTES: Final = 2 << 20
"""The same on a fast link and within a machine, where they are sent in no time."""
_UNSENT_SECONDS: Final = 0.02
"""How long these bytes should keep a link busy, while the training has the core."""
CONGESTION_CONTROL: Final = b"bbr"
"""BBR does not mistake a lost packet for a full network (Cardwell et al., ACM Queue 14(5), 2016)."""
_WITHOUT_PACING: Final = b"reno"
"""Within a machine and on a short, fast link, few packets are lost, and BBR's pacing only takes CPU time."""
_FAST_RATE: Final = 1e9 / 8
_SHORT_SECONDS: Final = 0.001
_WAKES_WHEN_FULL: Final = 5, 12
"""The version of Linux from which on a process is woken if fewer bytes than ``SO_RCVLOWAT`` fit into the buffer."""


def listen_tcp(host: str = "", port: int = 0) -> socket.socket:
    """Return a TCP socket that listens on every interface, or on ``host``.

    Raises:
        UsageError: the port is in use.
    """
    try:
        if not host and socket.has_dualstack_ipv6():
            return socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=256)
        return socket.create_server((host, port), backlog=256)
    except OSError as e:
        raise UsageError(f"cannot listen on {host or '*'}:{port}: {e.strerror}; choose another port") from e


def draw_port(ports: range) -> int:
    """Return a free port for a server that starts later, also in another process.

    A closed connection leaves it in the state TIME_WAIT. For a minute, :func:`listen_tcp` gets it, but no other draw.

    Raises:
        UsageError: no port is free.
    """
    for port in random.SystemRandom().sample(ports, min(len(ports), _DRAWS)):
        with suppress(OSError), socket.socket() as listener:
            listener.bind(("", port))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.listen()
            with socket.create_connection(("127.0.0.1", port)):
                listener.accept()[0].close()
            return port
    raise UsageError(f"no port from {ports[0]} to {ports[-1]} is free; name another one with --port")


def reserve_tcp(port: int = 0) -> socket.socket:
    """Reserve a port on every interface, so that another server of this user can listen there (``SO_REUSEPORT``).

    Raises:
        UsageError: the port is in use.
    """
    if socket.has_dualstack_ipv6():
        sock = socket.socket(socket.AF_INET6)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    else:
        sock = socket.socket(socket.AF_INET)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    try:
        sock.bind(("", port))
    except OSError as e:
        sock.close()
        raise UsageError(f"cannot reserve port {port}: {e.strerror}; choose another port") from e
    return sock


def listen_unix() -> tuple[socket.socket, str]:
    """Return a listening Unix socket with an abstract name (it needs no file), and its address."""
    sock = socket.socket(socket.AF_UNIX)
    name = f"stretto-{os.getpid()}-{os.urandom(6).hex()}"
    sock.bind("\0" + name)
    sock.listen(256)
    return sock, UNIX_PREFIX + name


def configure(sock: socket.socket) -> None:
    """Set options for data: send at once, and notice within seconds that the machine at the other end is gone."""
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 5)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 7000)
    if is_this_machine(sock.getpeername()[0]):
        _set_sending(sock, _MAX_UNSENT_BYTES, _WITHOUT_PACING)
    else:
        _set_sending(sock, _MIN_UNSENT_BYTES, CONGESTION_CONTROL)


def adapt_to_rate(sock: socket.socket, rate: float) -> None:
    """Set options for a connection to another machine that carries ``rate`` bytes per second."""
    unsent_bytes = min(max(int(rate * _UNSENT_SECONDS), _MIN_UNSENT_BYTES), _MAX_UNSENT_BYTES)
    is_short_and_fast = rate >= _FAST_RATE and read_round_trip(sock) < _SHORT_SECONDS
    _set_sending(sock, unsent_bytes, _WITHOUT_PACING if is_short_and_fast else CONGESTION_CONTROL)


def _set_sending(sock: socket.socket, unsent_bytes: int, congestion_control: bytes) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, unsent_bytes)
    with suppress(OSError):  # (`stretto doctor` reports machines without BBR)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion_control)


@cache
def can_set_wake_bytes(release: str) -> bool:
    """Whether ``SO_RCVLOWAT`` is safe with this release of the kernel. With older ones a receiver may wait for ever.

    Sandboxes that imitate Linux report an old one.
    """
    version = re.match(r"(\d+)\.(\d+)", release)
    return version is not None and (int(version[1]), int(version[2])) >= _WAKES_WHEN_FULL
