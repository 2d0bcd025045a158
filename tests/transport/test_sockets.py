"""Sockets that carry data."""

from __future__ import annotations

import socket
import ssl
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from stretto.transport.connection import SocketConnection
from stretto.transport.sockets import can_set_wake_bytes
from stretto.transport.tls import Certificate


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


def test_a_frame_that_tls_has_encrypted_is_sent_although_its_exchange_is_dropped() -> None:
    with ExitStack() as stack:
        one, other = socket.socketpair()
        sender = stack.enter_context(Certificate().wrap_client(one, handshake=False))
        receiver = stack.enter_context(Certificate().wrap_server(other, handshake=False))
        for sock in [sender, receiver] * 3:
            sock.setblocking(False)
            with suppress(ssl.SSLWantReadError):
                sock.do_handshake()
        mesh: Any = Mock()
        old: Any = SimpleNamespace(number=1, pending_writes=0, write_done=int)
        connection, frames = SocketConnection(mesh, 1), 0
        connection.open(sender)
        while connection.sent == 100 * frames:  # until the socket is full
            connection.queue([memoryview(b"o" * 100)], old)
            connection.flush()
            frames += 1
        connection.discard_frames(below=2)
        connection.queue([memoryview(b"n" * 200)], None)
        received = b""
        for _ in range(frames + 4):
            connection.flush()
            with suppress(ssl.SSLWantReadError):
                received += receiver.recv(1000)
        assert received == b"o" * 100 * frames + b"n" * 200
