"""Machines check their connections to each other: each serves requests and sends requests to all others.

    GET  /about   description of the machine
    GET  /time    its clock
    POST /take    receives bytes, to measure the rate; one request at a time
    GET  /ways    its own measurements, when they are complete, and which machines have reached it

Each request needs a token that follows from the secret, and each answer is encrypted with that secret.
The server remembers who has sent requests: a machine that reaches us but cannot be reached is open in one direction
only.
"""

from __future__ import annotations

import hmac
import http.client
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Final, Self

import msgspec
from cryptography.fernet import InvalidToken

from stretto.core.decoding import decode_json
from stretto.errors import UsageError
from stretto.monitoring.doctor.findings import LinkMeasurement, PeerReport
from stretto.monitoring.doctor.machine import MachineInfo
from stretto.transport.addresses import join, without_scope
from stretto.transport.cipher import make_cipher
from stretto.transport.secret import check_secret, read_secret
from stretto.transport.tcp_info import read_tcp_stats

PORT: Final = 29410
_CLOCK_READINGS: Final = 12
"""How often a clock is read; the fastest answer counts."""
_FIRST_BYTES, _MAX_BYTES = 128 << 10, 64 << 20
"""Bytes of the first transfer, which shows how many fit into half a second; the second one has at most ``_MAX_BYTES``.
"""
_MEASURED_SECONDS: Final = 0.5
_TIMEOUT: Final = 5.0


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = _TIMEOUT
    disable_nagle_algorithm = True  # otherwise answers may take 40 ms, and clocks seem 20 ms off
    check: ClassVar[NetworkCheck]

    def do_GET(self) -> None:
        if not self._is_allowed():
            return
        match self.path:
            case "/about":
                self._answer(msgspec.json.encode(self.check.own))
            case "/time":
                self._answer(repr(self.check.clock()).encode())
            case "/ways":
                visitors = [other for other in self.check.others if self.check.has_visited(other)]
                self._answer(msgspec.json.encode((self.check.measured, visitors) if self.check.done else None))
            case _:
                self.send_error(404)

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not self._is_allowed():
            return
        if not length.isdigit() or int(length) > _MAX_BYTES:
            self.send_error(400)
            return
        left = int(length)
        with self.check.taking:
            while left and (block := self.rfile.read(min(left, 1 << 16))):
                left -= len(block)
        self._answer(b"")

    def _is_allowed(self) -> bool:
        is_allowed = hmac.compare_digest(self.headers.get("Authorization", "").encode(), self.check.token.encode())
        (self.check.visitors if is_allowed else self.check.refused).add(without_scope(self.client_address[0]))
        if not is_allowed:
            self.send_error(http.client.FORBIDDEN)
        return is_allowed

    def _answer(self, plain: bytes) -> None:
        body = self.check.cipher.encrypt(plain)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Requests are not logged."""


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore a client that has gone, and show any other error."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class NetworkCheck:
    """Checks the connections from this machine to ``others`` (IPs or names), and answers their requests.

    A context manager. ``clock`` returns seconds since 1970.

    Raises:
        UsageError: the port is in use, or there is no secret.
    """

    def __init__(
        self,
        own: MachineInfo,
        others: Sequence[str],
        port: int,
        environ: Mapping[str, str],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.own, self.others, self.clock = own, others, clock
        self.visitors: set[str] = set()
        self.refused: set[str] = set()
        self.measured: dict[str, LinkMeasurement] = {}
        self.done = False
        self.taking = threading.Lock()
        self._port = port
        secret = _find_secret(environ)
        self.cipher = make_cipher(secret, "doctor")
        self.token = f"Bearer {hmac.digest(secret.encode(), b'token of doctor', 'sha256').hex()}"
        handler: Callable[..., _Handler] = type("Handler", (_Handler,), {"check": self})
        try:
            self._server = _Server(("", port), handler)
        except OSError as e:
            raise UsageError(f"port {port} is in use ({e.strerror}); give another --port, the same everywhere") from e
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.1,), daemon=True)

    def check_peers(self, seconds: float, log_message: Callable[[str], None]) -> list[PeerReport]:
        """Check the connections to all others, and return the results with their own measurements.

        Machines that do not answer yet are waited for, up to ``seconds``.
        """
        deadline, waiting = time.monotonic() + seconds, list(self.others)
        reports: dict[str, PeerReport] = {}
        announced = False
        while waiting and time.monotonic() < deadline:
            for other in list(waiting):
                found = self._check_peer(other)
                if found is not None:
                    reports[other] = found
                    waiting.remove(other)
            if waiting and not announced:
                announced = True
                log_message(f"waiting for {', '.join(waiting)}: run the same command there")
            time.sleep(0.2 if waiting else 0)
        self.measured = {other: one.way for other, one in reports.items() if one.way is not None}
        self.done = True
        for other in waiting:
            reports[other] = PeerReport(address=other, visits=self.has_visited(other))
        return [self._add_measurements(reports[other], deadline) for other in self.others]

    def has_visited(self, other: str) -> bool:
        return bool(self.visitors & _resolve(other))

    def _check_peer(self, other: str) -> PeerReport | None:
        """Return the result for one machine, or None if it does not answer."""
        connection = http.client.HTTPConnection(join(other, self._port), timeout=_TIMEOUT)
        try:
            about = decode_json(self._ask(connection, "/about"), MachineInfo)
            offset, trip = min((self._clock_offset(connection) for _ in range(_CLOCK_READINGS)), key=lambda one: one[1])
            way = self._measure(connection, offset, trip)
            return PeerReport(address=other, facts=about, secret=True, way=way, visits=True)
        except InvalidToken:
            return PeerReport(address=other, secret=False, visits=True)
        except OSError, http.client.HTTPException, msgspec.DecodeError, ValueError:
            has_other_secret = self.refused & _resolve(other)  # (then it may have ended already)
            return PeerReport(address=other, secret=False, visits=True) if has_other_secret else None
        finally:
            connection.close()

    def _ask(self, connection: http.client.HTTPConnection, path: str, body: bytes | None = None) -> bytes:
        """Return the answer.

        Raises:
            InvalidToken: the other machine has another secret.
        """
        connection.request("GET" if body is None else "POST", path, body, {"Authorization": self.token})
        answer = connection.getresponse()
        if answer.status not in (http.client.OK, http.client.FORBIDDEN):
            raise http.client.HTTPException(f"status {answer.status}")
        return self.cipher.decrypt(answer.read(1 << 20))

    def _measure(self, connection: http.client.HTTPConnection, offset: float, trip: float) -> LinkMeasurement:
        size, rate = _FIRST_BYTES, 0.0
        for _ in range(2):
            begin = time.monotonic()
            self._ask(connection, "/take", bytes(size))
            rate = size / max(time.monotonic() - begin - trip, 1e-6)
            size = int(min(_MAX_BYTES, max(_FIRST_BYTES, rate * _MEASURED_SECONDS)))
        stats = read_tcp_stats(connection.sock, 0, 0)
        return LinkMeasurement(
            offset=offset, delay=stats.delay or trip / 2, rate=rate, lost=stats.retransmitted / max(1, stats.sent)
        )

    def _clock_offset(self, connection: http.client.HTTPConnection) -> tuple[float, float]:
        """Return by how many seconds its clock is ahead, and the round-trip time (NTP: Mills, RFC 5905, section 8)."""
        begin = self.clock()
        peer_time = float(self._ask(connection, "/time"))
        end = self.clock()
        return peer_time - (begin + end) / 2, end - begin

    def _add_measurements(self, reports: PeerReport, deadline: float) -> PeerReport:
        """Wait until that machine has measured its own connections, and add the results."""
        while reports.facts is not None and time.monotonic() < deadline + _TIMEOUT:
            connection = http.client.HTTPConnection(join(reports.address, self._port), timeout=_TIMEOUT)
            try:
                answer = self._ask(connection, "/ways")
                found = decode_json(answer, tuple[dict[str, LinkMeasurement], frozenset[str]] | None)
            except OSError, http.client.HTTPException, msgspec.DecodeError, InvalidToken:
                return reports  # it has finished already
            finally:
                connection.close()
            if found is not None:
                return msgspec.structs.replace(reports, ways=found[0], visitors=found[1])
            time.sleep(0.1)
        return reports

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if error is None and self.measured:
            time.sleep(1.0)  # the others may still ask what we measured
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def _resolve(host: str) -> set[str]:
    try:
        return {without_scope(str(entry[4][0])) for entry in socket.getaddrinfo(host, None)}
    except OSError:
        return set()


def _find_secret(environ: Mapping[str, str]) -> str:
    if environ.get("STRETTO_SECRET_FILE") and not environ.get("STRETTO_SECRET"):
        return read_secret(Path(environ["STRETTO_SECRET_FILE"]))
    return check_secret(environ.get("STRETTO_SECRET", ""), "STRETTO_SECRET")
