"""One port through which all processes of a run can be reached, also those of other machines.

Each process keeps a *line* to the gateway: an idle connection that the process has opened
(:mod:`stretto.transport.gateway_lines`). A caller authenticates, and names a process by its uid.

* If the process is on the gateway's machine, it receives the caller's socket itself, through a Unix socket. The
  connection is then as direct as any other one, and outlives the gateway.
* Otherwise the gateway joins the caller to the line and relays their bytes. The process opens a new line.

A process behind a router or a firewall therefore needs no port, and a machine needs one port for all its processes. No
process has to know under which address and number that port appears outside.
"""

from __future__ import annotations

import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from stretto.errors import NetworkError
from stretto.transport.addresses import is_this_machine
from stretto.transport.handshake import ANYONE, GATEWAY, TIMEOUT, Claim, Handshake, Purpose, authenticate
from stretto.transport.relay import JOINED, Relay, has_hung_up
from stretto.transport.sockets import configure
from stretto.transport.tls import TLS_FIRST_BYTE, Certificate, make_certificate, unwrap_tls

OWN_MACHINE: Final = b"o"
ANY_MACHINE: Final = b"a"
"""The byte by which a caller says where the gateway may look for the process."""
LINE_KEPT: Final = b"k"
"""Tells a process that callers can reach it from now on."""
_NEW_LINE_SECONDS: Final = 3.0
"""How long callers wait for a process whose last line another caller has taken."""
_CLEANING_INTERVAL: Final = 1.0
_MAX_CALLERS: Final = 128


def inbox_address(uid: int) -> str:
    """Return the abstract Unix address at which a process receives sockets from gateways on its machine."""
    return f"\0stretto-inbox-{uid}"


