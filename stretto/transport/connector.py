"""Makes the connections between processes: listens, dials and authenticates.

There is one connection for each pair of processes, made when an exchange first needs it. Dialling and authentication
block, so each attempt runs in a short-lived thread, which passes the finished socket to the event loop. Connections to
other machines begin with TLS, and go on in encrypted records (:mod:`stretto.transport.streams`). An address is trusted
only after its owner has proven the secret and its uid.

Either side may dial. If both dial at once, the attempt of the lower uid is used, and the other one only if that fails;
after authentication the listener answers with one byte whether it uses the connection.

A process dials the addresses of its peer, and the gateways of the run, behind which the peer may be
(:mod:`stretto.transport.gateway`). If a firewall or a router blocks all of that, it asks the peer to dial back. If this
does not work either, a gateway forwards their data, or a third process that both can dial
(:mod:`stretto.transport.relay`).
"""

from __future__ import annotations

import secrets
import select
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from functools import partial
from typing import NamedTuple

from stretto.core import Member
from stretto.core.logging import logger
from stretto.core.words import own_words
from stretto.errors import NetworkError, PeerLost, Refused
from stretto.transport.addresses import is_this_machine, split
from stretto.transport.dialing import call, race
from stretto.transport.event_loop import EventLoop
from stretto.transport.handshake import ANYONE, TIMEOUT, Claim, Handshake, Purpose, authenticate
from stretto.transport.lanes import LANES
from stretto.transport.relay import JOINED, Relay
from stretto.transport.sockets import UNIX_PREFIX, configure
from stretto.transport.streams import seal
from stretto.transport.tls import TLS_FIRST_BYTE, Certificate, unwrap_tls
from stretto.transport.tunnel import Tunnel

_KEEP, _CROSSED = b"+", b"-"
"""Answers of the listener after authentication: it uses this connection, or the one that it is dialling itself.

They come after the end of TLS and before the first record. To forge one does no more than to cut the connection.
"""
_MAX_ATTEMPTS = 4
_RELAYS_PER_ATTEMPT = 3
"""Processes that are asked to forward the connection, in each attempt but the first."""
_TIMEOUT = 3.0
_DIAL_BACK_SECONDS = 0.5
"""How long a process dials in vain before it asks the peer to dial too."""
_DIRECT_SECONDS = 2.0
"""How long both try to connect directly before a gateway may relay, which they would then depend on for good."""
_MAX_UNAUTHENTICATED = 64


class _Route(NamedTuple):
    """A way to reach a peer: its name for messages, whether it leaves this machine, and the function that connects."""

    name: str
    is_remote: bool
    connect: Callable[[], socket.socket]
    turn: AbstractContextManager[object] = nullcontext()
    """Held while a lane connects. A relay pairs one call of two processes at a time."""


