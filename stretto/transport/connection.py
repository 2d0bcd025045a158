"""The byte stream to one peer (TCP or Unix socket): a queue of frames to send, and a reader of incoming frames.

Headers and tensors are written from the queue without a copy. All frames that one run of the event loop queues for a
peer are written with one system call, and the body of a frame is read directly into the tensor of the receive that
waits for it. Between machines, the same holds for encrypting and decrypting (:mod:`stretto.transport.streams`).
"""

from __future__ import annotations

import select
import socket
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from stretto.errors import PeerLost, ProtocolError
from stretto.transport import framing
from stretto.transport.addresses import is_this_machine
from stretto.transport.event_loop import EventLoop
from stretto.transport.lanes import CAPPED_RATES, FAST_STRIPE_BYTES, LONG_STRIPE_BYTES, Gauge, OfferedLanes, Stripes
from stretto.transport.pending_receive import PendingReceive
from stretto.transport.sockets import adapt_to_rate
from stretto.transport.streams import SealedSocket, Stream, open_stream
from stretto.transport.tcp_info import TcpStats, add_up, read_round_trip, read_tcp_stats

_MAX_VIEWS_PER_WRITE = 32
_MAX_FRAMES_PER_READ = 4
_LANE_MASK = 0xFF
_PART_BYTES = 512 << 10
"""Bytes of a tensor that are received before they are added to another one, so that they are still in the cache."""

type LaneDialer = Callable[[int, Callable[[Mapping[int, socket.socket]], None]], bool]
"""See :meth:`stretto.transport.connector.Connector.dial_lanes`."""


class FrameReceiver(Protocol):
    """What a connection passes its frames to; implemented by :class:`stretto.transport.mesh.Mesh`."""

    loop: EventLoop

    def match_receive(self, uid: int, frame: framing.Frame) -> PendingReceive | None:
        """Return the receive into whose tensor the body of ``frame`` can be read directly, if there is one."""
        ...

    def handle_frame(
        self, uid: int, frame: framing.Frame, body: bytearray | memoryview, matched: PendingReceive | None
    ) -> None:
        """Process a complete frame; ``matched`` is what :meth:`match_receive` returned for it."""
        ...

    def peer_lost(self, uid: int, reason: str, left: bool = False) -> None:
        """The connection has ended; ``left``: after a goodbye."""
        ...


class FrameSender(Protocol):
    """What a queued frame belongs to; implemented by :class:`stretto.transport.channel.Channel`."""

    number: int
    pending_writes: int

    def write_done(self) -> None: ...


class BaseConnection(ABC):
    """The connection to one peer, over whatever carries bytes.

    Attributes:
        ends_here: whether the other end of its socket is on this machine. It may be that of a tunnel or a relay.
        lanes: the number of TCP connections over which it sends.
    """

    def __init__(self, mesh: FrameReceiver, peer: int) -> None:
        self.mesh, self.peer = mesh, peer
        self.reader = framing.FrameReader(self._find_memory)
        self.sent = self.received = 0
        self.said_goodbye = self.ends_here = False
        self.lanes = 1
        self._matched: PendingReceive | None = None
        self._part: Tensor | None = None

    @property
    @abstractmethod
    def is_open(self) -> bool: ...

    @abstractmethod
    def queue(self, views: list[memoryview], channel: FrameSender | None) -> None:
        """Send these bytes in order; ``channel.write_done()`` is called for each view once it is written or dropped."""

    def discard_frames(self, channels: range) -> None:
        """Drop frames of the channels with these numbers, queued ones and the one that is being read.

        (A transport that cannot take queued frames back sends them.)
        """
        self.reader.ignore_body(channels)

    @abstractmethod
    def send_goodbye(self) -> None:
        """Tell the peer that this process leaves on purpose; nothing is sent afterwards."""

    @abstractmethod
    def tcp_stats(self) -> TcpStats:
        """Return the kernel's statistics of this connection."""

    def close(self, error: PeerLost | None = None) -> None:
        """Stop sending and receiving; a receive whose body was only partly read fails with ``error``."""
        if self._matched is not None:
            self._matched.complete(error=error)
            self._matched = None

    def end_of_stream(self) -> None:
        """Report that the peer sends nothing more."""
        reason = "it has finished and left" if self.said_goodbye else "its connection closed"
        self.mesh.peer_lost(self.peer, reason, self.said_goodbye)

    def _find_memory(self, frame: framing.Frame) -> memoryview | framing.BodyParts | None:
        self._matched = self.mesh.match_receive(self.peer, frame)
        if self._matched is None:
            return None
        if self._part is None:
            self._part = torch.empty(_PART_BYTES, dtype=torch.uint8)
        return self._matched.body_memory(self._part)

    def handle_frame(self, frame: framing.Frame, body: bytearray | memoryview) -> None:
        if frame.kind == framing.GOODBYE:
            self.said_goodbye = True
            return
        matched, self._matched = self._matched, None
        self.mesh.handle_frame(self.peer, frame, body, matched)


