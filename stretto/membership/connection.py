"""A non-blocking control connection. An accepted one must authenticate before its messages are read."""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from stretto.core.words import own_words
from stretto.errors import ProtocolError, Refused
from stretto.membership.failure_detector import TcpStatus
from stretto.membership.messages import MAX_MESSAGE_BYTES, Decoder, Message
from stretto.transport import addresses, tls
from stretto.transport.handshake import ANYONE, TIMEOUT, Claim, Handshake, Purpose

SHORT_DEADLINE: Final = 1.0
"""Seconds to end a connection gracefully, and to authenticate while many others wait."""
_READ_BYTES: Final = 1 << 16
_MAX_UNSENT_BYTES: Final = 1 << 25
_TCP_THIN_LINEAR_TIMEOUTS: Final = 16
_tcp_info = struct.Struct("=24xI28xI8xII")
"""Four fields of Linux's ``struct tcp_info``: unacked, last_ack_recv (ms), rtt (us), rttvar (us)."""


class ConnectionEnded(Exception):
    """The other side has closed the connection."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """What this process authenticates with on a new connection.

    Attributes:
        secret: The secret of the run.
        uid: The uid of this process.
        certificate: Returns the TLS certificate. It is only created when needed.
    """

    secret: str
    uid: int
    certificate: Callable[[], tls.Certificate]


class Connection:
    """A control connection.

    An accepted connection goes through these stages: detection of TLS, TLS handshake, authentication, messages.

    Args:
        sock: The socket.
        ip: The address of the other side.
        port: The port of the other side.
        credentials: For an accepted connection, what this process authenticates with.
        uid: For an authenticated connection, the uid of the other process.
        is_gateway: Whether an accepted connection may be for another process.

    Attributes:
        uid: The uid of the other process; None until it has authenticated.
        deadline: When the current stage must be over, in monotonic time.
        gateway_call: What the other side wants, if it has authenticated and is a caller of the gateway.
        closing: Whether the last message was sent.
        bytes_received: Number of received bytes.
    """

    def __init__(
        self,
        sock: socket.socket,
        ip: str,
        port: int,
        *,
        credentials: Credentials | None = None,
        uid: int | None = None,
        is_gateway: bool = False,
    ) -> None:
        self.sock = sock
        self.fd = sock.fileno()
        self.uid = uid
        self.deadline = time.monotonic() + TIMEOUT
        self.gateway_call: Claim | None = None
        self.closing = False
        self.bytes_received = 0
        self._ip = addresses.without_scope(ip)
        self._address = addresses.join(self._ip, port)
        self._credentials, self._is_gateway = credentials, is_gateway
        self._handshake: Handshake | None = None
        self._decoder = Decoder(MAX_MESSAGE_BYTES)
        self._unsent = bytearray()
        self._tls_wants_write = False
        self._error: OSError | None = None
        self._read_stage = self._detect_tls if uid is None else self._read_messages
        sock.setblocking(False)
        set_socket_options(sock)

    @property
    def description(self) -> str:
        """The other side, for messages to the user."""
        return (
            f"an unknown process at {self._address}"
            if self.uid is None
            else f"{own_words().an_agent} at {self._address}"
        )

    @property
    def is_unused(self) -> bool:
        """Whether nothing has arrived. A process that tries several addresses at once closes the spare connections."""
        return self._read_stage == self._detect_tls

    @property
    def wants_write(self) -> bool:
        """Whether :meth:`flush` should be called when the socket is writable."""
        return bool(self._unsent) or self._tls_wants_write

    def read(self) -> list[Message]:
        """Reads what has arrived, and returns complete messages.

        Raises:
            Refused: The other side does not belong to the run.
            ProtocolError: It has sent an invalid message.
            ConnectionEnded: It has closed the connection.
            OSError: The connection broke.
        """
        self._tls_wants_write = False
        try:
            messages = self._read_stage()
            while isinstance(self.sock, ssl.SSLSocket) and self.sock.pending():
                messages += self._read_stage()
            return messages
        except BlockingIOError, ssl.SSLWantReadError:
            return []
        except ssl.SSLWantWriteError:
            self._tls_wants_write = True
            return []
        except ssl.SSLError as e:  # After a failed write, OpenSSL no longer names the cause.
            raise self._error or e from None

    def send(self, data: bytes) -> None:
        """Sends encoded messages. What the socket does not take now is sent by :meth:`flush`.

        Raises:
            ProtocolError: The other side has left too many earlier messages unread.
        """
        if len(self._unsent) + len(data) > _MAX_UNSENT_BYTES:
            raise ProtocolError("it does not read its messages")
        self._unsent += data
        self.flush()

    def flush(self) -> None:
        """Sends pending data. Errors are raised by :meth:`read`, since there may be data to read before."""
        try:
            while self._unsent:
                del self._unsent[: self.sock.send(self._unsent)]
            if self.closing:
                socket.socket.shutdown(self.sock, socket.SHUT_WR)
        except BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError:
            pass
        except OSError as e:
            self._error = e
            self._unsent.clear()

    def close_gracefully(self) -> None:
        """Sends pending data, and then reads and discards until the other side closes.

        If the socket were closed with unread data, the other side might lose the last messages.
        """
        if self._handshake is not None:
            self._unsent += self._handshake.rejection
        self.closing = True
        self.deadline = time.monotonic() + SHORT_DEADLINE
        self._read_stage = self._discard
        self.flush()

    def close(self) -> None:
        """Closes the connection at once, also for forked processes that have the same socket."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)
        self.sock.close()

    def tcp_status(self) -> TcpStatus:
        """Returns what the kernel knows about acknowledgements. They do not depend on the other process."""
        info = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _tcp_info.size)
        unacknowledged, last_ack, rtt, deviation = _tcp_info.unpack(info)
        return TcpStatus(unacknowledged, last_ack / 1e3, (rtt + max(4 * deviation, 200_000)) / 1e6)

    def _detect_tls(self) -> list[Message]:
        assert self._credentials is not None
        first = self.sock.recv(1, socket.MSG_PEEK)
        if not first:
            raise ConnectionEnded
        if first == tls.TLS_FIRST_BYTE:
            self.sock = self._credentials.certificate().wrap_server(self.sock, handshake=False)
            self._read_stage = self._finish_tls_handshake
        elif addresses.is_this_machine(self._ip):
            self._begin_authentication(b"")
        else:
            raise Refused(
                f"{self._address} is on another machine and does not use TLS; is it a Stretto {own_words().agent}?"
            )
        return []

    def _finish_tls_handshake(self) -> list[Message]:
        assert isinstance(self.sock, ssl.SSLSocket) and self._credentials is not None
        self.sock.do_handshake()
        self._begin_authentication(self._credentials.certificate().fingerprint)
        return []

    def _begin_authentication(self, binding: bytes) -> None:
        assert self._credentials is not None
        claim = Claim(Purpose.RENDEZVOUS, 0, self._credentials.uid, ANYONE)
        self._handshake = Handshake(
            self._credentials.secret,
            claim,
            is_dialer=False,
            binding=binding,
            peer_name=self._address,
            is_gateway=self._is_gateway,
        )
        self._read_stage = self._authenticate

    def _authenticate(self) -> list[Message]:
        assert self._handshake is not None
        self.send(self._handshake.receive(self._receive(self._handshake.bytes_wanted)))
        if self._handshake.done and self._handshake.answers_as_gateway:
            self.gateway_call = self._handshake.peer
            self._read_stage = self._discard
        elif self._handshake.done:
            self.uid = self._handshake.peer.rank
            self._read_stage = self._read_messages
        return []

    def _read_messages(self) -> list[Message]:
        return self._decoder.feed(self._receive(_READ_BYTES))

    def _discard(self) -> list[Message]:
        self._receive(_READ_BYTES)
        return []

    def _receive(self, max_bytes: int) -> bytes:
        data = self.sock.recv(max_bytes)
        if not data:
            raise self._error or ConnectionEnded
        self.bytes_received += len(data)
        return data


def set_socket_options(sock: socket.socket) -> None:
    """Sends small messages without delay, and has the kernel notice within seconds that the other machine is gone."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_THIN_LINEAR_TIMEOUTS, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 5)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 7000)