class Connector:
    """Connects one process with its peers, which are identified by uid.

    Args:
        member: this process.
        members: all processes of the world.
        unix: connect through Unix sockets instead of TCP.
        on_connected: called in the event loop's thread as ``on_connected(uid, socket)`` with each new connection.
        on_failed: called in the event loop's thread as ``on_failed(uid, reason)`` if a peer cannot be reached.
        tunnel: what carries connections instead of sockets.
        request_dial: called in any thread as ``request_dial(uid, at)``; has to call :meth:`dial_back` at that process.
            Process ``at`` is this one or a relay. Without it peers are not asked to dial back, and there are no relays.
        gateways: returns the addresses of the gateways to which all processes keep lines.
        on_lane: called in the event loop's thread as ``on_lane(uid, number, socket)``; returns whether it keeps it.
    """

    def __init__(
        self,
        loop: EventLoop,
        member: Member,
        members: tuple[Member, ...],
        secret: str,
        certificate: Certificate,
        *,
        unix: bool,
        on_connected: Callable[[int, socket.socket], None],
        on_failed: Callable[[int, str], None],
        tunnel: Tunnel | None = None,
        request_dial: Callable[[int, int], None] | None = None,
        gateways: Callable[[], Sequence[str]] = tuple,
        on_lane: Callable[[int, int, socket.socket], bool] = lambda uid, number, sock: False,
    ) -> None:
        self._loop, self._own = loop, member
        self._members = {m.uid: m for m in members}
        self._secret, self._certificate, self._unix = secret, certificate, unix
        self._on_connected, self._on_failed, self._on_lane = on_connected, on_failed, on_lane
        self._tunnel, self._request_dial, self._gateways = tunnel, request_dial, gateways
        self.relay = Relay()
        if tunnel is not None:
            tunnel.accept_connections(self._handle_connection)
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._state: dict[int, str] = {}
        self._dialed: dict[int, tuple[_Route, bool]] = {}
        """For the connections that this process has dialed: the route, and whether a gateway might relay."""
        self._incoming: set[int] = set()
        self._unauthenticated = threading.BoundedSemaphore(_MAX_UNAUTHENTICATED)
        self._open = True

    def accept_connections(self, listener: socket.socket) -> None:
        """Accept connections on ``listener`` from now on."""
        listener.setblocking(False)

        def ready(_: int) -> None:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            self._handle_connection(sock)

        self._loop.watch(listener.fileno(), select.EPOLLIN, ready)

    def accept_call(self, sock: socket.socket) -> None:
        """Accept a connection that a gateway has put through. May be called in any thread."""
        self._handle_connection(sock, relayed=True)

    def set_members(self, members: tuple[Member, ...]) -> None:
        """Replace the members after a change of the membership."""
        with self._lock:
            self._members = {m.uid: m for m in members}

    def disconnected(self, peer: int) -> None:
        """Allow a new connection to ``peer``, because the previous one has ended."""
        with self._changed:
            self._state.pop(peer, None)
            self._dialed.pop(peer, None)
            self._changed.notify_all()

    def dial(self, peer: int) -> None:
        """Start to connect to ``peer``, unless it is connecting to this process already."""
        with self._lock:
            if peer in self._state:
                return
            self._state[peer] = "dialling"
        threading.Thread(target=self._connect, args=(peer,), daemon=True).start()

    def dial_back(self, peer: int, at: int) -> None:
        """Connect to ``peer``, which cannot dial this process: dial it, or meet it at the relay ``at``."""
        if at == peer:
            self.dial(peer)
        else:
            threading.Thread(target=self._join_relay, args=(peer, at), daemon=True).start()

    def dial_lanes(self, peer: int, on_done: Callable[[Mapping[int, socket.socket]], None]) -> bool:
        """Start to open further sockets on the route to ``peer``. Return False if only the peer knows that route.

        ``on_done`` is called in the event loop's thread with the sockets that the peer has accepted, by their numbers.
        """
        if (dialed := self._dialed.get(peer)) is not None:
            threading.Thread(target=self._connect_lanes, args=(peer, *dialed, on_done), daemon=True).start()
        return dialed is not None

    def stop(self) -> None:
        """Pass on no more connections; attempts in progress are dropped."""
        with self._changed:
            self._open = False
            self._changed.notify_all()

    def close(self) -> None:
        """Stop the relay and the tunnel."""
        self.relay.close()
        if self._tunnel is not None:
            self._tunnel.close()

    def _handle_connection(self, sock: socket.socket, *, relayed: bool = False) -> None:
        if self._unauthenticated.acquire(blocking=False):
            threading.Thread(target=self._accept, args=(sock, relayed), daemon=True).start()
        else:
            sock.close()

    def _accept(self, raw: socket.socket, relayed: bool) -> None:
        try:
            sock, claim = self._authenticate_caller(raw, relayed)
        except OSError, NetworkError:
            return
        finally:
            self._unauthenticated.release()
        try:
            if claim.purpose is Purpose.RELAY:
                self.relay.add_caller(claim.rank, claim.world, unwrap_tls(sock))
                return
            sock = _prepare_for_data(sock)
            if claim.purpose is Purpose.LANE:
                self._loop.call_soon(lambda: self._accept_lane(claim, sock))
            elif self._should_keep(claim.rank):
                self._confirm(claim.rank, sock)
            else:
                sock.sendall(_CROSSED)
                sock.close()
        except OSError:
            sock.close()

    def _authenticate_caller(self, raw: socket.socket, relayed: bool) -> tuple[socket.socket, Claim]:
        """Return the caller's connection (encrypted if it comes from another machine) and its proven claim."""
        sock = raw
        try:
            raw.setblocking(True)
            raw.settimeout(_TIMEOUT)
            if _is_remote_caller(raw, relayed=relayed):
                sock = self._certificate.wrap_server(raw)
            who = "a caller" if sock.family == socket.AF_UNIX else f"the caller from {sock.getpeername()[0]}"
            claim, binding = Claim(Purpose.LINK, 0, self._own.uid, ANYONE), self._certificate.binding(sock)
            return sock, authenticate(
                sock, Handshake(self._secret, claim, is_dialer=False, binding=binding, peer_name=who)
            )
        except BaseException:
            sock.close()
            raise

    def _should_keep(self, peer: int) -> bool:
        """Whether to use the connection that ``peer`` has dialled. That of a higher uid waits until our own attempt has
        ended.
        """
        with self._changed:
            if peer > self._own.uid:
                self._incoming.add(peer)
                self._changed.wait_for(lambda: not self._open or self._state.get(peer) != "dialling")
                self._incoming.discard(peer)
            keep = self._open and self._state.get(peer) in (None, "waiting", "dialling")
            if keep:
                self._state[peer] = "answered"
            return keep

    def _confirm(self, peer: int, sock: socket.socket) -> None:
        try:
            sock.sendall(_KEEP)
        except OSError:
            with self._lock:
                self._state.pop(peer, None)  # it may dial again
            raise
        self._finish(peer, sock)

    def _connect(self, peer: int) -> None:
        impatience = threading.Timer(_DIAL_BACK_SECONDS, self._ask_to_dial_back, (peer,))
        impatience.daemon = True
        impatience.start()
        try:
            reason = self._try_routes(peer)
        except Exception as e:  # (report any error, because an exchange waits for this connection)
            reason = f"{type(e).__name__}: {e}"
        impatience.cancel()
        with self._changed:
            if self._open and self._state.get(peer) == "dialling":
                if peer in self._incoming:
                    self._accept_calls_of(peer)
                else:
                    self._loop.call_soon(lambda: self._on_failed(peer, f"none of its addresses answers: {reason}"))

    def _try_routes(self, peer: int) -> str:
        """Dial until there is a connection, whichever side made it; otherwise return why there is none."""
        reasons: list[str] = []
        began = time.monotonic()
        for attempt in range(_MAX_ATTEMPTS):
            if attempt and not self._wait_before_retry(peer, 0.1 * 4**attempt):
                break
            reasons = []
            may_relay = time.monotonic() - began >= _DIRECT_SECONDS
            with closing(self._connections(peer, attempt)) as connections:
                for route, sock in connections:
                    try:
                        if isinstance(sock, Exception):
                            raise sock
                        if self._authenticate_callee(peer, sock, route, may_relay=may_relay):
                            return ""
                        reasons.append(f"{route.name}: it has not noticed yet that the previous connection is closed")
                        break
                    except (OSError, NetworkError) as e:
                        reasons.append(f"{route.name}: {e}")
        return "; ".join(reasons)

    def _connections(self, peer: int, attempt: int) -> Generator[tuple[_Route, socket.socket | Exception]]:
        """Yield connections that may lead to ``peer``, and errors, for as long as this process has to dial."""
        for routes in self._routes(peer, attempt):
            if not self._is_dialing(peer):
                return
            with closing(race(routes, lambda route: route.connect())) as results:
                for route, result in results:
                    if not self._is_dialing(peer):
                        if isinstance(result, socket.socket):
                            result.close()
                        return
                    yield route, result

    def _is_dialing(self, peer: int) -> bool:
        return self._open and self._state.get(peer) == "dialling"

    def _ask_to_dial_back(self, peer: int) -> None:
        if self._request_dial is not None and self._state.get(peer) in ("dialling", "waiting"):
            self._request_dial(peer, self._own.uid)

    def _wait_before_retry(self, peer: int, seconds: float) -> bool:
        """Ask ``peer`` to dial us, and accept that for some seconds; return whether we still have to dial."""
        with self._changed:
            if self._state.get(peer) != "dialling":
                return False
            self._accept_calls_of(peer)
        self._ask_to_dial_back(peer)
        time.sleep(seconds)
        with self._lock:
            if self._state.get(peer) == "waiting":
                self._state[peer] = "dialling"
            return self._state.get(peer) == "dialling"

    def _accept_calls_of(self, peer: int) -> None:
        """Accept connections from ``peer`` from now on, as we are not dialling it. The caller holds the lock."""
        self._state[peer] = "waiting"
        self._changed.notify_all()

    def _routes(self, peer: int, attempt: int) -> Iterator[list[_Route]]:
        """Yield the routes to ``peer``, in groups that are tried together: its addresses and the gateways, and after
        the first attempt each relay.
        """
        member = self._members.get(peer)
        if member is None:
            return
        elsewhere = member.host != self._own.host
        if self._tunnel is not None:
            yield [_Route(type(self._tunnel).__name__, elsewhere, partial(self._tunnel.dial, member))]
            return
        yield [
            _Route(address, _is_remote_address(address), partial(_open_socket, address))
            for address in dict.fromkeys([*self._addresses(member), *self._gateways()])
        ]
        if self._request_dial is not None and attempt and self._own.uid < peer:
            first = _RELAYS_PER_ATTEMPT * (attempt - 1)
            for other in self._relay_candidates(member)[first : first + _RELAYS_PER_ATTEMPT]:
                connect = partial(self._connect_by_relay, other, peer, request=True)
                yield [_Route(f"through {other.name}", elsewhere, connect, threading.Lock())]

    def _addresses(self, member: Member) -> list[str]:
        if self._unix:
            return [a for a in member.addresses if a.startswith(UNIX_PREFIX)]
        tcp = [a for a in member.addresses if not a.startswith((UNIX_PREFIX, "memory:"))]
        loopback = [a for a in tcp if split(a)[0] in ("127.0.0.1", "::1")]
        others = [a for a in tcp if a not in loopback]
        return loopback + others if member.host == self._own.host else others

    def _relay_candidates(self, peer: Member) -> list[Member]:
        """Return processes that may reach both us and ``peer``: those connected to us first, those on either machine
        last.
        """

        def preference(other: Member) -> tuple[bool, bool, int]:
            return other.host in (self._own.host, peer.host), self._state.get(other.uid) != "connected", other.uid

        return sorted((m for m in self._members.values() if m.uid not in (self._own.uid, peer.uid)), key=preference)

    def _join_relay(self, peer: int, at: int) -> None:
        """Meet ``peer`` at a relay that it has found; it starts the handshake."""
        relay = self._members.get(at)
        with suppress(OSError, NetworkError):
            if relay is not None:
                self._handle_connection(self._connect_by_relay(relay, peer), relayed=True)

    def _connect_by_relay(self, other: Member, peer: int, *, request: bool = False) -> socket.socket:
        """Return a connection to ``peer`` through ``other`` once both are connected to it; ``request``: ask the peer to
        connect.
        """
        reasons = []
        for address in self._addresses(other):
            try:
                sock = _open_socket(address)
            except (OSError, NetworkError) as e:
                reasons.append(str(e))
                continue
            try:
                claim, who = Claim(Purpose.RELAY, peer, self._own.uid, other.uid), f"{other.name} at {address}"
                sock = self._call(sock, claim, who, encrypts=_is_remote_address(address), may_relay=False)
                sock = unwrap_tls(sock)
                if request and self._request_dial is not None:
                    self._request_dial(peer, other.uid)
                sock.settimeout(_TIMEOUT)
                if sock.recv(1) != JOINED:
                    raise Refused("it closed the connection")
                return sock
            except BaseException:
                sock.close()
                raise
        raise ConnectionRefusedError("; ".join(reasons))

    def _authenticate_callee(self, peer: int, sock: socket.socket, route: _Route, *, may_relay: bool) -> bool:
        """Authenticate a connection that we dialled; return whether the peer uses it. If not, it is usually dialling
        us.
        """
        claim, who = Claim(Purpose.LINK, 0, self._own.uid, peer), f"the {own_words().agent} at {route.name}"
        sock = self._call(sock, claim, who, encrypts=route.is_remote, may_relay=may_relay)
        try:
            sock = _prepare_for_data(sock)
            sock.settimeout(None)
            verdict = sock.recv(1)
            if not verdict:
                raise PeerLost(f"{who} closed the connection")
        except BaseException:
            sock.close()
            raise
        if verdict == _KEEP:
            with self._changed:
                self._state[peer] = "connected"
                self._dialed[peer] = route, may_relay
                self._changed.notify_all()
            self._finish(peer, sock)
        else:
            sock.close()
        return verdict == _KEEP

    def _connect_lanes(
        self, peer: int, route: _Route, may_relay: bool, on_done: Callable[[Mapping[int, socket.socket]], None]
    ) -> None:
        first, dial = secrets.randbits(63), partial(self._connect_lane, peer, route, may_relay)
        results = dict(race(range(first, first + LANES - 1), dial))
        lanes = {number: one for number, one in results.items() if isinstance(one, socket.socket)}
        if not lanes and self._open and peer in self._dialed:
            logger.warning(
                f"{own_words().name(self._own.label)} cannot open further connections ({route.name}: "
                f"{results[first]}), so its exchanges may not fill this link; let firewalls allow {LANES} "
                "connections for each pair of machines"
            )
        self._loop.call_soon(lambda: on_done(lanes))

    def _connect_lane(self, peer: int, route: _Route, may_relay: bool, number: int) -> socket.socket:
        with route.turn:
            sock = route.connect()
        claim, who = Claim(Purpose.LANE, number, self._own.uid, peer), f"the {own_words().agent} at {route.name}"
        sock = self._call(sock, claim, who, encrypts=route.is_remote, may_relay=may_relay)
        try:
            sock = _prepare_for_data(sock)
            if sock.recv(1) != _KEEP:
                raise PeerLost(f"{who} closed the connection")
        except BaseException:
            sock.close()
            raise
        return sock

    def _accept_lane(self, claim: Claim, sock: socket.socket) -> None:
        """Answer in the event loop's thread, so that the lane is in its place before the peer can name it."""
        if self._open and self._on_lane(claim.rank, claim.world, sock):
            with suppress(OSError):  # (the peer then leaves it out)
                sock.send(_KEEP)
        else:
            sock.close()

    def _finish(self, peer: int, sock: socket.socket) -> None:
        with self._lock:
            if self._open:
                self._loop.call_soon(lambda: self._on_connected(peer, sock))
            else:
                sock.close()

    def _call(self, sock: socket.socket, claim: Claim, who: str, *, encrypts: bool, may_relay: bool) -> socket.socket:
        return call(sock, self._secret, claim, lambda: self._certificate, who, encrypts=encrypts, may_relay=may_relay)[
            0
        ]


