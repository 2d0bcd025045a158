"""The simulated network: connections that are reliable and ordered as long as they exist.

A connection has two ends and a queue in each direction. Each item that is sent schedules one delivery after a random
delay, and a delivery takes the *first* item of the queue, so the order is kept. While two processes are separated,
deliveries are counted and made up for later. The message that an end was closed travels behind everything that was sent
before. When a process dies, the last items on their way may be lost. The data that a process sends shares one link.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

from stretto.transport.simulated import clock
from stretto.transport.simulated.clock import VirtualClock

SILENCE: Final = 2.0
"""Seconds without a heartbeat after which a peer counts as lost."""

_CLOSED: Final = object()


class Endpoint(clock.Process, Protocol):
    """A process that has connections."""

    uid: int


class ConnectionListener(Protocol):
    """Receives what arrives on connections of one kind."""

    def on_item(self, connection: Connection, process: Any, item: Any) -> None: ...
    def on_closed(self, connection: Connection, process: Any) -> None:
        """Called when the other end was closed, which closes this one, too."""
        ...


@dataclass(slots=True)
class _Direction:
    """Items on their way to one end of a connection.

    Attributes:
        receiver: the process at this end.
        last: when the last item arrives.
        delayed_calls: deliveries that were due while the two processes were separated.
    """

    receiver: Endpoint
    items: deque[Any]
    last: float = 0.0
    delayed_calls: int = 0


class Network:
    """Knows which processes can reach each other, draws delays, and lists all connections.

    ``rate``: the bytes that each process can send in a second.
    """

    def __init__(self, clock: VirtualClock, rng: random.Random, scale: float) -> None:
        self.clock, self._rng = clock, rng
        self._delays = tuple(scale * delay for delay in (0.02, 0.2, 1.0))
        self._groups: dict[int, int] = {}
        self._cuts = 0
        self._queuing = 0.0
        self.rate = math.inf
        self._busy_until: dict[int, float] = {}
        self.connections: list[Connection] = []

    def delay(self) -> float:
        draw = self._rng.random
        return self._delays[int(3 * draw())] * (1 + draw()) + self._queuing

    def transmit(self, uid: int, nbytes: int) -> float:
        """Return when these bytes have left a process. Control messages have none, and do not queue."""
        if not nbytes:
            return self.clock.now
        self._busy_until[uid] = max(self.clock.now, self._busy_until.get(uid, 0.0)) + nbytes / self.rate
        return self._busy_until[uid]

    def jam(self, delay: float, seconds: float) -> None:
        """Add a delay to all messages for some seconds."""
        self._queuing = delay
        self.clock.after(seconds, None, partial(setattr, self, "_queuing", 0.0))

    def can_reach(self, a: int, b: int) -> bool:
        return self._groups.get(a, 0) == self._groups.get(b, 0)

    def separate(self, uids: set[int], seconds: float, on_silence: Callable[[Connection], None]) -> None:
        """Separate ``uids`` from all other processes for some seconds.

        If that lasts too long, ``on_silence`` is called with each connection between the two groups.
        """
        self._cuts += 1
        group = self._cuts
        self._groups |= dict.fromkeys(uids, group)
        if seconds > SILENCE:
            for connection in self.connections:
                if not self.can_reach(*connection.uids):
                    self.clock.after(self.timeout(), None, partial(self._check_silence, connection, on_silence))
        self.clock.after(seconds, None, lambda: self._reconnect({u for u in uids if self._groups.get(u) == group}))

    def timeout(self) -> float:
        return SILENCE * (1 + self._rng.random() / 4)

    def reconnect_all(self) -> None:
        self._reconnect(set(self._groups))

    def _check_silence(self, connection: Connection, on_silence: Callable[[Connection], None]) -> None:
        if not self.can_reach(*connection.uids):
            on_silence(connection)

    def _reconnect(self, uids: set[int]) -> None:
        for uid in uids:
            del self._groups[uid]
        for connection in list(self.connections):
            connection.deliver_delayed()


class Connection:
    """A connection of two processes."""

    __slots__ = ("_broken", "_directions", "_listener", "_net", "open_ends", "uids")

    def __init__(self, net: Network, listener: ConnectionListener, a: Endpoint, b: Endpoint) -> None:
        self._net, self._listener = net, listener
        self.uids = (a.uid, b.uid)
        self.open_ends = {a.uid, b.uid}
        self._broken = False
        self._directions = {a.uid: _Direction(a, deque()), b.uid: _Direction(b, deque())}
        net.connections.append(self)

    def other(self, uid: int) -> int:
        a, b = self.uids
        return b if uid == a else a

    def send(self, uid: int, item: Any, nbytes: int = 0) -> None:
        """Send an item from ``uid`` to the other end."""
        if uid not in self.open_ends or self._broken:
            return
        net = self._net
        to = self.other(uid)
        direction = self._directions[to]
        direction.items.append(item)
        direction.last = max(direction.last, net.transmit(uid, nbytes) + net.delay())
        net.clock.at(direction.last, direction.receiver, lambda: self._deliver(to, direction))

    def close(self, uid: int) -> None:
        """Close the end of ``uid``. What it has sent arrives first, then the other end is closed."""
        self.send(uid, _CLOSED)
        self._close_end(uid)

    def close_after(self, uid: int, keep: int) -> None:
        """Close the end of ``uid``. Of the items on their way only the first ``keep`` arrive."""
        items = self._directions[self.other(uid)].items
        closed = bool(items) and items[-1] is _CLOSED  # the operating system sends this, even if the process dies
        while len(items) > keep:
            items.pop()
        if closed and (not items or items[-1] is not _CLOSED):
            items.append(_CLOSED)
        self.close(uid)

    def close_silently(self, uid: int) -> None:
        """Close the end of ``uid`` without telling the other one, which may :meth:`detect_failure`."""
        self._close_end(uid)

    def fail(self) -> None:
        """Break the connection. Everything on its way is lost, and both ends detect it after a while."""
        self._broken = True
        for direction in self._directions.values():
            direction.items.clear()
            self._net.clock.after(
                self._net.delay(), direction.receiver, partial(self.detect_failure, direction.receiver.uid)
            )

    def detect_failure(self, uid: int) -> None:
        """Close the end of ``uid``, if it is still open, since it finds the connection broken."""
        if uid in self.open_ends:
            direction = self._directions[uid]
            direction.items.clear()
            self._close_end(uid)
            self._listener.on_closed(self, direction.receiver)

    def deliver_delayed(self) -> None:
        for uid, direction in self._directions.items():
            delayed, direction.delayed_calls = direction.delayed_calls, 0
            for _ in range(delayed):
                self._net.clock.after(0.0, direction.receiver, partial(self._deliver, uid, direction))

    def _deliver(self, uid: int, direction: _Direction) -> None:
        if not self._net.can_reach(*self.uids):
            direction.delayed_calls += 1
            return
        if not direction.items:
            return  # the item was lost when the other end died
        item = direction.items.popleft()
        if uid not in self.open_ends:
            return
        if item is _CLOSED:
            self._close_end(uid)
            self._listener.on_closed(self, direction.receiver)
        else:
            self._listener.on_item(self, direction.receiver, item)

    def _close_end(self, uid: int) -> None:
        self.open_ends.discard(uid)
        if not self.open_ends and self in self._net.connections:
            self._net.connections.remove(self)
