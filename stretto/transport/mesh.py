"""All connections of one process, and the channels that share them.

There is one connection for each pair of processes, made when an exchange first needs it. Connections belong to
processes (identified by uid) and outlive changes of the membership. Channels belong to exchanges, and these to one
:class:`~stretto.core.World`: a channel's number consists of the number of the world and that of the exchange. When a
world is left, its channels are dropped, and frames that still arrive for them are read and thrown away. Frames for a
world that this process has not entered yet are kept until it does.
"""

from __future__ import annotations

import socket
from collections.abc import Callable

from stretto.core import Network, World
from stretto.core.link import ANY
from stretto.errors import PeerLost, ProtocolError, UsageError
from stretto.transport import framing
from stretto.transport.channel import Channel
from stretto.transport.connection import BaseConnection, LaneDialer, SocketConnection
from stretto.transport.event_loop import EventLoop
from stretto.transport.pending_receive import PendingReceive
from stretto.transport.report import Report
from stretto.transport.tcp_info import PeerStats

MAX_CHANNELS = 4096
EXCHANGE_BITS = 40


class Mesh:
    """The connections of one process.

    Args:
        dial: called as ``dial(uid)`` to connect to a peer in the background; the attempt ends in
            :meth:`add_connection` or :meth:`peer_lost`.
        on_lost: called as ``on_lost(uid, reason, left)`` once for each member of the world that is lost, or that has
            left with a goodbye (``left``).
        on_disconnected: called as ``on_disconnected(uid)`` whenever a connection is gone, so that a new one may be
        made.
        dial_lanes: opens further sockets for a connection. The peer passes them to its :meth:`add_lane`.
    """

    channel_type: type[Channel] = Channel

    def __init__(
        self,
        loop: EventLoop,
        rank: int,
        world: World,
        dial: Callable[[int], None],
        on_lost: Callable[[int, str, bool], None] = lambda uid, reason, left: None,
        on_disconnected: Callable[[int], None] = lambda uid: None,
        dial_lanes: LaneDialer | None = None,
    ) -> None:
        self.loop, self._dial_lanes = loop, dial_lanes
        self.network = Network()
        self._dial, self._on_lost, self._on_disconnected = dial, on_lost, on_disconnected
        self._connections: dict[int, BaseConnection] = {}
        self._channels: dict[int, Channel] = {}
        self._lost_peers: dict[int, PeerLost] = {}
        self._past_bytes = [0, 0, 0, 0, 0]
        self._closed_below = 0
        self._dropped = range(0)
        self.enter_world(world, rank)

    def enter_world(self, world: World, rank: int) -> None:
        """Open channels in ``world`` from now on.

        Closes connections to processes that are not in it. Peers that were lost in the previous world can be reached
        again.
        """
        self.world, self.rank = world, rank
        self.size, self.hosts, self.uids = world.size, world.hosts, world.uids
        self.num_agents = world.agents.size
        self.ranks = {uid: r for r, uid in enumerate(self.uids)}
        self.name = world.members[rank].name
        self._closed_below = world.number << EXCHANGE_BITS
        for number in [n for n in self._channels if n < self._closed_below]:
            del self._channels[number]
        for uid in [u for u in self._connections if u not in self.ranks]:
            self._disconnect(uid, PeerLost(f"{self.name} continues without it"))
        self._lost_peers.clear()
        for number, channel in self._channels.items():
            if number >> EXCHANGE_BITS == world.number:
                channel.attach()

    def drop_channels(self) -> None:
        """Drop all channels of this world, and the frames that are still on the way for them."""
        self._closed_below = (self.world.number + 1) << EXCHANGE_BITS
        self._drop(range(self._closed_below))

    def drop_exchanges(self, exchanges: range) -> None:
        """Do the same for some exchanges of this world, which include those of any earlier call in it."""
        first = self.world.number << EXCHANGE_BITS
        self._dropped = range(first + exchanges.start, first + exchanges.stop)
        self._drop(self._dropped)

    def _drop(self, channels: range) -> None:
        for number in [n for n in self._channels if n in channels]:
            del self._channels[number]
        for connection in self._connections.values():
            connection.discard_frames(channels)

    def open_channel(self, exchange: int, *, include_servers: bool = False) -> Channel:
        """Return the channel of an exchange in this world; it may exist already because a peer's message came first.

        Args:
            include_servers: whether the exchange is among all members, not only among the agents.
        """
        number = self.world.number << EXCHANGE_BITS | exchange
        channel = self._channels.get(number)
        if channel is None:
            channel = self._new_channel(number)
        if include_servers:
            channel.include_servers()
        return channel

    def close_channel(self, exchange: int) -> None:
        """Forget the channel of an exchange that has ended."""
        self._channels.pop(self.world.number << EXCHANGE_BITS | exchange, None)

    def _find_channel(self, number: int) -> Channel | None:
        """Return the channel that a frame belongs to; None if that was dropped, or its world was left."""
        channel = self._channels.get(number)
        if channel is None and number >= self._closed_below and number not in self._dropped:
            channel = self._new_channel(number)
        return channel

    def _new_channel(self, number: int) -> Channel:
        if len(self._channels) >= MAX_CHANNELS:
            raise ProtocolError(f"more than {MAX_CHANNELS} exchanges at once")
        channel = self._channels[number] = self.channel_type(self, number)
        if number >> EXCHANGE_BITS == self.world.number:
            channel.attach()
        return channel

    def match_receive(self, uid: int, frame: framing.Frame) -> PendingReceive | None:
        channel = self._find_channel(frame.channel)
        return channel.match_receive(uid, frame) if channel is not None else None

    def handle_frame(
        self, uid: int, frame: framing.Frame, body: bytearray | memoryview, matched: PendingReceive | None
    ) -> None:
        if frame.kind == framing.CREDIT:
            channel = self._channels.get(frame.channel)  # credit for an exchange that has ended is ignored
            if channel is not None:
                channel.add_credit(uid, frame.tag << 10)
            return
        channel = self._find_channel(frame.channel)
        if channel is not None:
            channel.deliver(uid, frame, body, matched)

    def connection_to(self, uid: int) -> BaseConnection | None:
        """Return the connection to ``uid``, dialling if there is none yet; None if the peer is lost."""
        connection = self._connections.get(uid)
        if connection is None:
            if uid in self._lost_peers or uid not in self.ranks:
                return None
            connection = self._connections[uid] = self._connect(uid)
        return connection

    def uid_of(self, rank: int) -> int:
        """Return the uid of another member.

        Raises:
            UsageError: there is no such rank, or it is this process's own.
        """
        if not 0 <= rank < self.size or rank == self.rank:
            raise UsageError(f"rank {self.rank} cannot reach rank {rank}: the others are among 0 to {self.size - 1}")
        return self.uids[rank]

    def _connect(self, uid: int) -> BaseConnection:
        self._dial(uid)
        return SocketConnection(self, uid, self._dial_lanes)

    def add_connection(self, uid: int, sock: socket.socket) -> None:
        """Use an authenticated connection to ``uid``.

        The peer may already be in a later world, so a connection is also accepted from a peer that was lost in this
        one.
        """
        connection = self._connections.setdefault(uid, SocketConnection(self, uid, self._dial_lanes))
        if not isinstance(connection, SocketConnection) or connection.is_open:
            sock.close()
            return
        connection.open(sock)

    def add_lane(self, uid: int, number: int, sock: socket.socket) -> bool:
        """Keep a further socket for the connection to ``uid``. Return False if there is no such connection."""
        connection = self._connections.get(uid)
        if not (isinstance(connection, SocketConnection) and connection.is_open):
            return False
        connection.offered.add(number, sock)
        return True

    def peer_error(self, uid: int, among: int = 0) -> PeerLost | None:
        """Return the error by which ``uid`` was lost, or None.

        For :data:`ANY`, return an error only if all other processes of the first ``among`` ranks are lost.
        """
        if uid != ANY:
            return self._lost_peers.get(uid)
        others = among - (self.rank < among)
        errors = [error for error in self._lost_peers.values() if error.peer < among]
        return errors[0] if len(errors) >= others > 0 else None

    def is_connected(self, uid: int) -> bool:
        """Whether there is an open connection to ``uid``, whose end this process would notice."""
        connection = self._connections.get(uid)
        return connection is not None and connection.is_open

    def peer_lost(self, uid: int, reason: str, left: bool = False) -> None:
        """Close the connection to ``uid`` and fail everything that waits for it."""
        if uid in self._lost_peers:
            self._disconnect(uid, self._lost_peers[uid])
            return
        rank = self.ranks.get(uid)
        if rank is None:
            self._disconnect(uid, PeerLost(f"{self.name} lost a connection: {reason}"))
            return
        error = PeerLost(f"{self.name} lost {self.world.members[rank].name}: {reason}", rank)
        self._lost_peers[uid] = error
        self._disconnect(uid, error)
        for channel in list(self._channels.values()):
            channel.peer_lost(uid, error)
        self._on_lost(uid, reason, left)

    def _disconnect(self, uid: int, error: PeerLost) -> None:
        connection = self._connections.pop(uid, None)
        if connection is not None:
            self._past_bytes = [a + b for a, b in zip(self._past_bytes, _counts(connection), strict=True)]
            connection.close(error)
            self._on_disconnected(uid)

    def byte_counts(self) -> Report:
        """Return the bytes of all connections so far, closed ones included."""
        counts = [self._past_bytes, *map(_counts, self._connections.values())]
        sent, received, wire_sent, wire_received, retransmitted = map(sum, zip(*counts, strict=True))
        num_open = sum(connection.is_open for connection in self._connections.values())
        return Report(sent, received, wire_sent, wire_received, num_open, retransmitted=retransmitted)

    def peer_stats(self) -> tuple[PeerStats, ...]:
        """Return the kernel's statistics of the connections to other machines.

        Those of a connection that leaves this machine through an ssh tunnel or a relay say nothing about the network.
        """
        elsewhere = {uid for uid, host in zip(self.uids, self.hosts, strict=True) if host != self.hosts[self.rank]}
        found = (
            (uid, one.tcp_stats()) for uid, one in self._connections.items() if not (one.ends_here and uid in elsewhere)
        )
        return tuple(
            PeerStats(uid, one.delay, one.rate, one.saturated, one.sent, one.retransmitted)
            for uid, one in found
            if one.delay
        )

    def disconnect_all(self) -> None:
        """Close all connections: the others have removed this process, which may not have noticed that they closed."""
        for uid in list(self._connections):
            self._disconnect(uid, PeerLost(f"{self.name} was removed"))

    def send_goodbye(self) -> None:
        """Tell all peers that this process leaves on purpose; nothing is sent afterwards."""
        for connection in list(self._connections.values()):
            connection.send_goodbye()

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()


def _counts(connection: BaseConnection) -> list[int]:
    """Return bytes sent and received, the same on the network, and bytes retransmitted."""
    stats = connection.tcp_stats()
    return [connection.sent, connection.received, stats.sent, stats.received, stats.retransmitted]
