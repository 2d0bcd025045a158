"""TLS between machines, with certificates made when the first of them calls.

Every process makes a self-signed certificate, which nobody verifies. Instead its hash is part of the authentication
with the shared secret (:mod:`stretto.transport.handshake`; RFC 5929, *tls-server-end-point*), so a man in the middle
without the secret is refused.
"""

from __future__ import annotations

import datetime
import hashlib
import os
import socket
import ssl
import threading
from functools import cache
from typing import NamedTuple

from stretto.core.linux import memory_file

TLS_FIRST_BYTE = b"\x16"
"""First byte of every TLS connection (a handshake record, RFC 8446 §5.1), and of no unencrypted Stretto connection."""

_NAME = "stretto"
_LIFETIME = datetime.timedelta(days=3650)


class _ServerSide(NamedTuple):
    """What a server needs: the TLS context with its certificate, and the SHA-256 of the certificate's DER encoding."""

    context: ssl.SSLContext
    fingerprint: bytes


class Certificate:
    """This process's certificate. It is created on first use, since connections within a machine need none."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._server: _ServerSide | None = None

    @property
    def fingerprint(self) -> bytes:
        """The SHA-256 of the certificate's DER encoding."""
        return self._server_side().fingerprint

    def _server_side(self) -> _ServerSide:
        with self._lock:
            if self._server is None:
                self._server = _create_server_side()
            return self._server

    def wrap_server(self, sock: socket.socket, *, handshake: bool = True) -> ssl.SSLSocket:
        """Encrypt a connected socket as the server; with ``handshake=False`` the caller has to run ``do_handshake``."""
        return self._server_side().context.wrap_socket(sock, server_side=True, do_handshake_on_connect=handshake)

    def wrap_client(self, sock: socket.socket, *, handshake: bool = True) -> ssl.SSLSocket:
        """Encrypt a connected socket as the client; with ``handshake=False`` the caller has to run ``do_handshake``."""
        return _client_context().wrap_socket(sock, do_handshake_on_connect=handshake)

    def binding(self, sock: socket.socket) -> bytes:
        """Return what identifies this connection in the authentication: the hash of the server's certificate; empty
        without TLS.
        """
        if not isinstance(sock, ssl.SSLSocket):
            return b""
        if sock.server_side:
            return self.fingerprint
        shown = sock.getpeercert(binary_form=True)
        if not shown:
            raise ssl.SSLError("the server showed no certificate")
        return hashlib.sha256(shown).digest()


def unwrap_tls(sock: socket.socket) -> socket.socket:
    """End TLS, which the other side does too, and return the plain connection; a socket without TLS is returned as it
    is.
    """
    if not isinstance(sock, ssl.SSLSocket):
        return sock
    timeout = sock.gettimeout()
    plain = socket.socket(fileno=sock.unwrap().detach())
    plain.settimeout(timeout)
    return plain


def make_certificate() -> Certificate:
    """Return a new certificate for this process."""
    return Certificate()


def _create_server_side() -> _ServerSide:
    """Create a new key (EC P-256) and its certificate. The key is never written to a disk."""
    from cryptography import x509  # noqa: PLC0415  (only processes that others call over TLS need it)
    from cryptography.hazmat.primitives import hashes, serialization  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415
    from cryptography.x509.oid import NameOID  # noqa: PLC0415

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _NAME)])
    now = datetime.datetime.now(datetime.UTC)
    signed = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + _LIFETIME)
        .sign(key, hashes.SHA256())
    )
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ) + signed.public_bytes(serialization.Encoding.PEM)
    return _ServerSide(_server_context(pem), signed.fingerprint(hashes.SHA256()))


def _server_context(pem: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    in_memory = memory_file(_NAME)  # ssl reads certificates from files only
    try:
        os.write(in_memory, pem)
        context.load_cert_chain(f"/proc/self/fd/{in_memory}")
    finally:
        os.close(in_memory)
    return context


@cache
def _client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
