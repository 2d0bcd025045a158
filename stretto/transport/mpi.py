"""A tunnel through MPI, for processes started by ``mpirun`` and networks that MPI uses best.

One thread carries all connections: it sends what it reads from their sockets, and writes to them what arrives. A
connection is identified by the process that opened it, and a number that this one chose. When one process dies, MPI
ends all others; so a run over this transport does not survive a death.
"""

from __future__ import annotations

import os
import select
import socket
import threading
from collections import deque
from contextlib import suppress
from typing import Any, Final, NamedTuple

from stretto.core import Member
from stretto.core.optional_packages import needs_packages
from stretto.errors import UsageError
from stretto.transport.tunnel import CHUNK_BYTES, ConnectionCallback, socket_pair

_MAX_CONNECTIONS: Final = 8192
"""Connections that one process may open; MPI guarantees tags up to 32767."""
_POLL_SECONDS: Final = 2e-4
"""Seconds between two checks for incoming data while nothing is being sent."""


class _Stream(NamedTuple):
    """A connection to another MPI process; an even ``tag`` means that this process opened it."""

    peer: int
    tag: int


def load() -> Any:
    """Import and return MPI, initialized.

    Raises:
        UsageError: mpi4py or MPI is not installed, or Open MPI's ``mpirun`` did not start this process. (MPICH's
            launcher watches the process that it started, and takes the end of the communicator for a crash.)
    """
    if "PMIX_RANK" not in os.environ:
        raise UsageError(
            "link mpi needs agents that are started by Open MPI: mpirun -n 4 python train.py; use link tcp"
        )
    with needs_packages("link mpi", "mpi4py"):
        from mpi4py import MPI  # noqa: PLC0415  (this initializes MPI)
    return MPI


class MpiTunnel:
    """A :class:`~stretto.transport.tunnel.Tunnel` between the processes that ``mpirun`` has started; labels are MPI
    ranks.

    Raises:
        UsageError: see :func:`load`.
    """

    def __init__(self) -> None:
        self._mpi = load()
        self._comm = self._mpi.COMM_WORLD
        self._on_connection: ConnectionCallback | None = None
        self._sockets: dict[_Stream, socket.socket] = {}
        self._stream_of_fd: dict[int, _Stream] = {}
        self._half_closed: set[_Stream] = set()
        self._pending_sends: deque[tuple[Any, bytes]] = deque()
        self._poll = select.epoll()
        self._num_dialled = 0
        self._lock, self._open = threading.Lock(), True
        self._thread = threading.Thread(target=self._forward, daemon=True)
        self._thread.start()

    def accept_connections(self, on_connection: ConnectionCallback) -> None:
        self._on_connection = on_connection

    def dial(self, member: Member) -> socket.socket:
        with self._lock:
            self._num_dialled += 1
            if self._num_dialled > _MAX_CONNECTIONS:
                raise ConnectionRefusedError(f"more than {_MAX_CONNECTIONS} connections were opened over MPI")
            return self._add(_Stream(member.label, 2 * self._num_dialled))

    def close(self) -> None:
        """Send what was written so far, and finalise MPI; all processes do so together."""
        self._open = False
        self._thread.join()
        self._mpi.Finalize()

    def _add(self, stream: _Stream) -> socket.socket:
        near_end, far_end = socket_pair()
        self._sockets[stream], self._stream_of_fd[near_end.fileno()] = near_end, stream
        self._poll.register(near_end.fileno(), select.EPOLLIN)
        return far_end

    def _forward(self) -> None:
        status = self._mpi.Status()
        while self._open or self._pending_sends:
            received = False
            while self._comm.Iprobe(self._mpi.ANY_SOURCE, self._mpi.ANY_TAG, status):
                self._receive(status)
                received = True
            for fd, _ in self._poll.poll(0 if received or self._pending_sends else _POLL_SECONDS):
                self._send(fd)
            while self._pending_sends and self._pending_sends[0][0].Test():
                self._pending_sends.popleft()

    def _send(self, fd: int) -> None:
        """Send what a socket has to say; an empty message when it has ended."""
        stream = self._stream_of_fd[fd]
        try:
            data = self._sockets[stream].recv(CHUNK_BYTES)
        except OSError:
            data = b""
        self._pending_sends.append((self._comm.Isend([data, self._mpi.BYTE], stream.peer, stream.tag), data))
        if not data:
            self._poll.unregister(fd)
            self._close_direction(stream)

    def _receive(self, status: Any) -> None:
        data = bytearray(status.Get_count(self._mpi.BYTE))
        peer, tag = status.Get_source(), status.Get_tag()
        self._comm.Recv([data, self._mpi.BYTE], peer, tag)
        stream = _Stream(peer, tag ^ 1)  # (the process that opened the connection uses the even tag)
        with self._lock:
            near_end = self._sockets.get(stream)
            if near_end is None and data and self._on_connection is not None:
                far_end = self._add(stream)
                self._on_connection(far_end)
                near_end = self._sockets[stream]
        if near_end is not None:
            with suppress(OSError):
                if data:
                    near_end.sendall(data)
                else:
                    near_end.shutdown(socket.SHUT_WR)
            if not data:
                self._close_direction(stream)

    def _close_direction(self, stream: _Stream) -> None:
        """One direction has ended; the second time the connection is over."""
        if stream not in self._half_closed:
            self._half_closed.add(stream)
            return
        self._half_closed.discard(stream)
        near_end = self._sockets.pop(stream)
        del self._stream_of_fd[near_end.fileno()]
        near_end.close()
