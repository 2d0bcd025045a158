"""The bytes of one nonblocking socket: as they are within a machine, and in encrypted records between machines.

A connection between machines begins with TLS, in which both sides authenticate. Then :func:`seal` replaces TLS by the
records of :mod:`stretto.transport.records`, which take much less CPU time than Python's ``ssl``.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from stretto.transport.sockets import can_set_wake_bytes
from stretto.transport.tcp_info import read_round_trip
from stretto.transport.tls import unwrap_tls

if TYPE_CHECKING:
    from stretto.transport.records import RecordReader, RecordWriter

_MAX_WAKE_BYTES: Final = 512 << 10
"""While a larger body is read, the kernel wakes this process when this many bytes are there, not for each packet."""
_MIN_WAKE_BYTES: Final = 32 << 10
"""Below this it is not worth a system call to ask for that."""
_MAX_WAKE_ROUND_TRIP: Final = 0.005
"""Seconds. On a long link, asking for that lowers the throughput."""


class SealedSocket(socket.socket):
    """A socket with the keys of its two directions. Its own methods do not encrypt: use :func:`open_stream`."""

    writer: RecordWriter
    reader: RecordReader


def seal(sock: socket.socket) -> socket.socket:
    """Swap fresh secrets inside an authenticated TLS connection, and end TLS. The other side does the same.

    Return a :class:`SealedSocket`; a socket without TLS is returned as it is.
    """
    if not isinstance(sock, ssl.SSLSocket):
        return sock
    from stretto.transport import records  # noqa: PLC0415  (a run on one machine does not import cryptography)

    own_secret = os.urandom(records.SECRET_BYTES)
    sock.sendall(own_secret)
    peer_secret = sock.recv(records.SECRET_BYTES)  # (it is one record of TLS, so it arrives as a whole)
    if len(peer_secret) != records.SECRET_BYTES:
        raise ConnectionAbortedError("it has not sent its key")
    timeout = sock.gettimeout()
    sealed = SealedSocket(fileno=unwrap_tls(sock).detach())
    sealed.settimeout(timeout)
    sealed.writer = records.RecordWriter(own_secret)
    sealed.reader = records.RecordReader(peer_secret)
    return sealed


class Stream:
    """Writes and reads the bytes of a socket as they are.

    Attributes:
        committed: the bytes that a write has begun with, but has not reported as written. The next write must begin
            with the same ones.
        is_readable: whether a read would return bytes that the kernel no longer has, so that epoll does not show them.
        is_drained: whether the last read from the kernel took all that it had.
    """

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock = sock
        self.committed = 0
        self.is_readable = False
        self.is_drained = False
        self._wake_bytes = 1
        can_wake = sock.family != socket.AF_UNIX and can_set_wake_bytes(os.uname().release)
        self._sets_wake_bytes = can_wake and read_round_trip(sock) < _MAX_WAKE_ROUND_TRIP

    def write(self, views: Sequence[memoryview], limit: int | None) -> int:
        """Write the first bytes of ``views``, at most ``limit``, and return their number.

        Raises:
            BlockingIOError: call again when the socket is writable.
        """
        return self.sock.send(views[0][:limit]) if limit or len(views) == 1 else self.sock.sendmsg(views)

    def read_into(self, space: memoryview) -> int:
        """Read some bytes, and return their number; 0 at the end of the stream.

        Raises:
            BlockingIOError: call again when the socket is readable.
            ProtocolError: the bytes are not those that were sent.
        """
        count = self.sock.recv_into(space)
        self.is_drained = count < len(space)
        return count

    def expect(self, count: int) -> None:
        """Tell the kernel that ``count`` more bytes are sure to come, so that fewer are not worth a wake-up."""
        wanted = min(count, _MAX_WAKE_BYTES) if count >= _MIN_WAKE_BYTES else 1
        if wanted != self._wake_bytes and self._sets_wake_bytes:
            self._wake_bytes = wanted
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)


class SealedStream(Stream):
    """Writes and reads records. Bytes count as written once the kernel has all of their records."""

    def __init__(self, sock: SealedSocket) -> None:
        super().__init__(sock)
        self._writer = sock.writer
        self._reader = sock.reader
        self._unsent = memoryview(b"")

    def write(self, views: Sequence[memoryview], limit: int | None) -> int:
        if not self._unsent:
            self._unsent, self.committed = self._writer.seal(views, limit)
        self._unsent = self._unsent[self.sock.send(self._unsent) :]
        if self._unsent:
            raise BlockingIOError
        count = self.committed
        self.committed = 0
        return count

    def read_into(self, space: memoryview) -> int:
        if not self.is_readable:
            received = super().read_into(self._reader.space())
            if not received:
                return 0
            self._reader.advance(received)
            if not self._reader.is_readable:
                raise BlockingIOError
        count = self._reader.read_into(space)
        self.is_readable = self._reader.is_readable
        return count

    def expect(self, count: int) -> None:
        super().expect(self._reader.bytes_needed(count))


def open_stream(sock: socket.socket) -> Stream:
    """Return the stream of an authenticated socket, which becomes nonblocking."""
    return SealedStream(sock) if isinstance(sock, SealedSocket) else Stream(sock)
