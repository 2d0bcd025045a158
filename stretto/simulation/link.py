"""Simulated data connections: the real :mod:`stretto.transport.mesh` and its channels, in virtual time.

Only the sockets are simulated. Tensors are copied when they are sent, a moment after :meth:`SimulatedChannel.send`: who
changes them before :meth:`SimulatedChannel.flush` returns sends other values.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, cast

from stretto.core import Member, Payload, World
from stretto.errors import PeerLost
from stretto.simulation.network import Connection, Endpoint
from stretto.transport.channel import Channel
from stretto.transport.connection import BaseConnection, FrameSender
from stretto.transport.event_loop import EventLoop, Future
from stretto.transport.mesh import Mesh
from stretto.transport.simulated.clock import VirtualClock
from stretto.transport.tcp_info import TcpStats

_SEND_DELAY = 0.004
"""Seconds until a message is copied, in runs that delay this."""


class DataConnections(Protocol):
    """Opens data connections."""

    clock: VirtualClock

    def dial(self, uid: int, peer: int) -> Connection | None: ...
    def sent(self, uid: int, nbytes: int) -> None:
        """Called when a message has left ``uid``."""
        ...


class Frame:
    """One message of an exchange. Its payload is copied when it is sent."""

    __slots__ = ("channel", "number", "payload", "tag")

    def __init__(self, channel: SimulatedChannel, tag: int, payload: Payload) -> None:
        self.channel, self.number, self.tag, self.payload = channel, channel.number, tag, payload

    def copy_payload(self) -> None:
        self.payload = tuple([x.detach().clone() for x in self.payload])
        self.channel.write_done()


class SimulatedChannel(Channel):
    """A channel that sends whole messages instead of their bytes, without flow control."""

    mesh: SimulatedMesh

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        self.pending_writes += 1
        self.mesh.send(self.mesh.uid_of(dst), Frame(self, tag, payload))

    def now(self) -> float:
        return self.mesh.clock.now


class SimulatedConnection(BaseConnection):
    """One end of a simulated connection."""

    def __init__(self, mesh: SimulatedMesh, peer: int, line: Connection) -> None:
        super().__init__(mesh, peer)
        self.line, self._uid = line, mesh.owner.uid

    @property
    def is_open(self) -> bool:
        return self._uid in self.line.open_ends

    def queue(self, views: list[memoryview], channel: FrameSender | None) -> None:
        raise NotImplementedError("simulated channels send whole messages")

    def send_goodbye(self) -> None:
        """Others know from the simulation who has left."""

    def tcp_stats(self) -> TcpStats:
        return TcpStats()

    def close(self, error: PeerLost | None = None) -> None:
        self.line.close(self._uid)


class _ProcessLoop:
    """What channels use of an event loop, in virtual time."""

    def __init__(self, clock: VirtualClock, owner: Endpoint) -> None:
        self._clock, self._owner = clock, owner

    def sleep(self, seconds: float) -> Future:
        return self._clock.sleep(seconds, self._owner)

    def gather(self, coroutines: tuple[Coroutine[Any, Any, Any], ...]) -> Future:
        return self._clock.gather(coroutines)


class SimulatedMesh(Mesh):
    """The data connections of one process.

    ``on_lost(uid, reason)`` is called once for each member of a world that is lost.
    """

    channel_type = SimulatedChannel

    def __init__(
        self,
        owner: Endpoint,
        data_connections: DataConnections,
        delays_sends: bool,
        on_lost: Callable[[int, str], None],
    ) -> None:
        self.owner, self.clock = owner, data_connections.clock
        self._data_connections, self._delays_sends = data_connections, delays_sends
        self._send_queue: deque[tuple[int, Frame]] = deque()
        super().__init__(
            cast("EventLoop", _ProcessLoop(self.clock, owner)),
            0,
            World(0, (Member(0, "", 0, (), owner.uid),)),
            lambda uid: None,
            lambda uid, reason, left: on_lost(uid, reason),
        )

    def drop_channels(self) -> None:
        super().drop_channels()
        self._send_queue = deque(pair for pair in self._send_queue if pair[1].number >= self._closed_below)

    def send(self, uid: int, frame: Frame) -> None:
        if self._delays_sends:
            self._send_queue.append((uid, frame))
            self.clock.after(_SEND_DELAY, self.owner, self._send_next)
        else:
            self._send_now(uid, frame)

    def _send_next(self) -> None:
        if self._send_queue:
            self._send_now(*self._send_queue.popleft())

    def _send_now(self, uid: int, frame: Frame) -> None:
        frame.copy_payload()
        connection = self.connection_to(uid)
        if connection is not None:
            nbytes = sum(x.nbytes for x in frame.payload)
            connection.line.send(self.owner.uid, frame, nbytes)
            self._data_connections.sent(self.owner.uid, nbytes)

    def connection_to(self, uid: int) -> SimulatedConnection | None:
        connection = self._connections.get(uid)
        if connection is None and uid in self.ranks and uid not in self._lost_peers:
            line = self._data_connections.dial(self.owner.uid, uid)
            if line is not None:
                connection = self._connections[uid] = SimulatedConnection(self, uid, line)
        return cast("SimulatedConnection | None", connection)

    def on_frame(self, line: Connection, uid: int, frame: Frame) -> None:
        """Deliver a message. Its sender may be ahead of this process, or lost in this world."""
        connection = self._connections.get(uid)
        if connection is None:
            self._connections[uid] = SimulatedConnection(self, uid, line)
        elif not self._uses(line, uid):
            line.close(self.owner.uid)
            return
        channel = self._find_channel(frame.number)
        if channel is not None:
            channel.deliver_message(uid, frame.tag, frame.payload, 0)

    def on_closed(self, line: Connection, uid: int, why: str) -> None:
        if self._uses(line, uid):
            self.peer_lost(uid, why)

    def on_unreachable(self, uid: int, number: int) -> None:
        """Called when a connection could not be opened."""
        if number == self.world.number:
            self.peer_lost(uid, "it does not answer")

    def _uses(self, line: Connection, uid: int) -> bool:
        connection = self._connections.get(uid)
        return isinstance(connection, SimulatedConnection) and connection.line is line
