"""The byte stream to one peer (TCP, TLS or Unix socket): a queue of frames to send, and a reader of incoming frames.

Headers and tensors are written from the queue without a copy. All frames that one run of the event loop queues for a
peer are written with one ``sendmsg`` call, and the body of a frame is read directly into the tensor of the receive that
waits for it.
"""

from __future__ import annotations

import os
import select
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple, Protocol, TypeAlias

import torch
from torch import Tensor

from stretto.errors import PeerLost, ProtocolError
from stretto.transport import framing
from stretto.transport.addresses import is_this_machine
from stretto.transport.event_loop import EventLoop
from stretto.transport.lanes import Gauge, OfferedLanes, Stripes
from stretto.transport.pending_receive import PendingReceive
from stretto.transport.sockets import can_set_wake_bytes
from stretto.transport.tcp_info import TcpStats, add_up, read_round_trip, read_tcp_stats
from stretto.transport.tls import receive_records, send_records

_MAX_VIEWS_PER_WRITE = 32
_MAX_FRAMES_PER_READ = 4
_PART_BYTES = 512 << 10
"""Bytes of a tensor that are received before they are added to another one, so that they are still in the cache."""
_MAX_WAKE_BYTES = 512 << 10
"""While a larger body is read, the kernel wakes this process when this many bytes are there, not for each packet."""
_MIN_WAKE_BYTES = 32 << 10
"""Below this it is not worth a system call to ask for that."""

