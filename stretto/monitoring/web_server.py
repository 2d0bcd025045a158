"""Serves the web page of a run to browsers, terminals and Prometheus, and receives events from other machines.

    GET /          the page
    GET /events    snapshots of the run (server-sent events), whenever something has changed
    GET /picture   one snapshot, as JSON
    GET /metrics   metrics for Prometheus
    POST /events   lines of an event log, from another machine

Every request needs the token, as ``?token=`` or as a bearer token. Pages of other sites cannot send requests: their
``Origin`` is not ours, and if their own name leads to this machine, neither is their ``Host``. A request must arrive
within :data:`TIMEOUT` seconds, and so must each answer be read.

The page is a single file. It contains the run, or asks the server for it.
"""

from __future__ import annotations

import hmac
import io
import ipaddress
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar, Final
from urllib.parse import parse_qs, urlsplit

import msgspec

from stretto.errors import UsageError
from stretto.monitoring.export import prometheus_text
from stretto.monitoring.follow import Tail
from stretto.monitoring.run_state import Run
from stretto.monitoring.snapshot import Snapshot

_DATA_ELEMENT = '<script type="application/json" id="picture">{}</script>'


@cache
def _page() -> str:
    return Path(__file__).with_name("page.html").read_text(encoding="utf-8")


def page_style() -> str:
    """Return the style sheet that all pages share."""
    return _page().partition("<style>")[2].partition("</style>")[0]


def page(snapshot: Snapshot | None = None) -> str:
    """Return the page as HTML. It shows ``snapshot`` or, without one, what its server sends."""
    json = msgspec.json.encode(snapshot).decode().replace("<", "\\u003c")  # no text can end the script element
    return _page().replace(_DATA_ELEMENT.format("null"), _DATA_ELEMENT.format(json))


_INTERVAL: Final = 0.5
"""Seconds between two snapshots."""
_MAX_BODY: Final = 4 << 20
"""Bytes of the largest request."""
TIMEOUT: Final = 10.0


class RunServer:
    """A run with several viewers, whose events may come from several machines.

    Args:
        tail: reads the event log of this machine.
        live: agents may still write to it.
        keeps_in: the file that ``tail`` reads. Events of other machines are appended to it, so a report has them too.
        amend: adds to each snapshot what no event tells.
    """

    def __init__(
        self,
        run: Run,
        tail: Tail | None,
        *,
        live: bool = True,
        keeps_in: Path | None = None,
        amend: Callable[[Snapshot], Snapshot] | None = None,
    ) -> None:
        self._amend = amend
        self._run, self._tail, self._live, self._keeps_in = run, tail, live, keeps_in
        self._lock = threading.Lock()

    def snapshot(self) -> Snapshot:
        """Return the current state of the run."""
        with self._lock:
            for line in self._tail.read_lines() if self._tail is not None else ():
                self._run.add_line(line)
            damaged = self._tail.damaged if self._tail is not None else 0
            snapshot = self._run.snapshot(now=time.time() if self._live else None, damaged=damaged)
        return self._amend(snapshot) if self._amend else snapshot

    def add_lines(self, lines: bytes) -> None:
        """Add lines of another machine's event log."""
        if self._keeps_in is not None and lines.endswith(b"\n"):
            with suppress(OSError), self._keeps_in.open("ab", buffering=0) as file:
                file.write(lines)
                return
        with self._lock:
            for line in lines.splitlines():
                self._run.add_line(line)


class _DeadlineReader(io.RawIOBase):
    """Reads a connection, and raises TimeoutError when the whole request takes longer than ``seconds``."""

    def __init__(self, sock: socket.socket, seconds: float) -> None:
        self._sock, self._deadline = sock, time.monotonic() + seconds

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("the request took too long")
        self._sock.settimeout(left)
        try:
            return self._sock.recv_into(buffer)
        finally:
            self._sock.settimeout(TIMEOUT)