class Gateway:
    """Keeps the lines of processes, and puts callers through. Safe to use from any thread."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._lines: dict[int, list[socket.socket]] = {}
        self._taken_at: dict[int, float] = {}
        self._waiting: Counter[int] = Counter()
        self._cleaned_at = 0.0
        self._control, self._data = Relay(), Relay()
        self._is_open = True

    @property
    def relays_data(self) -> bool:
        """Whether agents exchange tensors through this process now."""
        return self._data.is_forwarding

    @property
    def relays(self) -> bool:
        """Whether any connection passes through this process now."""
        return self._data.is_forwarding or self._control.is_forwarding

    def byte_counts(self) -> tuple[int, int]:
        """Return the bytes of data that it has sent and received for others, as counted on the network."""
        return self._data.byte_counts()

    def answer(self, sock: socket.socket, secret: str, certificate: Certificate) -> None:
        """Authenticate a new caller, and :meth:`serve` it. Blocks for seconds at most."""
        try:
            sock.settimeout(TIMEOUT)
            if sock.recv(1, socket.MSG_PEEK) == TLS_FIRST_BYTE or not is_this_machine(sock.getpeername()[0]):
                sock = certificate.wrap_server(sock)
            claim, binding = Claim(Purpose.LINE, 0, GATEWAY, ANYONE), certificate.binding(sock)
            caller = authenticate(sock, Handshake(secret, claim, is_dialer=False, binding=binding, is_gateway=True))
        except OSError, NetworkError:
            sock.close()
        else:
            self.serve(sock, caller)

    def serve(self, sock: socket.socket, caller: Claim) -> None:
        """Take over an authenticated connection. Blocks for seconds at most."""
        try:
            sock.settimeout(TIMEOUT)
            sock = unwrap_tls(sock)
            if caller.purpose is Purpose.LINE:
                self._keep_line(caller.rank, sock)
            else:
                self._put_through(sock, caller, may_relay=sock.recv(1) == ANY_MACHINE)
        except OSError, ValueError:
            sock.close()

    def close(self) -> None:
        """Close all lines, and stop relaying."""
        with self._changed:
            self._is_open = False
            for lines in self._lines.values():
                for line in lines:
                    line.close()
            self._lines.clear()
            self._changed.notify_all()
        self._control.close()
        self._data.close()

    def _keep_line(self, uid: int, line: socket.socket) -> None:
        configure(line)
        line.setblocking(False)
        with self._changed:
            if not self._is_open:
                raise ConnectionAbortedError
            if time.monotonic() - self._cleaned_at > _CLEANING_INTERVAL:
                self._forget_closed_lines()
            line.sendall(LINE_KEPT)
            self._lines.setdefault(uid, []).append(line)
            self._changed.notify_all()

    def _forget_closed_lines(self) -> None:
        self._cleaned_at = now = time.monotonic()
        self._lines = {uid: lines for uid in self._lines if (lines := self._open_lines(uid))}
        self._taken_at = {uid: at for uid, at in self._taken_at.items() if now - at < _NEW_LINE_SECONDS}

    def _open_lines(self, uid: int) -> list[socket.socket]:
        lines = self._lines.get(uid, [])
        for line in [line for line in lines if has_hung_up(line)]:
            lines.remove(line)
            line.close()
        return lines

    def _put_through(self, sock: socket.socket, caller: Claim, *, may_relay: bool) -> None:
        """A caller that wants anyone gets the oldest process of this machine, or else one of another machine.

        Services with negative uids are reached only by name.
        """
        with self._changed:
            wanted = [uid for uid in self._lines if 0 <= uid != caller.rank] if caller.peer == ANYONE else [caller.peer]
        if not any(_hand_over(sock, uid, caller.purpose) for uid in wanted) and may_relay:
            for uid in wanted:
                if (line := self._take_line(uid, caller.purpose)) is not None:
                    (self._control if caller.purpose is Purpose.RENDEZVOUS else self._data).join(sock, line)
                    return
        sock.close()

    def _take_line(self, uid: int, purpose: Purpose) -> socket.socket | None:
        """Return a line of a process, which is told the purpose, and how many more callers wait for a line."""
        with self._changed:
            self._waiting[uid] += 1
            patience = self._taken_at.get(uid, 0.0) + _NEW_LINE_SECONDS - time.monotonic()
            self._changed.wait_for(lambda: self._open_lines(uid) or not self._is_open, patience)
            self._waiting -= Counter([uid])
            if not self._lines.get(uid):
                return None
            line, self._taken_at[uid] = self._lines[uid].pop(0), time.monotonic()
            self._lines[uid] = self._lines.pop(uid)  # (the next caller that wants anyone gets another process)
            with suppress(OSError):  # (the relay notices it)
                line.sendall(bytes([purpose, min(self._waiting[uid], 255)]))
            return line


@contextmanager
def serve_gateway(listener: socket.socket, secret: str) -> Iterator[None]:
    """Run a gateway at a listening socket, which is closed at the end."""
    gateway, certificate, callers = Gateway(), make_certificate(), threading.Semaphore(_MAX_CALLERS)

    def answer(sock: socket.socket) -> None:
        try:
            gateway.answer(sock, secret, certificate)
        finally:
            callers.release()

    def accept() -> None:
        while listener.fileno() >= 0:
            try:
                sock, _ = listener.accept()
            except OSError:
                time.sleep(0.1)
                continue
            callers.acquire()
            threading.Thread(target=answer, args=(sock,), name="stretto-gateway", daemon=True).start()

    with listener:
        threading.Thread(target=accept, name="stretto-accept", daemon=True).start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            gateway.close()


def _hand_over(sock: socket.socket, uid: int, purpose: Purpose) -> bool:
    """Give a socket to a process if that is on this machine. Return whether it is."""
    with socket.socket(socket.AF_UNIX) as inbox:
        inbox.settimeout(TIMEOUT)
        if inbox.connect_ex(inbox_address(uid)):
            return False
        sock.sendall(JOINED)
        socket.send_fds(inbox, [bytes([purpose])], [sock.fileno()])
        return True
