"""Opens authenticated control connections. This blocks, so :class:`Dialer` does it in threads."""

from __future__ import annotations

import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final

from stretto.core.words import own_words
from stretto.errors import NetworkError, PeerLost, Refused
from stretto.membership.connection import Credentials, set_socket_options
from stretto.membership.failure_detector import Suspicion, classify_closed
from stretto.membership.messages import Participant
from stretto.transport import addresses
from stretto.transport.dialing import call, race
from stretto.transport.event_loop import EventLoop
from stretto.transport.handshake import TIMEOUT, Claim, Purpose

CONNECT_TIMEOUT: Final = 3.0
"""Seconds to open a TCP connection. Allows for the loss of one of its first packets."""
AUTHENTICATION_TIMEOUT: Final = 5.0
"""Seconds for the authentication of a known process. Allows for several round trips in a bad network."""

type DialResult = socket.socket | Suspicion


class Dialer:
    """Opens connections, each in a short-lived thread.

    Args:
        loop: The event loop.
        credentials: What this process authenticates with.
        host: This machine (:func:`stretto.transport.addresses.machine_id`).
        on_result: ``on_result(uid, result)`` is called in the loop's thread, with a connected socket or the reason why
            there is none.
        gateways: Returns the addresses of the gateways to which all processes keep lines.
    """

    def __init__(
        self,
        loop: EventLoop,
        credentials: Credentials,
        host: str,
        on_result: Callable[[int, DialResult], object],
        gateways: Callable[[], Sequence[str]],
    ) -> None:
        self._gateways = gateways
        self._loop, self._credentials, self._host, self._on_result = loop, credentials, host, on_result
        self._pending: set[int] = set()
        self._open = True
        self._lock = threading.Lock()  # protects _open: the loop must not be called after it may be closed

    def dial(self, participant: Participant) -> bool:
        """Starts to connect to a process. Returns False if that is in progress already."""
        if participant.uid in self._pending:
            return False
        self._pending.add(participant.uid)
        threading.Thread(target=self._connect, args=(participant,), name="stretto-dial", daemon=True).start()
        return True

    def cancel(self, uid: int) -> None:
        """Ignores the result for this process."""
        self._pending.discard(uid)

    def close(self) -> None:
        """Ignores all results from now on."""
        with self._lock:
            self._open = False
        self._pending.clear()

    def _connect(self, participant: Participant) -> None:
        result = reach(participant, self._credentials, self._host, self._gateways())
        with self._lock:
            if self._open:
                self._loop.call_soon(lambda: self._deliver(participant.uid, result))
            elif isinstance(result, socket.socket):
                result.close()

    def _deliver(self, uid: int, result: DialResult) -> None:
        if uid in self._pending:
            self._pending.discard(uid)
            self._on_result(uid, result)
        elif isinstance(result, socket.socket):
            result.close()


def reach(participant: Participant, credentials: Credentials, host: str, gateways: Sequence[str]) -> DialResult:
    """Connects from machine ``host`` to a known process, at one of its addresses or through one of the gateways."""
    failure = Suspicion("cut", "it has no address that can be reached from here")
    try:
        own = addresses_to_try(participant, host)
        with closing(race(list(dict.fromkeys([*own, *gateways])), _open_socket)) as connections:
            for address, sock in connections:
                result = _authenticate_known(address, sock, credentials, participant)
                if isinstance(result, socket.socket):
                    return result
                failure = result if address in own or not own else failure
    except Exception as e:  # the participant's own addresses may be anything, and the caller needs a result
        return Suspicion("cut", f"it cannot be connected to ({type(e).__name__}: {e})")
    return failure


def connect(
    address: str, credentials: Credentials, peer: int, peer_name: str, timeout: float = TIMEOUT
) -> tuple[socket.socket, int]:
    """Opens an authenticated connection, with TLS if the other process is on another machine.

    Args:
        address: Where the other process listens.
        credentials: What this process authenticates with.
        peer: The uid of the other process, or :data:`~stretto.transport.handshake.ANYONE`.
        peer_name: The name of the other process in error messages.
        timeout: Seconds for the authentication.

    Returns:
        A blocking socket, and the uid of the other process.

    Raises:
        OSError: No process listens there, or the connection broke.
        PeerLost: The other process closed the connection before the authentication was complete.
        Refused: It has another secret or version, or is not a Stretto process.
    """
    return _authenticate(_open_socket(address), credentials, peer, peer_name, timeout)


def _open_socket(address: str) -> socket.socket:
    sock = socket.create_connection(addresses.split(address), timeout=CONNECT_TIMEOUT)
    try:
        if sock.getsockname() == sock.getpeername():
            raise ConnectionRefusedError(None, "no process listens there, and the kernel connected the port to itself")
        set_socket_options(sock)
    except OSError:
        sock.close()
        raise
    return sock


def _authenticate(
    sock: socket.socket, credentials: Credentials, peer: int, peer_name: str, timeout: float
) -> tuple[socket.socket, int]:
    claim = Claim(Purpose.RENDEZVOUS, 0, credentials.uid, peer)
    try:
        is_remote = not addresses.is_this_machine(sock.getpeername()[0])
        sock, answer = call(
            sock, credentials.secret, claim, credentials.certificate, peer_name, encrypts=is_remote, timeout=timeout
        )
    except ssl.SSLEOFError as e:
        raise PeerLost(f"{peer_name} closed the connection during the TLS handshake") from e
    except ssl.SSLError as e:
        raise Refused(f"{peer_name} does not use TLS as expected ({e.reason or e}); check the port") from e
    except OSError:
        sock.close()
        raise
    sock.settimeout(None)
    return sock, answer.rank


def addresses_to_try(participant: Participant, host: str) -> list[str]:
    """Returns where machine ``host`` may reach a process: on the same machine at its loopback address first."""
    loopback = [a for a in participant.control_addresses if addresses.is_loopback(addresses.split(a)[0])]
    others = [a for a in participant.control_addresses if a not in loopback]
    return loopback + others if participant.host == host else others


def _authenticate_known(
    address: str, sock: socket.socket | Exception, credentials: Credentials, participant: Participant
) -> DialResult:
    begin = time.monotonic()
    name = f"{own_words().agent} {participant.label} at {address}"
    try:
        if isinstance(sock, Exception):
            raise sock
        return _authenticate(sock, credentials, participant.uid, name, AUTHENTICATION_TIMEOUT)[0]
    except Refused as e:
        if time.monotonic() - begin >= AUTHENTICATION_TIMEOUT:
            return Suspicion("stopped", f"its machine answers at {address}, but its process does not ({e})")
        return Suspicion("closed", f"another process answers at {address}: {e}")
    except PeerLost as e:
        return Suspicion("closed", str(e))
    except ConnectionRefusedError:
        return _with_details(classify_closed("refused"), address)
    except (OSError, NetworkError) as e:
        return _with_details(classify_closed("unreachable"), f"{address}: {getattr(e, 'strerror', None) or e}")


def _with_details(suspicion: Suspicion, details: str) -> Suspicion:
    return Suspicion(suspicion.kind, f"{suspicion.reason} ({details})")