def _prepare_for_data(sock: socket.socket) -> socket.socket:
    """Return the socket that carries the data of an authenticated connection."""
    configure(sock)  # (first, so that the short messages that end TLS do not wait for acknowledgments)
    sock.settimeout(TIMEOUT)
    return seal(sock)


def _is_remote_address(address: str) -> bool:
    """Whether an address belongs to another machine."""
    return not address.startswith(UNIX_PREFIX) and not is_this_machine(split(address)[0])


def _is_remote_caller(sock: socket.socket, *, relayed: bool) -> bool:
    """Whether the caller is on another machine. Through a tunnel or a relay, its first byte shows TLS."""
    if relayed or sock.family == socket.AF_UNIX:
        return sock.recv(1, socket.MSG_PEEK) == TLS_FIRST_BYTE
    return not is_this_machine(sock.getpeername()[0])


def _open_socket(address: str) -> socket.socket:
    if address.startswith(UNIX_PREFIX):
        sock = socket.socket(socket.AF_UNIX)
        sock.connect("\0" + address.removeprefix(UNIX_PREFIX))
        return sock
    try:
        return socket.create_connection(split(address), timeout=_TIMEOUT)
    except TimeoutError as e:
        raise Refused(f"no answer in {_TIMEOUT:g} s") from e