class _QueuedView(NamedTuple):
    """Bytes to send.

    Attributes:
        channel: what they belong to; None for control frames.
        starts_frame: whether they are the first bytes of a frame of which nothing was written.
    """

    view: memoryview
    channel: FrameSender | None
    starts_frame: bool


class SocketConnection(BaseConnection):
    """The connection to a peer through a socket. ``sock`` is None until the peer has been dialled or has called.

    With ``dial_lanes``, an encrypted connection gets further sockets if it needs them (:mod:`stretto.transport.lanes`).
    """

    def __init__(self, mesh: FrameReceiver, peer: int, dial_lanes: LaneDialer | None = None) -> None:
        super().__init__(mesh, peer)
        self.sock: socket.socket | None = None
        self.offered = OfferedLanes()
        self._streams: list[Stream] = []
        self._writing = self._reading = Stripes([])
        self._dial_lanes = dial_lanes
        self._gauge: Gauge | None = None
        """None if this side will not ask for lanes."""
        self._stripe_bytes = 0
        self._announcement: bytes | None = None
        """The queued frame after which this side writes to all lanes."""
        self._queue: deque[_QueuedView] = deque()
        self._watched: dict[Stream, int] = {}

    @property
    def is_open(self) -> bool:
        return self.sock is not None

    def open(self, sock: socket.socket) -> None:
        self.sock = sock
        self._streams = [open_stream(sock)]
        self._writing = self._reading = Stripes(self._streams)
        with suppress(OSError):  # (it has ended already, which reading shows)
            self.ends_here = sock.family == socket.AF_UNIX or is_this_machine(sock.getpeername()[0])
            if isinstance(sock, SealedSocket) and sock.family != socket.AF_UNIX:
                self._gauge = Gauge(read_round_trip(sock))
        self.flush()

    def queue(self, views: list[memoryview], channel: FrameSender | None) -> None:
        if channel is not None:
            channel.pending_writes += len(views)
        for i, view in enumerate(views):
            self._queue.append(_QueuedView(view, channel, i == 0))
        self.mesh.loop.pending_flushes.add(self.flush)

    def discard_frames(self, channels: range) -> None:
        """Drop queued frames of these channels, except those that are partly sent already."""
        super().discard_frames(channels)
        committed = sum(lane.committed for lane in self._streams)
        kept: deque[_QueuedView] = deque()
        drop = False
        for queued in self._queue:
            if queued.starts_frame and committed <= 0:
                drop = queued.channel is not None and queued.channel.number in channels
            if not drop:
                kept.append(queued)
            committed -= len(queued.view)
        self._queue = kept

    def flush(self) -> None:
        """Write until the queue is empty or the socket accepts no more."""
        if self.sock is None:
            return
        try:
            while self._queue:
                lane, room = self._writing.at(self.sent)
                views = [queued.view for queued in islice(self._queue, _MAX_VIEWS_PER_WRITE)]
                self._remove_written(lane.write(views, room))
        except BlockingIOError:
            pass
        except OSError as e:
            self.mesh.peer_lost(self.peer, f"writing to it failed: {e}")
            return
        self._watch()
        self._check_gauge()
        self._check_rate(self.sock)

    def _watch(self) -> None:
        """Wait only for the lanes whose turn it is."""
        wanted = {self._reading.at(self.received)[0]: select.EPOLLIN}
        if self._queue:
            lane = self._writing.at(self.sent)[0]
            wanted[lane] = wanted.get(lane, 0) | select.EPOLLOUT
        if wanted != self._watched:
            for lane in self._watched.keys() - wanted.keys():
                self.mesh.loop.unwatch(lane.sock.fileno())
            for lane, events in wanted.items() - self._watched.items():
                self.mesh.loop.watch(lane.sock.fileno(), events, self._on_ready)
            self._watched = wanted

    def _remove_written(self, count: int) -> None:
        """Remove the first ``count`` bytes from the queue."""
        self.sent += count
        while count:
            view, channel, _ = self._queue[0]
            if count < len(view):
                self._queue[0] = _QueuedView(view[count:], channel, starts_frame=False)
                return
            count -= len(view)
            self._queue.popleft()
            if channel is not None:
                channel.write_done()
            elif view.obj is self._announcement:
                self._writing = Stripes(self._streams, self._stripe_bytes, start=self.sent - count)
                self.lanes = len(self._streams)

    def _on_ready(self, events: int) -> None:
        if events & select.EPOLLOUT:
            self.flush()
        if events & ~select.EPOLLOUT and self.sock is not None:
            self._read()

    def _read(self) -> None:
        assert self.sock is not None
        try:
            self._read_frames()
        except BlockingIOError:
            pass
        except ProtocolError as e:
            self.mesh.peer_lost(self.peer, f"it sent an invalid frame ({e})")
        except OSError as e:
            self.mesh.peer_lost(self.peer, f"reading from it failed: {e}")
        if self.is_open:
            lane, room = self._reading.at(self.received)
            lane.expect(min(self.reader.missing, room or self.reader.missing))
            if len(self._streams) > 1:
                self._watch()
            self._check_gauge()

    def _read_frames(self) -> None:
        """Read what has arrived, but not too much, so that other connections have their turn."""
        frames = 0
        drained = None
        while True:
            lane, room = self._reading.at(self.received)
            is_enough = lane is drained or frames >= _MAX_FRAMES_PER_READ
            if is_enough and not lane.is_readable:
                return
            count = lane.read_into(self.reader.space()[:room])
            if not count:
                self.end_of_stream()
                return
            self.received += count
            drained = lane if lane.is_drained else None
            for frame, body in self.reader.advance(count):
                frames += 1
                self.handle_frame(frame, body)

    def handle_frame(self, frame: framing.Frame, body: bytearray | memoryview) -> None:
        if frame.kind == framing.OPEN_LANES:
            self._open_lanes(_stripe_bytes_of(frame))
        elif frame.kind == framing.USE_LANES:
            if len(self._streams) == 1:
                self._use_lanes(frame.channel, frame.tag & _LANE_MASK, _stripe_bytes_of(frame))
            self._reading = Stripes(self._streams, self._stripe_bytes, start=self.received - self.reader.read_ahead)
        else:
            super().handle_frame(frame, body)

    def _check_gauge(self) -> None:
        """Both sides measure, since each one sees only its own way to a relay."""
        if self._gauge is not None and self._gauge.is_crowded(time.monotonic(), self.sent, self.received):
            self._open_lanes(LONG_STRIPE_BYTES)

    def _check_rate(self, sock: socket.socket) -> None:
        if self._gauge is None:
            return
        rate = self._gauge.measure_rate(time.monotonic(), self.sent, must_wait=bool(self._queue))
        if rate is None:
            return
        if not self.ends_here:
            adapt_to_rate(sock, rate)
        if self._gauge.is_capped(rate):
            self._open_lanes(FAST_STRIPE_BYTES)

    def _open_lanes(self, stripe_bytes: int) -> None:
        gauge, self._gauge = self._gauge, None
        if gauge is None or self._dial_lanes is None:
            return
        if not self._dial_lanes(self.peer, partial(self._on_lanes, stripe_bytes)):
            self.queue([memoryview(framing.encode_control(framing.OPEN_LANES, amount=stripe_bytes))], None)

    def _on_lanes(self, stripe_bytes: int, lanes: Mapping[int, socket.socket]) -> None:
        for number, lane in lanes.items():
            self.offered.add(number, lane)
        if lanes and self._dial_lanes is not None:
            first = min(lanes)
            self._use_lanes(first, sum(1 << (number - first) for number in lanes), stripe_bytes)
        self.offered.close()

    def _use_lanes(self, first: int, mask: int, stripe_bytes: int) -> None:
        self._streams = [*self._streams, *self.offered.take(first, mask)]
        self._stripe_bytes = stripe_bytes
        self._gauge = None
        if self._dial_lanes is None:  # (this side has sent its last byte)
            return
        if stripe_bytes == FAST_STRIPE_BYTES:
            for lane in self._streams:
                adapt_to_rate(lane.sock, min(CAPPED_RATES))
        # The write that takes the announcement must end within the first stripe, which is on the first lane.
        self._writing = Stripes(self._streams[:1], stripe_bytes)
        self._announcement = framing.encode_control(framing.USE_LANES, first, stripe_bytes | mask)
        self.queue([memoryview(self._announcement)], None)

    def send_goodbye(self) -> None:
        if self.sock is not None:
            self.queue([memoryview(framing.encode_control(framing.GOODBYE))], None)
            self.flush()
        self._dial_lanes = None
        for lane in self._streams:
            with suppress(OSError):  # the peer may have closed already
                lane.sock.shutdown(socket.SHUT_WR)

    def close(self, error: PeerLost | None = None) -> None:
        for lane in self._streams:
            self.mesh.loop.unwatch(lane.sock.fileno())
            lane.sock.close()
        self.offered.close()
        self.sock = None
        self._streams = []
        self._dial_lanes = None
        super().close(error)
        while self._queue:
            channel = self._queue.popleft().channel
            if channel is not None:
                channel.write_done()

    def tcp_stats(self) -> TcpStats:
        if self.sock is None:
            return TcpStats()
        further = (read_tcp_stats(lane.sock, 0, 0) for lane in self._streams[1:])
        return add_up([read_tcp_stats(self.sock, self.sent, self.received), *further])


def _stripe_bytes_of(frame: framing.Frame) -> int:
    stripe_bytes = frame.tag & ~_LANE_MASK
    if stripe_bytes not in (LONG_STRIPE_BYTES, FAST_STRIPE_BYTES):
        raise ProtocolError(f"it asks for stripes of {stripe_bytes} bytes")
    return stripe_bytes
