"""How a client and the server prove to each other who they are: with the shared secret, or with the client's key.

Both use the mutual handshake of :mod:`stretto.transport.handshake`. With keys the server must first learn whose key to
use. So a first handshake with a public text only opens the connection. Then the client sends its name, and a second
handshake proves its key in both directions, bound to the same TLS connection.
"""

from __future__ import annotations

import secrets
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from stretto.errors import PeerLost, Refused
from stretto.federated.keys import MAX_NAME, ClientKey, KeyFolder
from stretto.federated.wire import MessageSocket, accept_client
from stretto.membership.connection import Credentials
from stretto.membership.dialer import connect
from stretto.transport import tls
from stretto.transport.handshake import ANYONE, TIMEOUT, Claim, Handshake, Purpose, authenticate

_OPENING: Final = "stretto: a federation with a key for each client"
"""Stands in for the secret in the first handshake. It is public, and proves nothing."""
_CLAIM: Final = Claim(Purpose.RENDEZVOUS, 0, 1, ANYONE)


class Revoked(Refused):
    """The client's key is no longer valid."""


def connect_to_server(address: str, proof: str | ClientKey) -> MessageSocket:
    """Return a connection to a server that has proven to know the shared secret or the client's key.

    Raises:
        OSError, PeerLost: the server cannot be reached.
        Refused: it knows another secret or key.
    """
    server, certificate = f"the server at {address}", tls.make_certificate()
    if isinstance(proof, str):
        with _explained(f"{server} has another secret, or wants a key: check STRETTO_SECRET, or set STRETTO_KEY"):
            return MessageSocket(
                connect(address, Credentials(proof, 1, lambda: certificate), ANYONE, server)[0], server
            )
    with _explained(f"{server} does not use keys: check the address, or join with its STRETTO_SECRET"):
        sock, _ = connect(address, Credentials(_OPENING, 1, lambda: certificate), ANYONE, server)
    try:
        sock.sendall(proof.name.encode().ljust(MAX_NAME))
        with _explained(f"{server} does not know this key of {proof.name}: check the address, or ask its operator"):
            binding = certificate.binding(sock)
            authenticate(sock, Handshake(proof.secret, _CLAIM, is_dialer=True, binding=binding, peer_name=server))
    except BaseException:
        sock.close()
        raise
    return MessageSocket(sock, server)


@dataclass(slots=True)
class Caller:
    """Somebody who has connected to the server.

    Attributes:
        sock: the connection; :meth:`authenticate` may replace it with an encrypted one.
        address: where the connection comes from.
        proof: what the server checks callers against.
        name: the name that the caller has given; empty before that.
        key: the key that the caller has proven; None with the shared secret.
    """

    sock: socket.socket
    address: str
    proof: str | KeyFolder
    name: str = ""
    key: ClientKey | None = None

    def authenticate(self, certificate: Callable[[], tls.Certificate]) -> MessageSocket:
        """Return the connection, once the caller has proven the shared secret or a key. The key may be revoked.

        Raises:
            PeerLost: the caller has gone.
            Refused: it has proven neither.
        """
        peer = f"the client at {self.address}"
        if isinstance(self.proof, str):
            with _explained("it has another secret, or a key"):
                self.sock = accept_client(self.sock, self.proof, certificate, peer)
            return MessageSocket(self.sock, peer)
        with _explained("it has a shared secret, and this server wants a key"):
            self.sock = accept_client(self.sock, _OPENING, certificate, peer)
        self.name = self._receive_name()
        key = self.proof.find(self.name)
        secret = secrets.token_hex(32) if key is None else key.secret  # (the caller does not learn which names exist)
        binding = certificate().binding(self.sock) if isinstance(self.sock, ssl.SSLSocket) else b""
        with _explained("no key was issued for this name" if key is None else "it has a wrong key"):
            authenticate(self.sock, Handshake(secret, _CLAIM, is_dialer=False, binding=binding, peer_name=peer))
        self.key = key
        return MessageSocket(self.sock, peer)

    def check_key(self) -> None:
        """Raise Revoked if the caller's key is no longer valid."""
        if isinstance(self.proof, KeyFolder) and (self.key is None or not self.proof.is_valid(self.key)):
            raise Revoked(f"the key of {self.name} is revoked; the server's operator can issue a new one")

    def _receive_name(self) -> str:
        self.sock.settimeout(TIMEOUT)
        raw = b""
        while len(raw) < MAX_NAME:
            if not (part := self.sock.recv(MAX_NAME - len(raw))):
                raise PeerLost(f"the client at {self.address} has closed the connection")
            raw += part
        self.sock.settimeout(None)
        return raw.decode("ascii", "replace").rstrip()


@contextmanager
def _explained(reason: str) -> Iterator[None]:
    """Replace the handshake's message about another secret, whose advice is meant for agents."""
    try:
        yield
    except Refused as e:
        if "another secret" not in str(e):
            raise
        raise Refused(reason) from None
