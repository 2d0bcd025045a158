"""What somebody on the network between two agents can see and do: a proxy on loopback stands for that network."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
import torch
from support.link_kinds import SECRET

from stretto.core import Member, World
from stretto.errors import PeerLost
from stretto.transport import connector, records
from stretto.transport.addresses import join
from stretto.transport.connector import Connector
from stretto.transport.event_loop import EventLoop, Future
from stretto.transport.lanes import LANES, Gauge
from stretto.transport.mesh import Mesh
from stretto.transport.sockets import listen_tcp
from stretto.transport.tls import make_certificate

pytestmark = pytest.mark.network
DEADLINE = 60.0
TEXT = b"the gradients of a private model"
TLS_TYPES = range(20, 24)


class Tap:
    """One direction of a connection through the proxy.

    Attributes:
        seen: all bytes, those of the handshake too.
        records: those that came after TLS. They are held back unless ``forwards``.
    """

    def __init__(self, source: socket.socket, sink: socket.socket, *, from_listener: bool) -> None:
        self.sink = sink
        self.seen = bytearray()
        self.records: list[bytes] = []
        self.forwards = True
        self._file = source.makefile("rb")
        self.thread = threading.Thread(target=self._run, args=(from_listener,), daemon=True)
        self.thread.start()

    def _run(self, from_listener: bool) -> None:
        with self._file, suppress(OSError, EOFError):
            while (first := self._file.peek(1)[:1]) and first[0] in TLS_TYPES:
                header = self._read(5)
                self.sink.sendall(header + self._read(int.from_bytes(header[3:])))
            if from_listener:
                self.sink.sendall(self._read(1))  # (whether it keeps the connection)
            while True:
                header = self._read(4)
                record = header + self._read(int.from_bytes(header) + 16)
                forwards = self.forwards
                self.records.append(record)
                if forwards:
                    self.sink.sendall(record)

    def _read(self, count: int) -> bytes:
        data = self._file.read(count)
        self.seen += data
        if len(data) < count:
            raise EOFError
        return data


class Agent:
    """One end, on a machine of its own."""

    def __init__(self, loop: EventLoop, rank: int, members: tuple[Member, ...]) -> None:
        self.departures: list[tuple[str, bool]] = []
        self.connector = Connector(
            loop,
            members[rank],
            members,
            SECRET,
            make_certificate(),
            unix=False,
            on_connected=lambda uid, sock: self.mesh.add_connection(uid, sock),  # noqa: PLW0108
            on_failed=lambda uid, why: self.mesh.peer_lost(uid, why),  # noqa: PLW0108
            on_lane=lambda *lane: self.mesh.add_lane(*lane),  # noqa: PLW0108
        )
        self.mesh: Mesh = Mesh(
            loop,
            rank,
            World(1, members),
            self.connector.dial,
            on_lost=lambda uid, why, left: self.departures.append((why, left)),
            dial_lanes=self.connector.dial_lanes,
        )
        self.link = self.mesh.open_channel(7)

    def close(self) -> None:
        self.connector.stop()
        self.mesh.close()


class Network:
    """Two agents in one event loop. The first one reaches the second through the proxy.

    Attributes:
        taps: for each connection, the direction from the first agent, and the one from the second.
    """

    def __init__(self, stack: ExitStack) -> None:
        self.loop = stack.enter_context(closing(EventLoop()))
        self.taps: list[tuple[Tap, Tap]] = []
        self._sockets: list[socket.socket] = []
        self._listener = stack.enter_context(listen_tcp("127.0.0.2"))  # (127.0.0.1 is tried on one machine only)
        self._proxy = stack.enter_context(listen_tcp("127.0.0.2"))
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()
        stack.callback(self._stop_proxy)
        first = Member(0, "one machine", 1, (), 1)
        second = replace(first, rank=1, host="another", uid=2, addresses=(join(*self._proxy.getsockname()),))
        self.agents = [stack.enter_context(closing(Agent(self.loop, rank, (first, second)))) for rank in (0, 1)]
        self.agents[1].connector.accept_connections(self._listener)
        self.agents[0].mesh.connection_to(2)
        self.run(lambda: self.taps and self.agents[0].mesh.is_connected(2) and self.agents[1].mesh.is_connected(1))

    def run(self, until: Callable[[], object]) -> None:
        ends = time.monotonic() + DEADLINE
        while not until():
            assert time.monotonic() < ends, "they hang"
            self.loop.sleep(0.002)
            self.loop.run_once()

    def swap(self, x: torch.Tensor) -> None:
        """Both agents send ``x``, and must receive it."""
        for rank, agent in enumerate(self.agents):
            agent.link.send(1 - rank, (x,))
        receives = [agent.link.recv(1 - rank) for rank, agent in enumerate(self.agents)]
        self.run(lambda: all(receive.done for receive in receives))
        assert all(receive.value.payload[0].equal(x) for receive in receives)

    def hold_back(self, sender: int, messages: list[torch.Tensor]) -> list[bytes]:
        """Send small messages, and return their records, which the proxy does not forward."""
        tap = self.taps[0][sender]
        tap.forwards = False
        for x in messages:
            count = len(tap.records)
            self.agents[sender].link.send(1 - sender, (x,))
            self.run(lambda count=count: len(tap.records) > count)
        return tap.records[-len(messages) :]

    def deliver(self, sender: int, stream: list[bytes]) -> None:
        """Pass on these bytes as the sender's last ones, and wait until the receiver has closed the connection."""
        sink = self.taps[0][sender].sink
        sink.sendall(b"".join(stream))
        sink.shutdown(socket.SHUT_WR)
        self.run(lambda: self.agents[1 - sender].departures)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near, _ = self._proxy.accept()
                far = socket.create_connection(self._listener.getsockname())
                self._sockets += near, far
                self.taps.append((Tap(near, far, from_listener=False), Tap(far, near, from_listener=True)))

    def _stop_proxy(self) -> None:
        self._proxy.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        for sock in self._sockets:
            with sock, suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for taps in self.taps:
            for tap in taps:
                tap.thread.join()


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], Network]]:
    monkeypatch.setattr(connector, "is_this_machine", lambda host: False)
    with ExitStack() as stack:
        yield lambda: Network(stack)


