"""The caller's side of a connection: finds an address that answers, and authenticates, also through a gateway."""

from __future__ import annotations

import errno
import queue
import socket
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from typing import Final

from stretto.transport.gateway import ANY_MACHINE, OWN_MACHINE
from stretto.transport.handshake import GATEWAY, TIMEOUT, Claim, Handshake, authenticate
from stretto.transport.relay import JOINED
from stretto.transport.tls import Certificate, unwrap_tls

_HEAD_START: Final = 0.25
"""Seconds after which the next address is tried too. A firewall lets an attempt wait for seconds without an answer."""
_ALL_HEAD_STARTS: Final = 1.0
"""Many addresses share about this time. The first one keeps its whole head start."""


def race[Route](
    routes: Sequence[Route], connect: Callable[[Route], socket.socket]
) -> Generator[tuple[Route, socket.socket | Exception]]:
    """Yield each route with its connection or its error, the quickest first (RFC 8305, *Happy Eyeballs*).

    A route is tried when the caller has rejected a result, or when the route before it has had its head start. The
    caller must close the iterator, which closes the connections that it has not yielded.
    """
    if len(routes) == 1:
        yield routes[0], _attempt(connect, routes[0])
        return
    results: queue.SimpleQueue[tuple[Route, socket.socket | Exception]] = queue.SimpleQueue()
    untried, running, head_start = list(routes), 0, _HEAD_START
    try:
        while untried or running:
            if untried:
                running += 1
                _in_thread(lambda route: results.put((route, _attempt(connect, route))), untried.pop(0))
            wait, head_start = head_start, min(_HEAD_START, _ALL_HEAD_STARTS / len(routes))
            with suppress(queue.Empty):
                result = results.get(timeout=wait if untried else None)
                running -= 1
                yield result
    finally:
        for _ in range(running):
            _in_thread(lambda late: _close(late.get()[1]), results)


def _attempt[Route](connect: Callable[[Route], socket.socket], route: Route) -> socket.socket | Exception:
    try:
        return connect(route)
    except Exception as e:  # (an address that another process has announced may be anything)
        return e


def _in_thread[Route](function: Callable[[Route], object], argument: Route) -> None:
    threading.Thread(target=function, args=(argument,), name="stretto-connect", daemon=True).start()


def _close(result: socket.socket | Exception) -> None:
    if isinstance(result, socket.socket):
        result.close()


def introduce(
    sock: socket.socket,
    secret: str,
    claim: Claim,
    certificate: Callable[[], Certificate],
    peer_name: str,
    *,
    encrypts: bool,
    timeout: float = TIMEOUT,
) -> tuple[socket.socket, Claim]:
    """Authenticate with whoever has answered. Return the connection and the peer's claim; close it on an error."""
    try:
        binding = b""
        if encrypts:
            sock.settimeout(timeout)
            sock = certificate().wrap_client(sock)
            binding = certificate().binding(sock)
        handshake = Handshake(secret, claim, is_dialer=True, binding=binding, peer_name=peer_name)
        return sock, authenticate(sock, handshake, timeout)
    except BaseException:
        sock.close()
        raise


def call(
    sock: socket.socket,
    secret: str,
    claim: Claim,
    certificate: Callable[[], Certificate],
    peer_name: str,
    *,
    encrypts: bool,
    may_relay: bool = True,
    timeout: float = TIMEOUT,
) -> tuple[socket.socket, Claim]:
    """Like :func:`introduce`, but if a gateway has answered, go on to the process that ``claim`` names.

    The caller and that process then encrypt and authenticate anew, so the gateway can read nothing.

    Args:
        may_relay: whether the gateway may forward the connection to another machine.

    Raises:
        ConnectionRefusedError: the gateway cannot reach the process.
    """
    sock, peer = introduce(sock, secret, claim, certificate, peer_name, encrypts=encrypts, timeout=timeout)
    if peer.rank != GATEWAY:
        return sock, peer
    try:
        sock.settimeout(timeout)
        sock = unwrap_tls(sock)
        sock.sendall(ANY_MACHINE if may_relay else OWN_MACHINE)
        if sock.recv(1) != JOINED:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the port is open, but the process is not behind it")
    except OSError:
        sock.close()
        raise
    return introduce(sock, secret, claim, certificate, peer_name, encrypts=True, timeout=timeout)
