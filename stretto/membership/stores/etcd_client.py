"""HTTP client for the JSON gateway of etcd 3.4 or later. Needs only the standard library.

Certificates, user and password are read from the environment variables of ``etcdctl``: ``ETCDCTL_CACERT``,
``ETCDCTL_CERT``, ``ETCDCTL_KEY``, ``ETCDCTL_USER`` and ``ETCDCTL_PASSWORD``.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from stretto.errors import NetworkError, ProtocolError, UsageError
from stretto.membership.stores.base import SESSION_TIMEOUT, STORE_TIMEOUT
from stretto.transport.addresses import join

_FIRST_TIMEOUT: Final = 0.9
"""Seconds after which the next server is asked. Doubled when all servers were asked, since the cluster may be slow."""
_RETRY_DELAY: Final = 0.1
_MAX_RESPONSE_BYTES: Final = 1 << 26
_UNAVAILABLE_STATUSES: Final = (500, 502, 503, 504)
_INVALID_TOKEN: Final = ("invalid auth token", "revision of auth store is old")
_AUTHENTICATION_DISABLED: Final = "authentication is not enabled"


@dataclass(frozen=True, slots=True)
class Access:
    """How to connect to etcd: with TLS or without, and as which user (empty: without authentication)."""

    tls: ssl.SSLContext | None = None
    user: str = ""
    password: str = ""


def read_access(environ: Mapping[str, str], *, tls: bool) -> Access:
    """Returns what the variables of ``etcdctl`` say.

    Raises:
        UsageError: A certificate or key cannot be read.
    """
    user, colon, password = environ.get("ETCDCTL_USER", "").partition(":")
    if not colon:
        password = environ.get("ETCDCTL_PASSWORD", "")
    if not tls:
        return Access(None, user, password)
    try:
        context = ssl.create_default_context(cafile=environ.get("ETCDCTL_CACERT") or None)
        if environ.get("ETCDCTL_CERT"):
            context.load_cert_chain(environ["ETCDCTL_CERT"], environ.get("ETCDCTL_KEY") or None)
    except OSError as e:
        raise UsageError(
            f"cannot use the certificates for etcd ({e}); check ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY"
        ) from e
    return Access(context, user, password)


class EtcdClient:
    """Sends each request to the server that has answered last, and to the others in turn if it does not answer."""

    def __init__(self, servers: tuple[tuple[str, int], ...], access: Access = Access()) -> None:
        self._servers, self._access = servers, access
        self._token = ""
        self._needs_token = bool(access.user)

    def request(self, method: str, **arguments: Any) -> dict[str, Any]:
        """Returns the response to ``POST /v3/METHOD``.

        Raises:
            NetworkError: No server has answered for too long, or etcd has returned an error.
        """
        deadline, reason = time.monotonic() + STORE_TIMEOUT, "the URL names no server"
        timeout = _FIRST_TIMEOUT if len(self._servers) > 1 else STORE_TIMEOUT
        while True:
            for server in self._servers:
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    raise NetworkError(f"etcd has not answered at {self._addresses} for {STORE_TIMEOUT:g} s ({reason})")
                try:
                    response = self._request_from(server, method, arguments, min(timeout, remaining))
                except _ServerUnavailable as e:
                    reason = str(e)
                else:
                    self._prefer(server)
                    return response
            timeout *= 2
            time.sleep(_RETRY_DELAY)

    def stream(self, method: str, **arguments: Any) -> Stream:
        """Sends a request with a streamed response to the first server that accepts it.

        Raises:
            NetworkError: No server accepts it.
        """
        reason = ""
        for server in self._servers:
            try:
                stream = Stream(server, method, arguments, _FIRST_TIMEOUT, self._access.tls, self._get_token(server))
            except _ServerUnavailable as e:
                reason = str(e)
            else:
                self._prefer(server)
                stream.set_timeout(SESSION_TIMEOUT)
                return stream
        raise NetworkError(f"etcd does not answer at {self._addresses} ({reason})")

    def renew_token(self) -> None:
        """Authenticates again before the next request. For errors in streamed responses."""
        self._token = ""

    def _request_from(
        self, server: tuple[str, int], method: str, arguments: dict[str, Any], timeout: float
    ) -> dict[str, Any]:
        token = self._get_token(server)
        try:
            return self._send(server, method, arguments, timeout, token)
        except NetworkError as e:
            if not token or not any(text in str(e) for text in _INVALID_TOKEN):
                raise
        self.renew_token()
        return self._send(server, method, arguments, timeout, self._get_token(server))

    def _send(
        self, server: tuple[str, int], method: str, arguments: dict[str, Any], timeout: float, token: str
    ) -> dict[str, Any]:
        with contextlib.closing(Stream(server, method, arguments, timeout, self._access.tls, token)) as stream:
            return stream.read_all()

    def _get_token(self, server: tuple[str, int]) -> str:
        """Returns a token for this user. Authenticates if there is none; like ``etcdctl``, not if that is disabled."""
        if self._needs_token and not self._token:
            credentials = {"name": self._access.user, "password": self._access.password}
            try:
                self._token = self._send(server, "auth/authenticate", credentials, _FIRST_TIMEOUT, "")["token"]
            except NetworkError as e:
                if _AUTHENTICATION_DISABLED not in str(e):
                    raise
                self._needs_token = False
        return self._token

    def _prefer(self, server: tuple[str, int]) -> None:
        if self._servers[0] != server:
            self._servers = (server, *(other for other in self._servers if other != server))

    @property
    def _addresses(self) -> str:
        return ",".join(join(*server) for server in self._servers)


class Stream:
    """A request to one server, and its response, which is read as a whole or line by line."""

    def __init__(
        self,
        server: tuple[str, int],
        method: str,
        arguments: dict[str, Any],
        timeout: float,
        tls: ssl.SSLContext | None = None,
        token: str = "",
    ) -> None:
        self._connection = (
            http.client.HTTPConnection(*server, timeout=timeout)
            if tls is None
            else http.client.HTTPSConnection(*server, timeout=timeout, context=tls)
        )
        try:
            headers = {"Authorization": token} if token else {}
            self._connection.request("POST", f"/v3/{method}", json.dumps(arguments), headers)
            self._sock = self._connection.sock
            self._response = self._connection.getresponse()
        except ssl.SSLCertVerificationError as e:
            self._connection.close()
            raise NetworkError(
                f"the certificate of etcd at {join(*server)} is not valid ({e.verify_message}); set ETCDCTL_CACERT to "
                "the certificate of its authority"
            ) from e
        except (OSError, http.client.HTTPException) as e:
            self._connection.close()
            raise _ServerUnavailable(f"{join(*server)}: {e}") from e
        if self._response.status in _UNAVAILABLE_STATUSES:
            self.close()
            raise _ServerUnavailable(f"{join(*server)}: {self._response.status} {self._response.reason}")

    def set_timeout(self, seconds: float) -> None:
        """Changes how long :meth:`read_line` waits."""
        self._sock.settimeout(seconds)

    def read_all(self) -> dict[str, Any]:
        """Returns the whole response."""
        try:
            data = self._response.read(_MAX_RESPONSE_BYTES)
        except (OSError, http.client.HTTPException) as e:
            raise _ServerUnavailable(str(e)) from e
        finally:
            self._response.close()
        response = _parse_json(data)
        if self._response.status != http.client.OK:
            raise NetworkError(f"etcd has returned an error: {_error_text(response) or self._response.reason}")
        return response

    def read_line(self) -> dict[str, Any] | None:
        """Returns the next line, or None if the stream has ended or nothing has arrived before the timeout."""
        try:
            data = self._response.readline(_MAX_RESPONSE_BYTES)
        except OSError, ValueError, http.client.HTTPException:
            data = b""
        if data:
            return _parse_json(data)
        self._response.close()
        return None

    def close(self) -> None:
        """Closes the connection. Can be called from another thread during :meth:`read_line`."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._sock.close()


class _ServerUnavailable(NetworkError):
    """This server does not answer, but another one may."""


def _error_text(response: dict[str, Any]) -> str:
    """Returns the message of an error: in ``error`` until etcd 3.5, in ``message`` from 3.6 on."""
    error = response.get("error") or response.get("message") or ""
    return str(error.get("message", error) if isinstance(error, dict) else error)


def _parse_json(data: bytes) -> dict[str, Any]:
    try:
        response = json.loads(data)
    except ValueError as e:
        raise ProtocolError(f"the server that answers is not etcd, or needs etcds://: {data[:60]!r}") from e
    if not isinstance(response, dict):
        raise ProtocolError(f"the server that answers is not etcd: {data[:60]!r}")
    return response