def flip(record: bytes, position: int) -> bytes:
    changed = bytearray(record)
    changed[position] ^= 1
    return bytes(changed)


FAULTS: dict[str, Callable[[list[bytes], list[bytes]], list[bytes]]] = {
    "changed length": lambda own, back: [own[0], flip(own[1], 3), own[2]],
    "changed body": lambda own, back: [own[0], flip(own[1], 100), own[2]],
    "changed tag": lambda own, back: [own[0], flip(own[1], -1), own[2]],
    "repeated": lambda own, back: [own[0], own[0], own[1]],
    "dropped": lambda own, back: [own[0], own[2]],
    "reordered": lambda own, back: [own[0], own[2], own[1]],
    "reflected": lambda own, back: [own[0], back[1], own[2]],
    "truncated": lambda own, back: [own[0], own[1][:-16], own[2]],
}
"""What the receiver gets, given the three records that were sent to it, and the three that it has sent itself."""


@pytest.mark.parametrize("sender", [0, 1])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_manipulated_record_ends_the_connection_and_nothing_of_it_is_delivered(connect, fault, sender) -> None:
    network = connect()
    receiver = network.agents[1 - sender]
    messages = [torch.full((100,), value) for value in (1.0, 2.0, 3.0)]
    memory = torch.zeros(3, 100)
    receives: list[Future] = [receiver.link.recv(sender, into=row) for row in memory]
    own = network.hold_back(sender, messages)
    back = network.hold_back(1 - sender, messages)
    network.deliver(sender, FAULTS[fault](own, back))
    assert receiver.departures == [
        ("it sent an invalid frame (a record was changed, repeated or lost on its way)", False)
    ]
    assert [type(receive.error) for receive in receives] == [type(None), PeerLost, PeerLost]
    assert memory[0].equal(messages[0]) and not memory[1:].any()


@pytest.mark.parametrize(("missing", "has_left"), [(0, True), (1, False), (44, False)])
def test_a_stream_that_is_cut_off_does_not_pass_for_a_goodbye(connect, missing, has_left) -> None:
    """The record of a goodbye has 44 bytes."""
    network = connect()
    tap = network.taps[0][0]
    tap.forwards = False
    network.agents[0].mesh.send_goodbye()
    network.run(lambda: tap.records)
    network.deliver(0, [tap.records[0][: 44 - missing]])
    assert [left for _, left in network.agents[1].departures] == [has_left]


def test_no_plaintext_is_visible_and_each_lane_and_direction_has_its_own_key(connect, monkeypatch) -> None:
    monkeypatch.setattr(Gauge, "is_crowded", lambda *_: True)
    monkeypatch.setattr("stretto.transport.dialing._HEAD_START", 0.0)
    network = connect()
    ends = [agent.mesh.connection_to(2 - rank) for rank, agent in enumerate(network.agents)]
    network.run(lambda: len(network.taps) == LANES and all(end.lanes == LANES for end in ends))
    network.swap(torch.frombuffer(bytearray(TEXT * 40_000), dtype=torch.uint8))
    taps = [tap for pair in network.taps for tap in pair]
    assert not any(TEXT[:8] in tap.seen or b"STRETTO" in tap.seen for tap in taps)
    # The first records of the further lanes hold the same text at the same place, so equal keys would show.
    assert len({tap.records[0][4:20] for tap in taps}) == 2 * LANES


def test_the_same_message_looks_different_in_each_connection_and_direction(connect) -> None:
    networks = connect(), connect()
    for network in networks:
        network.swap(torch.zeros(100))
    assert len({tap.records[0][4:20] for network in networks for tap in network.taps[0]}) == 4


def test_messages_stay_whole_while_the_keys_are_updated(connect, monkeypatch) -> None:
    monkeypatch.setattr(records, "RECORDS_PER_KEY", 2)
    network = connect()
    for numel in (1, 1, 1, 200_000, 1):
        network.swap(torch.arange(numel))
    for tap in network.taps[0]:
        assert len({record[4:20] for record in tap.records}) == len(tap.records) > 10
