"""Keeps a process reachable through the gateways of its run (:mod:`stretto.transport.gateway`)."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from stretto.errors import NetworkError, UsageError
from stretto.transport.addresses import is_this_machine, split
from stretto.transport.dialing import introduce
from stretto.transport.gateway import LINE_KEPT, inbox_address
from stretto.transport.handshake import GATEWAY, TIMEOUT, Claim, Purpose
from stretto.transport.sockets import configure
from stretto.transport.tls import make_certificate, unwrap_tls

SHARED_GATEWAYS: Final = 3
"""A process looks for its peers at this number of gateways of other machines: the first ones that answer."""
_FIRST_GATEWAYS: Final = 16
"""All processes keep lines to the first gateways of the run, so that any two processes have one in common."""
_RETRY_SECONDS: Final = 1.0


class GatewayLines:
    """The lines of one process: to the first gateways of the run, and to those on its own machine.

    Args:
        gateways: returns the addresses where the run may have gateways now.
        on_call: called in any thread as ``on_call(purpose, socket)`` with a caller that has yet to authenticate.
    """

    def __init__(
        self,
        uid: int,
        secret: str,
        gateways: Callable[[], Sequence[str]],
        on_call: Callable[[Purpose, socket.socket], object],
    ) -> None:
        self._uid, self._secret, self._gateways, self._on_call = uid, secret, gateways, on_call
        self._chosen: dict[str, bool] = {}
        """The gateways to which lines are kept, each with whether it is on this machine."""
        self._answering: set[str] = set()
        self._lock = threading.Lock()
        self._waiting: set[socket.socket] = set()
        """The sockets at which threads wait."""
        self._closed = threading.Event()

    def start(self) -> None:
        inbox = socket.socket(socket.AF_UNIX)
        inbox.bind(inbox_address(self._uid))
        inbox.listen(256)
        self._waiting.add(inbox)
        _start_thread(lambda: self._receive_sockets(inbox))
        _start_thread(self._follow_gateways)

    def shared(self) -> list[str]:
        """Return the gateways that answer, and to which all other processes keep lines too."""
        chosen = self._chosen
        answering = [address for address in chosen if address in self._answering]
        spare = [address for address in answering if not chosen[address]][SHARED_GATEWAYS:]
        return [address for address in answering if address not in spare]

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            for sock in self._waiting:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def _receive_sockets(self, inbox: socket.socket) -> None:
        with inbox:
            while not self._closed.is_set():
                try:
                    with inbox.accept()[0] as gateway:
                        gateway.settimeout(TIMEOUT)
                        purpose, descriptors, *_ = socket.recv_fds(gateway, 1, 1)
                    for descriptor in descriptors:
                        sock = socket.socket(fileno=descriptor)
                        self._on_call(Purpose(purpose[0]), sock)
                except OSError, ValueError:
                    self._closed.wait(0.1)

    def _follow_gateways(self) -> None:
        known: Sequence[str] = ()
        keepers: dict[str, threading.Thread] = {}
        while not self._closed.is_set():
            if (gateways := self._gateways()) != known:
                known, is_own = gateways, {address: is_this_machine(split(address)[0]) for address in gateways}
                self._chosen = {one: own for one, own in is_own.items() if own or one in gateways[:_FIRST_GATEWAYS]}
            for address in self._chosen:
                if address not in keepers or not keepers[address].is_alive():
                    keepers[address] = _start_thread(lambda address=address: self._keep_line(address))  # type: ignore[misc]
            self._closed.wait(_RETRY_SECONDS)

    def _keep_line(self, address: str) -> None:
        """Open a new line whenever a caller has taken one, and further ones for the callers that wait."""
        while (waiting := self._wait_for_call(address)) is not None:
            for _ in range(waiting - 1):
                _start_thread(lambda: self._wait_for_call(address))
        self._answering.discard(address)

    def _wait_for_call(self, address: str) -> int | None:
        """Open a line, and pass it on when a caller takes it. Return how many more callers wait; None if it breaks."""
        try:
            line = self._open_line(address)
        except OSError, NetworkError, UsageError, ValueError:
            return None
        self._answering.add(address)
        with self._lock:
            self._waiting.add(line)
        try:
            purpose, waiting, _joined = b"" if self._closed.is_set() else line.recv(3, socket.MSG_WAITALL)
        except OSError, ValueError:
            line.close()
            return None
        finally:
            with self._lock:
                self._waiting.discard(line)
        self._on_call(Purpose(purpose), line)
        return waiting

    def _open_line(self, address: str) -> socket.socket:
        line, claim = socket.create_connection(split(address), 3.0), Claim(Purpose.LINE, 0, self._uid, GATEWAY)
        try:
            is_remote = not is_this_machine(line.getpeername()[0])
            line, _ = introduce(line, self._secret, claim, make_certificate, address, encrypts=is_remote)
            line = unwrap_tls(line)
            if line.recv(1) != LINE_KEPT:
                raise ConnectionAbortedError
            line.settimeout(None)
            configure(line)
        except BaseException:
            line.close()
            raise
        return line


def _start_thread(function: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=function, name="stretto-line", daemon=True)
    thread.start()
    return thread
