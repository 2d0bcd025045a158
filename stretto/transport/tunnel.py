"""The interface of transports that carry the bytes of sockets, for networks where plain sockets do not get through.

Whoever asks for a connection gets one end of a socket pair; the tunnel carries what is written to it. So
authentication, encryption and frames are the same as over other transports.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final, Protocol

from stretto.core import Member

type ConnectionCallback = Callable[[socket.socket], None]
CHUNK_BYTES: Final = 1 << 20
"""The most bytes that are carried at once."""


class Tunnel(Protocol):
    """One process's end of the tunnel."""

    def accept_connections(self, on_connection: ConnectionCallback) -> None:
        """Pass connections that others open to ``on_connection`` from now on, in whatever thread they arrive."""
        ...

    def dial(self, member: Member) -> socket.socket:
        """Return a connection to ``member``; raises the same errors as :func:`socket.create_connection`."""
        ...

    def close(self) -> None: ...


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a connection within this process, with large buffers."""
    ends = socket.socketpair()
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * CHUNK_BYTES)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * CHUNK_BYTES)
    return ends
