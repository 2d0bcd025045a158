"""Listening sockets, and the options of sockets that carry data."""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from functools import cache
from typing import Final

from stretto.errors import UsageError
from stretto.transport.addresses import is_this_machine

UNIX_PREFIX: Final = "unix:"
"""Prefix of the addresses of Unix sockets."""
_TCP_NOTSENT_LOWAT: Final = 25
_MAX_UNSENT_BYTES: Final = 256 << 10
"""Bytes that the kernel may buffer beyond what it is sending; they cannot be taken back when an exchange is dropped."""
_MAX_UNSENT_BYTES_HERE: Final = 2 << 20
"""The same within a machine, where they are sent in no time: fewer, larger writes take less of the processor."""
CONGESTION_CONTROL: Final = b"bbr"
"""BBR does not mistake a lost packet for a full network (Cardwell et al., ACM Queue 14(5), 2016)."""
_CONGESTION_HERE: Final = b"reno"
"""Within a machine no packet is lost. If BBR is the system's default, its pacing only takes time of the processor."""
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
    here = is_this_machine(sock.getpeername()[0])
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _MAX_UNSENT_BYTES_HERE if here else _MAX_UNSENT_BYTES)
    with suppress(OSError):  # (`stretto doctor` reports machines without BBR)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _CONGESTION_HERE if here else CONGESTION_CONTROL)


@cache
def can_set_wake_bytes(release: str) -> bool:
    """Whether ``SO_RCVLOWAT`` is safe with this release of the kernel. With older ones a receiver may wait for ever.

    Sandboxes that imitate Linux report an old one.
    """
    version = re.match(r"(\d+)\.(\d+)", release)
    return version is not None and (int(version[1]), int(version[2])) >= _WAKES_WHEN_FULL
