"""Keeps a supervisor in contact with those of the other hosts.

Once a second, and whenever the run has changed, it connects to each of them. Both send one :class:`Message`, as a line
that is encrypted and signed with the secret of the run. A message also has the statuses that its sender has heard, so
two hosts need no connection of their own.

The same port is the gateway to the agents (:mod:`stretto.transport.gateway`), and takes the applications of
invited machines (:mod:`.admission`).
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from typing import Final, Self

import msgspec
from cryptography.fernet import InvalidToken
from msgspec.structs import replace

from stretto.core.decoding import decode_json
from stretto.errors import NetworkError, Refused, UsageError
from stretto.launch.hosts.admission import Admission, Application, admit, gives_way
from stretto.launch.hosts.run import HostStatus, Message, Run
from stretto.launch.hosts.situation import Situation
from stretto.transport import addresses
from stretto.transport.cipher import make_cipher
from stretto.transport.gateway import Gateway
from stretto.transport.sockets import listen_tcp
from stretto.transport.tls import make_certificate

_DECODING: Final = threading.Lock()
"""msgspec crashes if two threads decode a type for the first time."""
LOST_SECONDS: Final = 8.0
"""A host that has been silent for so long is lost."""
_PURPOSE: Final = "supervisors"
_INTERVAL: Final = 1.0
_TIMEOUT: Final = 2.0
_MAX_BYTES: Final = 1 << 21
_MAX_CALLERS: Final = 128
_FAREWELL_SECONDS: Final = 4.0
"""How long a supervisor that ends waits for hosts that it cannot call to call it."""
_FIRST_BYTE: Final = b"g"
"""Of every message, as of every Fernet token."""
_NOT_UNDERSTOOD: Final = b"another secret or version\n"
_SEARCH_SECONDS: Final = 10.0
"""Between two searches for an invited host that others are in contact with. It may accept no connections."""
_STARTS_PER_PLACE: Final = 1 << 20
"""So the beats of a host are later than all beats of the one that had its place before."""


def exchange(address: str, message: Message) -> Message | None:
    """Send a message to a supervisor and return its answer; None if there is none."""
    with contextlib.suppress(OSError), socket.create_connection(addresses.split(address), _TIMEOUT) as sock:
        _send(sock, message, message.run.secret)
        return _decode(_read_line(sock), message.run.secret, Message)
    return None


def apply(address: str, invitation: str, application: Application) -> Admission:
    """Send an application to a supervisor, with the secret of an invitation.

    Raises:
        Refused: the supervisor has another secret or version.
        NetworkError: there is no answer.
    """
    try:
        with socket.create_connection(addresses.split(address), _TIMEOUT) as sock:
            _send(sock, application, invitation)
            line = _read_line(sock)
    except OSError as e:
        raise NetworkError(f"{address}: {e.strerror or e}") from None
    if line == _NOT_UNDERSTOOD:
        raise Refused(
            f"the machine at {address} does not accept this invitation; copy the whole line that stretto invite prints "
            "there, and install the same version of Stretto"
        )
    if (answer := _decode(line, invitation, Admission)) is None:
        raise NetworkError(f"{address}: no answer from this version of Stretto")
    return answer


def _send(sock: socket.socket, message: msgspec.Struct, secret: str) -> None:
    sock.sendall(make_cipher(secret, _PURPOSE).encrypt(msgspec.json.encode(message)) + b"\n")


def _read_line(sock: socket.socket) -> bytes:
    data, deadline = bytearray(), time.monotonic() + _TIMEOUT
    while not data.endswith(b"\n") and len(data) < _MAX_BYTES and time.monotonic() < deadline:
        if not (received := sock.recv(1 << 16)):
            break
        data += received
    return bytes(data)


def _decode[Kind](line: bytes, secret: str, kind: type[Kind]) -> Kind | None:
    with contextlib.suppress(InvalidToken, msgspec.MsgspecError), _DECODING:
        return decode_json(make_cipher(secret, _PURPOSE).decrypt(line), kind)
    return None


class PeerSupervisors:
    """The copy of the run on host ``index``, and what is known about the other hosts. Safe to use from any thread.

    As a context manager it runs the threads. At the end it tells all hosts once more what it knows.

    Args:
        start: how often a supervisor was started on this host.

    Attributes:
        status: what the others are told about this host.
        gateway: puts agents through to each other.
        offer: an interrupted run to which this one gives way, once one of its hosts has called.
    """

    def __init__(self, run: Run, index: int, start: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.status, self.gateway, self._certificate = HostStatus(), Gateway(), make_certificate()
        self.offer: Run | None = None
        self._run, self._index, self._start, self._clock = run, index, start, clock
        self._start += _STARTS_PER_PLACE * run.hosts[index].revision[0]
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

    @property
    def has_company(self) -> bool:
        """Whether another host is in contact, or has just left."""
        with self._changed:
            return any(self.silent_for(index) <= LOST_SECONDS for index in self._heard)

    def silent_for(self, index: int) -> float:
        return 0.0 if index == self._index else self._clock() - self._heard_at[index]

    def update(self, run: Run) -> None:
        """Merge another copy of the run into this one. The other hosts learn of a change at once."""
        with self._changed:
            merged = self._run.merge(run)
            if merged != self._run:
                self._heard_at = dict.fromkeys(range(len(merged.hosts)), self._clock()) | self._heard_at
                for index, (old, new) in enumerate(zip(self._run.hosts, merged.hosts, strict=False)):
                    if old.identity != new.identity:
                        self._heard.pop(index, None)
                        self._heard_at[index] = self._clock()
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
        search_at = 0.0
        while True:
            is_last, message = self._is_closing, self.message()
            address = message.run.address_of(index, self._index)
            if address and (answer := exchange(address, message)) is not None:
                self.hear(answer)
                self._on_told(answer.sender, is_last)
            elif not is_last and index in self.situation().statuses and self._clock() >= search_at:
                search_at = self._clock() + _SEARCH_SECONDS
                threading.Thread(target=self._search, args=(index,), name="stretto-search", daemon=True).start()
            if is_last or (index in message.run.removed and self.silent_for(index) > LOST_SECONDS):
                return
            with self._changed:
                if self._run is message.run and not self._is_closing:
                    self._changed.wait(_INTERVAL)

    def _search(self, index: int) -> None:
        """Find out whether, and at which of its addresses, an invited host is reached from here."""
        for address in self._run.hosts[index].candidates:
            if (answer := exchange(address, self.message())) is not None and answer.sender == index:
                with self._changed:
                    self._run = run = replace(self._run, routes=self._run.routes | {index: address})
                    self.update(run.with_host(index, replace(run.hosts[index], is_hub=True)))
                return

    def _admit(self, application: Application) -> Admission:
        with self._changed:
            if application.offer is not None and self._index == 0 and gives_way(self._run, application.offer):
                self.offer = application.offer
            try:
                if application.host is not None:
                    self.update(admit(self.situation(), application.host, application.index))
            except UsageError as e:
                return Admission(self._run, self._index, str(e))
            return Admission(self._run, self._index)

    def _reply(self, sock: socket.socket) -> None:
        line, run = _read_line(sock), self._run
        if (message := _decode(line, run.secret, Message)) is not None:
            self.hear(message)
            is_last = self._is_closing
            _send(sock, self.message(), run.secret)
            self._on_told(message.sender, is_last)
        elif run.is_invited and (application := _decode(line, run.invitation, Application)) is not None:
            _send(sock, self._admit(application), run.invitation)
        elif run.is_invited:
            sock.sendall(_NOT_UNDERSTOOD)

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
                self._reply(sock)
        except OSError:
            sock.close()
        finally:
            self._callers.release()
