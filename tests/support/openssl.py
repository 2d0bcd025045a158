"""Prepares OpenSSL for forks of processes whose threads use it."""

import hashlib
import socket
import ssl
from contextlib import suppress
from functools import cache

from stretto.transport.tls import make_certificate


@cache
def load_algorithms() -> None:
    """OpenSSL takes write locks at the first use of an algorithm. A fork may inherit read locks that nobody releases.

    The trial in ``fork()`` misses that, since its own algorithms are loaded by then.
    """
    for name in hashlib.algorithms_guaranteed:
        hashlib.new(name)
    shake_hands()


def shake_hands() -> None:
    """Make a TLS handshake with this process itself."""
    certificate = make_certificate()
    one, other = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with (
        certificate.wrap_client(one, handshake=False) as client,
        certificate.wrap_server(other, handshake=False) as server,
    ):
        while server.version() is None:
            for side in (client, server):
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
