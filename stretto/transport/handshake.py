"""Mutual authentication with a shared secret (HMAC), before any other data is exchanged. No I/O until
:func:`authenticate`.

There are four messages of fixed size; ``D`` is the dialer, ``L`` the listener::

    D → L   hello    magic, version, side, purpose, world, rank, peer, nonce        60 bytes
    L → D   hello    the same, of the listener                                      60 bytes
    D → L   proof    HMAC(key, "dialer"   | binding | hello D | hello L)            32 bytes
    L → D   verdict  status, HMAC(key, "listener" status | binding | both hellos)   33 bytes

Both HMACs cover both hellos, so no claim can be altered, replayed (because of the nonces) or reflected (because of the
labels). ``binding`` identifies the connection: empty on one machine, and under TLS the SHA-256 of the server's
certificate (RFC 5929, *tls-server-end-point*). A man in the middle has to show another certificate, which makes the
HMACs differ. Magic and version come first in every version of the protocol, so two versions can always report the
difference.

Somebody without the secret learns only our version, and that the secret is wrong. Which rank or world did not match is
told only to a peer that has proven the secret. Whoever listens at an address that we dial gets one HMAC to test guesses
against: so secrets must be long and random.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import socket
import struct
import time
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final, Literal

from stretto.core.words import own_words
from stretto.errors import PeerLost, Refused, UsageError

VERSION: Final = 11
MAGIC: Final = b"STRETTO\n"
ANYONE: Final = -1
COORDINATOR: Final = -2
GATEWAY: Final = -3
"""The rank that a listener claims if it answers for another process (:mod:`stretto.transport.gateway`)."""
TIMEOUT: Final = 10.0
"""Seconds that an unknown peer has for the whole handshake, which takes milliseconds."""

_LINGER_SECONDS: Final = 1.0
_LINGER_BYTES: Final = 1 << 16
_PREFIX = struct.Struct("!8sH")
_HELLO = struct.Struct("!8sHBBQii32s")
_VERDICT = struct.Struct("!B32s")
_PROOF_BYTES: Final = 32


class Purpose(IntEnum):
    """What the connection is for after the handshake."""

    RENDEZVOUS = 1
    LINK = 2
    RELAY = 3
    """The listener shall forward the connection to another process, whose uid is in the field ``world``. Everybody who
    accepts ``LINK`` accepts this too.
    """
    LINE = 4
    """The gateway shall keep the connection, to put a caller through to the dialer."""
    LANE = 5
    """A further connection beside a ``LINK`` (:mod:`stretto.transport.lanes`). Its number is in the field ``world``."""


class _Status(IntEnum):
    OK = 0
    SECRET = 1
    PURPOSE = 2
    WORLD = 3
    RANK = 4


@dataclass(frozen=True, slots=True)
class Claim:
    """Who one side says it is, and whom it wants to reach.

    A listener may leave ``peer`` :data:`ANYONE`; so may the dialer at a rendezvous, where ranks are uids of processes.

    Attributes:
        world: number of the world that ``rank`` belongs to.
        rank: the side's own rank.
        peer: the rank of the other side.
    """

    purpose: Purpose
    world: int
    rank: int
    peer: int


class Handshake:
    """One side of the handshake.

    Send :meth:`first_message`, then whatever each :meth:`receive` returns, until :attr:`done`. Read at most
    :attr:`bytes_wanted` bytes at a time, so that the data after the handshake stays in the stream. When ``receive``
    raises, send :attr:`rejection` (it tells the other side why) and close.

    Args:
        secret: the secret that both sides know.
        claim: who this side is, and whom it wants to reach.
        is_dialer: True for the side that has connected.
        binding: identifies the connection (see :meth:`stretto.transport.tls.Certificate.binding`); empty without TLS.
        peer_name: what error messages call the other side.
        is_gateway: whether this listener answers as :data:`GATEWAY` if the dialer wants another process or purpose.
    """

    def __init__(
        self,
        secret: str,
        claim: Claim,
        *,
        is_dialer: bool,
        binding: bytes = b"",
        peer_name: str = "the peer",
        is_gateway: bool = False,
    ) -> None:
        if not secret:
            raise UsageError("the secret is empty; give every agent the same long random one")
        self._key = hmac.digest(b"stretto handshake", secret.encode(), "sha256")
        self._claim = claim
        self._is_dialer, self._is_gateway = is_dialer, is_gateway
        self._binding = binding
        self._peer_name = peer_name
        self._nonce = os.urandom(32)
        self._own_hello = self._hello_bytes(claim.peer)
        self._peer_hello = b""
        self._peer: Claim | None = None
        self._stage: Literal["hello", "proof", "verdict", "done", "failed"] = "hello"
        self._buffer = bytearray()
        self.rejection = b""

    @property
    def done(self) -> bool:
        return self._stage == "done"

    @property
    def peer(self) -> Claim:
        """The claim that the other side has proven. Available once :attr:`done`."""
        if not self.done or self._peer is None:
            raise RuntimeError("the handshake is not done yet")
        return self._peer

    @property
    def answers_as_gateway(self) -> bool:
        return self._claim.rank == GATEWAY

    @property
    def peer_name(self) -> str:
        return self._peer_name

    @property
    def bytes_wanted(self) -> int:
        """The most bytes to read next; 0 when the handshake has ended."""
        sizes = {"hello": _HELLO.size, "proof": _PROOF_BYTES, "verdict": _VERDICT.size, "done": 0, "failed": 0}
        return sizes[self._stage] - len(self._buffer)

    def first_message(self) -> bytes:
        """Return what to send first: the hello for a dialer, nothing for a listener."""
        return self._own_hello if self._is_dialer else b""

    def receive(self, data: bytes) -> bytes:
        """Take at most :attr:`bytes_wanted` bytes that arrived, and return what to send.

        Raises:
            Refused: the other side is not a Stretto process, or has another version or secret, or does not match the
                claim.
        """
        if len(data) > self.bytes_wanted:
            raise ValueError(f"{len(data)} bytes were given, but at most {self.bytes_wanted} are wanted")
        self._buffer += data
        try:
            if self._stage == "hello":
                self._check_prefix()
            if self.bytes_wanted:
                return b""
            message = bytes(self._buffer)
            self._buffer.clear()
            return self._handle_message(message)
        except Refused:
            self._stage = "failed"
            self._buffer.clear()
            raise

    def _handle_message(self, message: bytes) -> bytes:
        if self._stage == "hello":
            return self._handle_hello(message)
        if self._stage == "proof":
            return self._handle_proof(message)
        if self._stage == "verdict":
            self._handle_verdict(message)
        return b""

    def _check_prefix(self) -> None:
        if len(self._buffer) < _PREFIX.size:
            return
        magic, version = _PREFIX.unpack_from(self._buffer)
        if magic != MAGIC:
            raise Refused(f"{self._peer_name} is not a Stretto peer; check the address and the port")
        if version != VERSION:
            self.rejection = b"" if self._is_dialer else self._own_hello
            raise Refused(
                f"{self._peer_name} speaks version {version} of the protocol, and this process version {VERSION}; "
                "install the same version of stretto everywhere"
            )

    def _handle_hello(self, hello: bytes) -> bytes:
        _, _, side, purpose, world, rank, peer, _ = _HELLO.unpack(hello)
        if side != (0 if self._is_dialer else 1) or purpose not in set(Purpose):
            raise Refused(f"{self._peer_name} is not a Stretto peer; check the address and the port")
        self._peer_hello = hello
        self._peer = Claim(Purpose(purpose), world, rank, peer)
        if not self._is_dialer and purpose in (Purpose.RELAY, Purpose.LANE) and self._claim.purpose is Purpose.LINK:
            self._claim = replace(self._claim, purpose=Purpose(purpose), world=world)
        if self._is_gateway and self._check_claim() is not _Status.OK:
            self._claim = Claim(Purpose(purpose), world, GATEWAY, ANYONE)
        if self._is_dialer:
            self._stage = "verdict"
            return self._hmac(b"dialer")
        self._stage = "proof"
        self._own_hello = self._hello_bytes(rank if self._claim.peer == ANYONE else self._claim.peer)
        return self._own_hello

    def _handle_proof(self, proof: bytes) -> bytes:
        if not hmac.compare_digest(proof, self._hmac(b"dialer")):
            self.rejection = _VERDICT.pack(_Status.SECRET, bytes(_PROOF_BYTES))
            raise Refused(self._error_message(_Status.SECRET))
        status = self._check_claim()
        verdict = _VERDICT.pack(status, self._hmac(b"listener%d" % status))
        if status is not _Status.OK:
            self.rejection = verdict
            raise Refused(self._error_message(status))
        self._stage = "done"
        return verdict

    def _handle_verdict(self, verdict: bytes) -> None:
        status, proof = _VERDICT.unpack(verdict)
        if not hmac.compare_digest(proof, self._hmac(b"listener%d" % status)) or status not in set(_Status):
            raise Refused(self._error_message(_Status.SECRET))
        agreed = self._check_claim() if status == _Status.OK else _Status(status)
        if agreed is not _Status.OK:
            raise Refused(self._error_message(agreed))
        self._stage = "done"

    def _check_claim(self) -> _Status:
        own, peer = self._claim, self._peer
        assert peer is not None
        if peer.purpose != own.purpose:
            return _Status.PURPOSE
        if peer.world != own.world:
            return _Status.WORLD
        if GATEWAY in (own.rank, peer.rank):
            return _Status.OK
        addressed = peer.peer == own.rank or (peer.peer == ANYONE and own.purpose is Purpose.RENDEZVOUS)
        if not addressed or own.peer not in (ANYONE, peer.rank):
            return _Status.RANK
        return _Status.OK

    def _error_message(self, status: _Status) -> str:
        own, peer = self._claim, self._peer
        assert peer is not None
        if status is _Status.PURPOSE:
            return (
                f"{self._peer_name} uses the connection for {peer.purpose.name}, this process for {own.purpose.name}; "
                "check the port"
            )
        if status is _Status.WORLD:
            return f"{self._peer_name} is in world {peer.world} and this process in world {own.world}; join again"
        if status is _Status.RANK:
            return (
                f"{self._peer_name} is {_process_name(peer.rank)} and expects {_process_name(peer.peer)}; "
                f"this is {_process_name(own.rank)} and expects {_process_name(own.peer)}; check the addresses"
            )
        return f"{self._peer_name} has another secret; give every {own_words().agent} the same {own_words().secret}"

    def _hello_bytes(self, peer: int) -> bytes:
        c = self._claim
        return _HELLO.pack(MAGIC, VERSION, int(self._is_dialer), c.purpose, c.world, c.rank, peer, self._nonce)

    def _hmac(self, label: bytes) -> bytes:
        first, second = (self._own_hello, self._peer_hello) if self._is_dialer else (self._peer_hello, self._own_hello)
        text = b"%d:%b%d:%b" % (len(label), label, len(self._binding), self._binding) + first + second
        return hmac.digest(self._key, text, hashlib.sha256)


def authenticate(sock: socket.socket, handshake: Handshake, timeout: float = TIMEOUT) -> Claim:
    """Run ``handshake`` over a connected blocking socket (plain or TLS), and return the proven claim of the other side.

    The socket stays open, also on failure; the caller has to close it.

    Raises:
        Refused: the other side failed the handshake, or did not complete it in time.
        PeerLost: the connection broke during the handshake.
    """
    deadline = time.monotonic() + timeout
    previous_timeout = sock.gettimeout()
    try:
        sock.settimeout(timeout)
        sock.sendall(handshake.first_message())
        while not handshake.done:
            sock.settimeout(max(deadline - time.monotonic(), 0.001))
            data = sock.recv(handshake.bytes_wanted)
            if not data:
                raise PeerLost(
                    f"{handshake.peer_name} closed the connection before it proved the secret; is it still running?"
                )
            sock.sendall(handshake.receive(data))
        sock.settimeout(previous_timeout)
        return handshake.peer
    except Refused:
        _send_rejection(sock, handshake.rejection)
        raise
    except TimeoutError:
        raise Refused(
            f"{handshake.peer_name} did not prove the secret within {timeout:g} s; is it a Stretto {own_words().agent}?"
        ) from None
    except OSError as e:
        raise PeerLost(
            f"the connection to {handshake.peer_name} broke during the handshake ({e}); is it still running?"
        ) from e


def _send_rejection(sock: socket.socket, farewell: bytes) -> None:
    """Send the reason, then read for a moment: closing a socket with unread data would reset the connection, and the
    peer would not get the reason.
    """
    if not farewell:
        return
    ends = time.monotonic() + _LINGER_SECONDS
    try:
        sock.settimeout(_LINGER_SECONDS)
        sock.sendall(farewell)
        socket.socket.shutdown(sock, socket.SHUT_WR)
        left = _LINGER_BYTES
        while left > 0 and (remaining := ends - time.monotonic()) > 0:
            sock.settimeout(remaining)
            data = sock.recv(4096)
            if not data:
                return
            left -= len(data)
    except OSError:
        return


def _process_name(rank: int) -> str:
    return {ANYONE: "anyone", COORDINATOR: "the coordinator"}.get(rank, f"{own_words().agent} {rank}")
