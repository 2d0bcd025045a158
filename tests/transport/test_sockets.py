"""Sockets that carry data."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

from stretto.errors import UsageError
from stretto.transport.connection import SocketConnection
from stretto.transport.records import MAX_RECORD_BYTES, RecordReader, RecordWriter
from stretto.transport.sockets import adapt_to_rate, can_set_wake_bytes, draw_port, listen_tcp
from stretto.transport.streams import SealedSocket, open_stream


@pytest.mark.parametrize(
    ("release", "safe"),
    [
        ("3.10.0-1160.el7.x86_64", False),
        ("4.4.0", False),
        ("5.11.22", False),
        ("5.12.0", True),
        ("6.1.0-44-amd64", True),
    ],
)
def test_a_receiver_waits_for_many_bytes_only_where_the_kernel_wakes_it_in_any_case(release: str, safe: bool) -> None:
    assert can_set_wake_bytes(release) == safe


@pytest.mark.parametrize(
    ("mbit", "round_trip", "unsent_bytes", "congestion_control"),
    [
        (10, 0.0002, 256 << 10, b"bbr"),
        (400, 0.0002, 1_000_000, b"bbr"),
        (10_000, 0.002, 2 << 20, b"bbr"),
        (10_000, 0.0002, 2 << 20, b"reno"),
    ],
)
def test_a_fast_link_gets_more_unsent_bytes_and_if_it_is_short_no_pacing(
    mbit: int, round_trip: float, unsent_bytes: int, congestion_control: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.transport.sockets.read_round_trip", lambda _: round_trip)
    sock = Mock()
    adapt_to_rate(sock, mbit * 125_000)
    assert [call.args[2] for call in sock.setsockopt.call_args_list] == [unsent_bytes, congestion_control]


def test_frames_that_are_encrypted_are_sent_although_their_exchange_is_dropped() -> None:
    """The socket takes only a part of the records. They hold two frames, and the beginning of the third."""
    size = MAX_RECORD_BYTES * 2 // 5
    one, other = socket.socketpair()
    with SealedSocket(fileno=one.detach()) as sender, SealedSocket(fileno=other.detach()) as receiver:
        for sock in (sender, receiver):
            sock.writer = RecordWriter(b"a secret")
            sock.reader = RecordReader(b"a secret")
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        mesh: Any = Mock()
        old: Any = Mock(number=1, pending_writes=0)
        connection = SocketConnection(mesh, 1)
        connection.open(sender)
        for _ in range(5):
            connection.queue([memoryview(b"h"), memoryview(b"o" * size)], old)
        connection.flush()
        assert not old.write_done.called
        connection.discard_frames(range(2))
        connection.queue([memoryview(b"new")], None)
        stream = open_stream(receiver)
        space = memoryview(bytearray(size))
        received = b""
        for _ in range(500):
            connection.flush()
            with suppress(BlockingIOError):
                received += space[: stream.read_into(space)]
        assert received == (b"h" + b"o" * size) * 3 + b"new"


def test_a_drawn_port_is_kept_for_its_server_and_not_drawn_again() -> None:
    port = draw_port(range(29_000, 29_400))
    with pytest.raises(UsageError, match="no port"):
        draw_port(range(port, port + 1))
    with listen_tcp(port=port) as server:
        assert server.getsockname()[1] == port
