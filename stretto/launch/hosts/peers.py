"""Keeps a supervisor in contact with those of the other hosts.

Once a second, and whenever the run has changed, it connects to each of them. Both send one :class:`Message`, as a line
that is encrypted and signed with the secret of the run. A message also has the statuses that its sender has heard, so
two hosts need no connection of their own.

The same port is the gateway to the agents (:mod:`stretto.transport.gateway`).
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import socket
import threading
import time
from collections.abc import Callable
from typing import Final, Self

import msgspec
from cryptography.fernet import Fernet, InvalidToken
from msgspec.structs import replace

from stretto.launch.hosts.run import HostStatus, Message, Run
from stretto.launch.hosts.situation import Situation
from stretto.transport import addresses
from stretto.transport.gateway import Gateway
from stretto.transport.sockets import listen_tcp
from stretto.transport.tls import make_certificate

LOST_SECONDS: Final = 8.0
"""A host that has been silent for so long is lost."""
_INTERVAL: Final = 1.0
_TIMEOUT: Final = 2.0
_MAX_BYTES: Final = 1 << 21
_MAX_CALLERS: Final = 128
_FAREWELL_SECONDS: Final = 4.0
"""How long a supervisor that ends waits for hosts that it cannot call to call it."""
_FIRST_BYTE: Final = b"g"
"""Of every message, as of every Fernet token."""


def exchange(address: str, message: Message) -> Message | None:
    """Send a message to a supervisor and return its answer; None if there is none."""
    with contextlib.suppress(OSError), socket.create_connection(addresses.split(address), _TIMEOUT) as sock:
        _send(sock, message)
        return _receive(sock, message.run.secret)
    return None


def _cipher(secret: str) -> Fernet:
    return Fernet(base64.urlsafe_b64encode(hmac.digest(secret.encode(), b"supervisors", "sha256")))


def _send(sock: socket.socket, message: Message) -> None:
    sock.sendall(_cipher(message.run.secret).encrypt(msgspec.json.encode(message)) + b"\n")


def _receive(sock: socket.socket, secret: str) -> Message | None:
    data, deadline = bytearray(), time.monotonic() + _TIMEOUT
    while not data.endswith(b"\n") and len(data) < _MAX_BYTES and time.monotonic() < deadline:
        if not (received := sock.recv(1 << 16)):
            break
        data += received
    with contextlib.suppress(InvalidToken, msgspec.MsgspecError):
        return msgspec.json.decode(_cipher(secret).decrypt(bytes(data)), type=Message)
    return None


class PeerSupervisors:
    """The copy of the run on host ``index``, and what is known about the other hosts. Safe to use from any thread.

    As a context manager it runs the threads. At the end it tells all hosts once more what it knows.

    Args:
        start: how often a supervisor was started on this host.

    Attributes:
        status: what the others are told about this host.
        gateway: puts agents through to each other.
    """

    def __init__(self, run: Run, index: int, start: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.status, self.gateway, self._certificate = HostStatus(), Gateway(), make_certificate()
        self._run, self._index, self._start, self._clock = run, index, start, clock
        self._num_sent = 0
        self._heard: dict[int, HostStatus] = {}
        self._heard_at = dict.fromkeys(range(len(run.hosts)), clock())
        self._unreachable: tuple[float, frozenset[int]] = (0.0, frozenset())
        self._changed = threading.Condition()
        self._callers = threading.Semaphore(_MAX_CALLERS)
        self._dialers: dict[int, threading.Thread] = {}
        self._is_closing = False
        self._told_last: set[int] = set()
        """The hosts that know the last status of this one, or that the run has ended."""

    def __enter__(self) -> Self:
        self._listener = listen_tcp(port=self._run.hosts[self._index].port)
        threading.Thread(target=self._accept, name="stretto-accept", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        for dialer in self._dialers.values():
            dialer.join()
        with self._changed:
            self._changed.wait_for(lambda: self.situation().statuses.keys() <= self._informed(), _FAREWELL_SECONDS)
        self.gateway.close()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _informed(self) -> set[int]:
        return {self._index, *self._told_last, *(index for index, one in self._heard.items() if one.knows_outcome)}

    def dial_new_hosts(self) -> None:
        """Begin to talk to the hosts that were added since the last call."""
        for index in set(range(len(self._run.hosts))) - {self._index, *self._dialers}:
            self._dialers[index] = threading.Thread(target=self._dial, args=(index,), name="stretto-dial", daemon=True)
            self._dialers[index].start()

    def situation(self) -> Situation:
        with self._changed:
            left = {index for index, status in self._heard.items() if status.has_left}
            silent = {index for index in self._heard_at if self.silent_for(index) > LOST_SECONDS} | left
            statuses = {index: status for index, status in self._heard.items() if index not in silent}
            told_at, unreachable = self._unreachable
            return Situation(
                self._run,
                statuses | {self._index: replace(self.status, comings_and_goings=self._run.comings_and_goings)},
                frozenset(silent),
                unreachable if self._clock() - told_at < LOST_SECONDS else frozenset(),
                frozenset(left),
            )

    def silent_for(self, index: int) -> float:
        return 0.0 if index == self._index else self._clock() - self._heard_at[index]

    def update(self, run: Run) -> None:
        """Merge another copy of the run into this one. The other hosts learn of a change at once."""
        with self._changed:
            merged = self._run.merge(run)
            if merged != self._run:
                self._heard_at = dict.fromkeys(range(len(merged.hosts)), self._clock()) | self._heard_at
                self._run = merged
                self._changed.notify_all()

    def message(self) -> Message:
        """Return what another host is told now."""
        with self._changed:
            self._num_sent += 1
            own = self.situation().statuses[self._index]
            own = replace(own, beat=(self._start, self._num_sent), knows_outcome=self._run.outcome is not None)
            heard = {index: one for index, one in self._heard.items() if self.silent_for(index) <= LOST_SECONDS}
            return Message(self._run, heard | {self._index: own}, sender=self._index)

    def hear(self, message: Message) -> None:
        """Learn from a message. A status that is not newer than the known one is no sign of life."""
        with self._changed:
            self.update(message.run)
            if message.unreachable is not None:
                self._unreachable = self._clock(), message.unreachable
            for index, status in message.statuses.items():
                if index != self._index and (index not in self._heard or status.beat > self._heard[index].beat):
                    self._heard[index], self._heard_at[index] = status, self._clock()

    def _dial(self, index: int) -> None:
        while True:
            is_last, message = self._is_closing, self.message()
            address = message.run.address_of(index, self._index)
            if address and (answer := exchange(address, message)) is not None:
                self.hear(answer)
                self._on_told(answer.sender, is_last)
            if is_last or (index in message.run.removed and self.silent_for(index) > LOST_SECONDS):
                return
            with self._changed:
                if self._run is message.run and not self._is_closing:
                    self._changed.wait(_INTERVAL)

    def _on_told(self, index: int | None, is_last: bool) -> None:
        if is_last and index is not None:
            with self._changed:
                self._told_last.add(index)
                self._changed.notify_all()

    def _accept(self) -> None:
        while self._listener.fileno() >= 0:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                time.sleep(_INTERVAL)
                continue
            self._callers.acquire()
            threading.Thread(target=self._answer, args=(sock,), name="stretto-answer", daemon=True).start()

    def _answer(self, sock: socket.socket) -> None:
        try:
            sock.settimeout(_TIMEOUT)
            if sock.recv(1, socket.MSG_PEEK) != _FIRST_BYTE:
                self.gateway.answer(sock, self._run.agent_secret, self._certificate)
                return
            with sock:
                if (message := _receive(sock, self._run.secret)) is not None:
                    self.hear(message)
                    is_last = self._is_closing
                    _send(sock, self.message())
                    self._on_told(message.sender, is_last)
        except OSError:
            sock.close()
        finally:
            self._callers.release()