class _Handler(BaseHTTPRequestHandler):
    run_server: ClassVar[RunServer]
    token: ClassVar[str]
    local: ClassVar[bool]
    stop: ClassVar[threading.Event]

    def setup(self) -> None:
        super().setup()
        self.connection.settimeout(TIMEOUT)
        self.rfile = io.BufferedReader(_DeadlineReader(self.connection, TIMEOUT))

    def do_GET(self) -> None:
        if self._is_allowed():
            match urlsplit(self.path).path:
                case "/":
                    self._answer(page().encode(), "text/html; charset=utf-8")
                case "/picture":
                    self._answer(msgspec.json.encode(self.run_server.snapshot()), "application/json")
                case "/metrics":
                    self._answer(prometheus_text(self.run_server.snapshot()).encode(), "text/plain; version=0.0.4")
                case "/events":
                    self._send_events()
                case _:
                    self.send_error(404)

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not self._is_allowed():
            return
        known = urlsplit(self.path).path == "/events" and length.isascii() and length.isdigit() and len(length) < 10
        if not known or int(length) > _MAX_BODY:
            self.send_error(400)
            return
        self.run_server.add_lines(self.rfile.read(int(length)))
        self._answer(b"", "text/plain")

    def _is_allowed(self) -> bool:
        host, origin = self.headers.get("Host", ""), self.headers.get("Origin")
        if self.local and not _is_loopback(
            urlsplit(f"//{host}").hostname or ""
        ):  # the port may be another one, that of a tunnel
            self.send_error(403, "this page is for its own machine: open the address that stretto printed")
            return False
        if origin is not None and urlsplit(origin).netloc != host:
            self.send_error(403, "another page may not ask for this")
            return False
        given = parse_qs(urlsplit(self.path).query).get("token", [""])[0]
        bearer = self.headers.get("Authorization", "").removeprefix("Bearer ")
        if hmac.compare_digest((given or bearer).encode(), self.token.encode()):
            return True
        self.send_error(403, "the token is missing or wrong: open the address that stretto printed")
        return False

    def _answer(self, body: bytes, content_type: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def _send_events(self) -> None:
        """Send snapshots until the server stops or the client has gone."""
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        with suppress(OSError):
            while not self.stop.is_set():
                self.wfile.write(b"data: " + msgspec.json.encode(self.run_server.snapshot()) + b"\n\n")
                self.wfile.flush()
                self.stop.wait(_INTERVAL)

    def log_message(self, *_: Any) -> None:
        """Requests are not logged."""


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Errors are ignored: the client has gone."""


def _is_loopback(name: str) -> bool:
    """Return whether this name leads to the same machine everywhere."""
    with suppress(ValueError):
        return ipaddress.ip_address(name).is_loopback
    return name == "localhost"


@contextmanager
def serve(run_server: RunServer, host: str = "127.0.0.1", port: int = 0, token: str = "") -> Iterator[str]:
    """Serve the page while this context is open, and yield its address.

    Args:
        port: 0 is any free port.
        token: which requests need. "" makes a new one.

    Raises:
        UsageError: the port is in use, or the address is not one of this machine.
    """
    stop, token = threading.Event(), token or secrets.token_urlsafe(16)
    attributes = {"run_server": run_server, "token": token, "local": _is_loopback(host), "stop": stop}
    handler: Callable[..., _Handler] = type("Handler", (_Handler,), attributes)
    try:
        server = _Server((host, port), handler)
    except (OSError, OverflowError) as e:
        raise UsageError(f"cannot serve at {host}:{port} ({e}); give another --port, or 0 for any free one") from e
    thread = threading.Thread(target=server.serve_forever, args=(0.1,), name="page", daemon=True)
    thread.start()
    try:
        shown = "127.0.0.1" if host in ("", "0.0.0.0") else host
        yield f"http://{shown}:{server.server_address[1]}/?token={token}"
    finally:
        stop.set()
        server.shutdown()
        server.server_close()
        thread.join()