LaneDialer: TypeAlias = Callable[[int, Callable[[Mapping[int, socket.socket]], None]], bool]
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

    def discard_frames(self, below: int) -> None:
        """Drop frames of channels whose number is less than ``below``, queued ones and the one that is being read.

        (A transport that cannot take queued frames back sends them.)
        """
        self.reader.ignore_body(below)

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
        self._sockets: list[socket.socket] = []
        self._writing = self._reading = Stripes([])
        self._dial_lanes = dial_lanes
        self._gauge: Gauge | None = None
        """None if this side will not ask for lanes."""
        self._announcement: memoryview | None = None
        """The queued frame after which this side writes to all lanes."""
        self._queue: deque[_QueuedView] = deque()
        self._watched: dict[socket.socket, int] = {}
        self._wake_bytes, self._sets_wake_bytes = 1, False

    @property
    def is_open(self) -> bool:
        return self.sock is not None

    def open(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock, self._sockets = sock, [sock]
        self._writing = self._reading = Stripes([sock])
        with suppress(OSError):  # (it has ended already, which reading shows)
            self.ends_here = sock.family == socket.AF_UNIX or is_this_machine(sock.getpeername()[0])
            if isinstance(sock, ssl.SSLSocket) and sock.family != socket.AF_UNIX:
                self._gauge = Gauge(read_round_trip(sock))
        self._sets_wake_bytes = (
            sock.family != socket.AF_UNIX
            and not isinstance(sock, ssl.SSLSocket)
            and can_set_wake_bytes(os.uname().release)
        )
        self.flush()

    def queue(self, views: list[memoryview], channel: FrameSender | None) -> None:
        if channel is not None:
            channel.pending_writes += len(views)
        for i, view in enumerate(views):
            self._queue.append(_QueuedView(view, channel, i == 0))
        self.mesh.loop.pending_flushes.add(self.flush)

    def discard_frames(self, below: int) -> None:
        """Drop queued frames of channels numbered less than ``below``, except one that is partly sent already."""
        super().discard_frames(below)
        kept: deque[_QueuedView] = deque()
        drop = False
        for queued in self._queue:
            if queued.starts_frame:
                drop = queued.channel is not None and queued.channel.number < below
            if not drop:
                kept.append(queued)
        self._queue = kept

    def flush(self) -> None:
        """Write until the queue is empty or the socket accepts no more."""
        if self.sock is None:
            return
        try:
            while self._queue:
                count = self._write()
                if not count:
                    break
                self.sent += count
                self._remove_written(count)
        except (OSError, ssl.SSLError) as e:
            self.mesh.peer_lost(self.peer, f"writing to it failed: {e}")
            return
        self._watch()
        self._check_gauge()

    def _watch(self) -> None:
        """Wait only for the lanes whose turn it is."""
        wanted = {self._reading.at(self.received)[0]: select.EPOLLIN}
        if self._queue:
            lane = self._writing.at(self.sent)[0]
            wanted[lane] = wanted.get(lane, 0) | select.EPOLLOUT
        if wanted != self._watched:
            for lane in self._watched.keys() - wanted.keys():
                self.mesh.loop.unwatch(lane.fileno())
            for lane, events in wanted.items() - self._watched.items():
                self.mesh.loop.watch(lane.fileno(), events, self._on_ready)
            self._watched = wanted

    def _write(self) -> int:
        """Write once; return the number of bytes written, 0 if the socket accepts none now."""
        assert self.sock is not None
        try:
            if isinstance(self.sock, ssl.SSLSocket):
                lane, room = self._writing.at(self.sent)
                return send_records(lane, self._queue[0].view[:room])
            if len(self._queue) == 1:
                return self.sock.send(self._queue[0].view)
            return self.sock.sendmsg([queued.view for queued in islice(self._queue, _MAX_VIEWS_PER_WRITE)])
        except BlockingIOError:
            return 0
        except (ssl.SSLWantWriteError, ssl.SSLWantReadError):
            # OpenSSL has encrypted these bytes and will send them, so their frame cannot be dropped any more.
            self._queue[0] = self._queue[0]._replace(starts_frame=False)
            return 0

    def _remove_written(self, count: int) -> None:
        """Remove the first ``count`` bytes from the queue."""
        while count:
            view, channel, _ = self._queue[0]
            if count < len(view):
                self._queue[0] = _QueuedView(view[count:], channel, starts_frame=False)
                return
            count -= len(view)
            self._queue.popleft()
            if channel is not None:
                channel.write_done()
            elif view is self._announcement:  # (TLS writes one view at a time, and so short a view as a whole)
                self._writing, self.lanes = Stripes(self._sockets, self.sent), len(self._sockets)

    def _on_ready(self, events: int) -> None:
        if events & select.EPOLLOUT:
            self.flush()
        if events & ~select.EPOLLOUT and self.sock is not None:
            self._read()

    def _read(self) -> None:
        assert self.sock is not None
        try:
            self._read_frames()
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            pass
        except ProtocolError as e:
            self.mesh.peer_lost(self.peer, f"it sent an invalid frame ({e})")
        except OSError as e:
            self.mesh.peer_lost(self.peer, f"reading from it failed: {e}")
        self._set_wake_bytes()
        if self.is_open and len(self._sockets) > 1:
            self._watch()
        self._check_gauge()

    def _read_frames(self) -> None:
        """Read what has arrived, but not too much, so that other connections have their turn."""
        frames = 0
        while frames < _MAX_FRAMES_PER_READ:
            sock, room = self._reading.at(self.received)
            space = self.reader.space()[:room]
            count = receive_records(sock, space) if isinstance(sock, ssl.SSLSocket) else sock.recv_into(space)
            if not count:
                self.end_of_stream()
                return
            self.received += count
            for frame, body in self.reader.advance(count):
                frames += 1
                self.handle_frame(frame, body)
            if count < len(space) and not isinstance(sock, ssl.SSLSocket):
                return
        if isinstance(sock, ssl.SSLSocket) and sock.pending():
            self.mesh.loop.call_soon(self._read_if_open)

    def handle_frame(self, frame: framing.Frame, body: bytearray | memoryview) -> None:
        if frame.kind == framing.OPEN_LANES:
            self._open_lanes()
        elif frame.kind == framing.USE_LANES:
            if len(self._sockets) == 1:
                self._use_lanes(frame.channel, frame.tag)
            self._reading = Stripes(self._sockets, self.received - self.reader.read_ahead)
        else:
            super().handle_frame(frame, body)

    def _check_gauge(self) -> None:
        """Both sides measure, since each one sees only its own way to a relay."""
        if self._gauge is not None and self._gauge.is_crowded(time.monotonic(), self.sent, self.received):
            self._open_lanes()

    def _open_lanes(self) -> None:
        gauge, self._gauge = self._gauge, None
        if gauge is not None and self._dial_lanes is not None and not self._dial_lanes(self.peer, self._on_lanes):
            self.queue([memoryview(framing.encode_control(framing.OPEN_LANES))], None)

    def _on_lanes(self, lanes: Mapping[int, socket.socket]) -> None:
        for number, lane in lanes.items():
            self.offered.add(number, lane)
        if lanes and self._dial_lanes is not None:
            self._use_lanes(first := min(lanes), sum(1 << (number - first) for number in lanes))
        self.offered.close()

    def _use_lanes(self, first: int, mask: int) -> None:
        self._sockets, self._gauge = [*self._sockets, *self.offered.take(first, mask)], None
        if self._dial_lanes is not None:  # (else this side has sent its last byte)
            self._announcement = memoryview(framing.encode_control(framing.USE_LANES, first, mask))
            self.queue([self._announcement], None)

    def _set_wake_bytes(self) -> None:
        """Tell the kernel how many bytes are worth a wake-up of this process."""
        if self.sock is None or not self._sets_wake_bytes:
            return
        missing = self.reader.missing
        wanted = min(missing, _MAX_WAKE_BYTES) if missing >= _MIN_WAKE_BYTES else 1
        if wanted != self._wake_bytes:
            self._wake_bytes = wanted
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)

    def _read_if_open(self) -> None:
        if self.sock is not None:
            self._read()

    def send_goodbye(self) -> None:
        if self.sock is not None:
            self.queue([memoryview(framing.encode_control(framing.GOODBYE))], None)
            self.flush()
        self._dial_lanes = None
        for lane in self._sockets:
            with suppress(OSError):  # the peer may have closed already
                socket.socket.shutdown(lane, socket.SHUT_WR)

    def close(self, error: PeerLost | None = None) -> None:
        for lane in self._sockets:
            self.mesh.loop.unwatch(lane.fileno())
            lane.close()
        self.offered.close()
        self.sock, self._sockets, self._dial_lanes = None, [], None
        super().close(error)
        while self._queue:
            channel = self._queue.popleft().channel
            if channel is not None:
                channel.write_done()

    def tcp_stats(self) -> TcpStats:
        if self.sock is None:
            return TcpStats()
        further = (read_tcp_stats(lane, 0, 0) for lane in self._sockets[1:])
        return add_up([read_tcp_stats(self.sock, self.sent, self.received), *further])
