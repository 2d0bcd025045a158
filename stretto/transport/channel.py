"""The messages of one exchange, with flow control.

All exchanges share the connections of a process; the channel's number in each frame says which exchange it belongs to.

Flow control: the sender of a channel has at most ``WINDOW`` bytes (and the message that exceeds them) on the way to
each peer; it holds back the rest. The receiver returns credit as its coroutines read the messages. If a coroutine waits
for a message that the window itself may be holding back, the receiver extends the window. So no order of receives can
deadlock, and messages that arrive before anybody waits for them take at most about ``WINDOW`` bytes of memory for each
peer and exchange. A connection with several lanes has a larger window.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Coroutine
from typing import Any, Protocol

from torch import Tensor

from stretto.core import Message, Network, Payload
from stretto.core.link import ANY, HostMemory
from stretto.errors import PeerLost, ProtocolError
from stretto.transport import framing
from stretto.transport.connection import BaseConnection
from stretto.transport.event_loop import EventLoop, Future
from stretto.transport.pending_receive import PendingReceive, PendingSum

WINDOW = 8 << 20
"""Bytes. With half of that, a lost packet between distant machines stops the sender more often (100 Mbit/s, 40 ms)."""


class Router(Protocol):
    """What a channel uses to reach the other processes; implemented by :class:`stretto.transport.mesh.Mesh`."""

    loop: EventLoop
    network: Network
    rank: int
    size: int
    num_agents: int
    hosts: tuple[int, ...]
    ranks: dict[int, int]

    def uid_of(self, rank: int) -> int: ...
    def connection_to(self, uid: int) -> BaseConnection | None: ...
    def peer_error(self, uid: int, among: int = 0) -> PeerLost | None: ...


class Channel:
    """A :class:`stretto.core.Link` over the connections of this process.

    Its users address peers by rank. Internally all state is kept by uid, because messages may arrive before this
    process knows the rank of their sender.
    """

    def __init__(self, mesh: Router, number: int) -> None:
        self.mesh, self.number = mesh, number
        self.rank = self.size = 0
        self.hosts: tuple[int, ...] = ()
        self.host_memory: HostMemory | None = None
        self._includes_servers = False
        self.pending_writes = 0
        self._receives: dict[tuple[int, int], deque[PendingReceive]] = {}
        self._early_messages: dict[tuple[int, int], deque[tuple[Message, int]]] = {}
        self._held_frames: dict[int, deque[tuple[list[memoryview], int]]] = {}
        self._in_flight: dict[int, int] = {}
        self._unread: dict[int, int] = {}
        self._credit_owed: dict[int, int] = {}
        self._extra_window: dict[int, int] = {}
        self._flush_waiters: list[Future] = []

    def attach(self) -> None:
        """Take over ranks and hosts of the world; called once this process has entered the world of the exchange."""
        self.rank, self.size = self.mesh.rank, self.mesh.size if self._includes_servers else self.mesh.num_agents
        self.hosts = self.mesh.hosts[: self.size]

    def include_servers(self) -> None:
        """Make this the channel of an exchange of all members, not only of the agents."""
        if not self._includes_servers:
            self._includes_servers = True
            self.attach()

    @property
    def network(self) -> Network:
        return self.mesh.network

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        uid = self.mesh.uid_of(dst)
        connection = self.mesh.connection_to(uid)
        if connection is None:
            return
        head, views, length = framing.encode(self.number, tag, payload)
        frame = [memoryview(head), *views]
        in_flight = self._in_flight.get(uid, 0)
        if in_flight >= _window_of(connection) or uid in self._held_frames:
            self._held_frames.setdefault(uid, deque()).append((frame, length))
            self.pending_writes += 1
        else:
            self._in_flight[uid] = in_flight + length
            connection.queue(frame, self)

    def add_credit(self, uid: int, nbytes: int) -> None:
        """The peer has read ``nbytes``: send it frames that were held back."""
        self._in_flight[uid] = self._in_flight.get(uid, 0) - nbytes
        held = self._held_frames.get(uid)
        connection = self.mesh.connection_to(uid)
        while held and connection is not None and self._in_flight[uid] < _window_of(connection):
            frame, length = held.popleft()
            self._in_flight[uid] += length
            connection.queue(frame, self)
            self.write_done()
        if held is not None and not held:
            del self._held_frames[uid]

    def write_done(self) -> None:
        """One of the :attr:`pending_writes` was handed to the system, or was dropped."""
        self.pending_writes -= 1
        if not self.pending_writes:
            waiters, self._flush_waiters = self._flush_waiters, []
            for waiter in waiters:
                waiter.complete()

    @property
    def idle(self) -> bool:
        return not self.pending_writes

    @property
    def awaited_ranks(self) -> tuple[int, ...]:
        """The ranks from which messages are expected."""
        return tuple(sorted({self.mesh.ranks[uid] for uid, _ in self._receives if uid != ANY}))

    def sleep(self, seconds: float) -> Future:
        return self.mesh.loop.sleep(seconds)

    def gather(self, *coroutines: Coroutine[Any, Any, Any]) -> Future:
        return self.mesh.loop.gather(coroutines)

    def now(self) -> float:
        return time.monotonic()

    def flush(self) -> Future:
        waiter = Future()
        if self.pending_writes:
            self._flush_waiters.append(waiter)
        else:
            waiter.complete()
        return waiter

    def recv(self, src: int = ANY, tag: int = 0, into: Tensor | None = None) -> PendingReceive:
        uid = src if src == ANY else self.mesh.uid_of(src)
        return self._start_receive(PendingReceive((uid, tag), into))

    def receive_sum(self, src: int, tag: int, x: Tensor, out: Tensor, scale: float) -> PendingReceive:
        """See :class:`stretto.core.AddsArrivals`."""
        return self._start_receive(PendingSum((self.mesh.uid_of(src), tag), x, out, scale))

    def _start_receive(self, receive: PendingReceive) -> PendingReceive:
        uid, tag = receive.key
        early = self._pop_early_message(uid, tag)
        if early is not None:
            message, length = early
            self._unread[message.src] -= length
            self._mark_read(message.src, length)
            self._complete_receive(receive, message)
            return receive
        error = self.mesh.peer_error(uid, self.size)
        if error is not None:
            receive.complete(error=error)
            return receive
        if uid != ANY:
            self.mesh.connection_to(uid)
        self._receives.setdefault((uid, tag), deque()).append(receive)
        for sender in list(self._unread) if uid == ANY else (uid,):
            self._return_credit(sender)
        return receive

    def _pop_early_message(self, uid: int, tag: int) -> tuple[Message, int] | None:
        """Return a message that arrived before its receive was posted, with its length, or None."""
        keys = [(uid, tag)] if uid != ANY else [k for k in self._early_messages if k[1] == tag][:1]
        for key in keys:
            queue = self._early_messages.get(key)
            if queue:
                found = queue.popleft()
                if not queue:
                    del self._early_messages[key]
                return found
        return None

    def _complete_receive(self, receive: PendingReceive, message: Message) -> None:
        """Hand over a message, whose ``src`` is a uid until now and becomes a rank."""
        message = Message(self.mesh.ranks[message.src], message.payload)
        if receive.into is not None:
            receive.complete(*_write_into(message, receive, receive.into))
        else:
            receive.complete(message)

    def match_receive(self, uid: int, frame: framing.Frame) -> PendingReceive | None:
        """Remove and return the posted receive whose tensor this frame can be read into directly, if there is one."""
        queue = self._receives.get((uid, frame.tag))
        into = queue[0].into if queue else None
        if into is None or len(frame.shapes) != 1:
            return None
        dtype, sizes = frame.shapes[0]
        if into.nbytes != frame.length or dtype != into.dtype or len(sizes) != 1:
            return None
        return self._pop_receive((uid, frame.tag))

    def _pop_receive(self, key: tuple[int, int]) -> PendingReceive:
        queue = self._receives[key]
        receive = queue.popleft()
        if not queue:
            del self._receives[key]
        return receive

    def deliver(
        self, uid: int, frame: framing.Frame, body: bytearray | memoryview, matched: PendingReceive | None
    ) -> None:
        """Complete the receive that waits for this frame, or keep the message until there is one.

        Args:
            matched: what :meth:`match_receive` returned; the body was read into its tensor.
        """
        if matched is not None and matched.into is not None:
            self._mark_read(uid, frame.length)
            matched.complete(Message(self.mesh.ranks[uid], (matched.into,)))
            return
        self.deliver_message(uid, frame.tag, framing.decode_tensors(frame, body), frame.length)

    def deliver_message(self, uid: int, tag: int, payload: Payload, length: int) -> None:
        """Complete the receive that waits for this message of ``length`` bytes, or keep it until there is one."""
        message = Message(uid, payload)
        for key in ((uid, tag), (ANY, tag)):
            if self._receives.get(key):
                receive = self._pop_receive(key)
                self._mark_read(uid, length)
                self._complete_receive(receive, message)
                return
        self._early_messages.setdefault((uid, tag), deque()).append((message, length))
        self._unread[uid] = self._unread.get(uid, 0) + length
        self._return_credit(uid)

    def _mark_read(self, uid: int, nbytes: int) -> None:
        self._credit_owed[uid] = self._credit_owed.get(uid, 0) + nbytes
        self._return_credit(uid)

    def _return_credit(self, uid: int) -> None:
        """Send credit for half a window at a time, or as soon as the sender may have stopped for lack of it.

        The sender stops when the bytes that were not read yet, and those read for which no credit was sent, fill the
        window. If unread messages alone fill it, the message that a coroutine waits for may be behind them: then the
        window is extended.
        """
        unread, owed = self._unread.get(uid, 0), self._credit_owed.get(uid, 0)
        limit = WINDOW + self._extra_window.get(uid, 0)
        if owed >= WINDOW // 2 or unread + owed >= limit:
            self._credit_owed[uid] = owed & 1023
            self._send_credit(uid, owed >> 10)
        if unread >= limit - 1024 and any(k[0] in (uid, ANY) for k in self._receives):
            extra = WINDOW * (1 + max(0, unread - limit) // WINDOW)  # (one message may be larger than the window)
            self._extra_window[uid] = self._extra_window.get(uid, 0) + extra
            self._send_credit(uid, extra >> 10)

    def _send_credit(self, uid: int, kib: int) -> None:
        connection = self.mesh.connection_to(uid)
        if connection is not None:
            connection.queue([memoryview(framing.encode_control(framing.CREDIT, self.number, kib))], None)

    def peer_lost(self, uid: int, error: PeerLost) -> None:
        """Fail receives from ``uid`` (and from anyone, if no peer is left), and drop frames held back for it."""
        all_lost = self.mesh.peer_error(ANY, self.size) is not None
        for key in [k for k in self._receives if k[0] == uid or (all_lost and k[0] == ANY)]:
            for receive in self._receives.pop(key):
                receive.complete(error=error)
        for _ in self._held_frames.pop(uid, ()):
            self.write_done()


def _window_of(connection: BaseConnection) -> int:
    """Each lane can have half a window under way."""
    return WINDOW * max(1, connection.lanes // 2)


def _write_into(message: Message, receive: PendingReceive, into: Tensor) -> tuple[Message | None, BaseException | None]:
    """Write the one tensor of a message; return the message with the result, or the error if it does not fit."""
    received = message.payload[0] if len(message.payload) == 1 else None
    if received is None or received.dtype != into.dtype or received.numel() != into.numel():
        sent = ", ".join(f"{t.dtype} x {t.numel()}" for t in message.payload) or "no tensor"
        return None, ProtocolError(
            f"agent {message.src} sent {sent}, but {into.dtype} x {into.numel()} was expected; "
            "the agents do not run the same exchange: compare their models and strategies"
        )
    receive.write(received.reshape(into.shape))
    return Message(message.src, (into,)), None
