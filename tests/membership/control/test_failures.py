"""Control connections with real sockets and processes: how failures are detected and classified."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable
from typing import Any

import pytest
import torch
from nodes import (
    SECRET,
    TIMEOUT,
    Node,
    dial_and_stay,
    join_as,
    next_message,
    participant,
    process,
    until,
    wait_for_heartbeats,
)
from support.network_namespaces import run_in_own_network, set_loopback

from stretto.membership import connection, control_channel, failure_detector
from stretto.membership.control_channel import process_state
from stretto.membership.messages import Denied, Heartbeat, Hello, Leave, Ready, encode
from stretto.transport import addresses as places
from stretto.transport.handshake import ANYONE, Claim, Handshake, Purpose, authenticate

pytestmark = pytest.mark.network


def test_the_last_message_arrives_before_the_connection_ends(node: Callable[..., Node]) -> None:
    a = node(1)
    with join_as(a, 7) as sock:
        sock.sendall(encode(Ready("unread")) * 50)
        a.run(lambda: (a.control.send(7, Denied("not you")), a.control.disconnect(7)))
        assert next_message(sock, Heartbeat) == Denied("not you")
        assert next_message(sock, Heartbeat) is None
    assert a.events.empty() or a.next()[0] == "message", "on_disconnected is not called after disconnect()"


def test_a_graceful_close_delivers_all_messages(node: Callable[..., Node]) -> None:
    a, b = node(1), node(2)
    a.dial(b.participant)
    a.next("connected")
    b.run(lambda: b.control.send(1, *[Ready("on its way")] * 100))
    a.run(lambda: (a.control.send(2, Leave()), a.loop.spawn(a.control.close_gracefully())))
    assert [b.next("message", "disconnected")[:3] for _ in range(2)] == [
        ("message", 1, Leave()),
        ("disconnected", 1, "closed"),
    ]


def test_a_killed_process_is_reported_as_closed(node: Callable[..., Node]) -> None:
    a = node(1)
    with process(dial_and_stay(2, a.participant)) as pid:
        assert a.next()[:2] == ("connected", 2)
        wait_for_heartbeats(a, 2)
        os.kill(pid, signal.SIGKILL)
        assert a.next()[:3] == ("disconnected", 2, "closed")


def test_sending_to_a_killed_process_is_reported_as_closed(node: Callable[..., Node], monkeypatch: Any) -> None:
    monkeypatch.setattr(places, "is_this_machine", lambda host: False)  # through TLS
    a, b = node(1), node(2)
    a.dial(b.participant)
    a.next("connected")
    line = a.run(lambda: a.control._peers[2])

    def send_after_close() -> None:
        """Sends until the socket fails, before the end of the connection is read."""
        b.run(b.control.close)
        while line.connection._error is None:
            line.connection.send(encode(Leave()))
            time.sleep(0.01)

    a.run(send_after_close)
    assert a.next("disconnected")[:3] == ("disconnected", 2, "closed")


@pytest.mark.parametrize("known", [False, True])
def test_a_stopped_process_is_reported_as_stopped(known: bool, node: Callable[..., Node]) -> None:
    """Also if it is stopped right after connecting."""
    a = node(1)
    with process(dial_and_stay(2, a.participant)) as pid:
        assert a.next()[:2] == ("connected", 2)
        if known:
            wait_for_heartbeats(a, 2)
        os.kill(pid, signal.SIGSTOP)
        *lost, why = a.next()
        assert lost == ["disconnected", 2, "stopped"] and "its machine acknowledges" in why


def test_a_stopped_training_process_is_reported_though_its_communicator_runs(node: Callable[..., Node]) -> None:
    a = node(1)
    with (
        process(lambda: time.sleep(100)) as trainer,
        process(dial_and_stay(2, a.participant, trainer_state=lambda: process_state(trainer))),
    ):
        assert a.next()[:2] == ("connected", 2)
        wait_for_heartbeats(a, 2)
        os.kill(trainer, signal.SIGSTOP)
        *lost, why = a.next()
        assert (
            lost == ["disconnected", 2, "stopped"] and "training process has been stopped" in why and "state T" in why
        )


def test_heartbeats_arrive_during_a_long_tensor_operation(node: Callable[..., Node], monkeypatch: Any) -> None:
    monkeypatch.setattr(failure_detector, "MIN_TIMEOUT", TIMEOUT)
    a = node(1)

    def computes() -> None:
        Node(2).start().dial(a.participant)
        torch.set_num_threads(1)
        torch.matrix_power(torch.zeros(3000, 3000), 1 << 60)  # (takes a minute)

    with process(computes):
        assert a.next()[:2] == ("connected", 2)
        wait_for_heartbeats(a, 2, 10)


def test_a_process_that_was_stopped_ignores_the_silence_of_others_in_that_time(monkeypatch: Any) -> None:
    """The other side sent nothing either, and continues afterwards."""
    monkeypatch.setattr(failure_detector, "MIN_TIMEOUT", 1.5)
    monkeypatch.setattr(failure_detector, "MAX_TIMEOUT", 1.5)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        other = participant(9, places.join(*listener.getsockname()))
        with process(dial_and_stay(2, other)) as pid:
            sock, _ = listener.accept()
            with sock:
                authenticate(sock, Handshake(SECRET, Claim(Purpose.RENDEZVOUS, 0, 9, ANYONE), is_dialer=False))
                assert isinstance(next_message(sock), Hello)
                for number in range(3):
                    sock.sendall(encode(Heartbeat(number)))
                    assert isinstance(next_message(sock), Heartbeat)
                os.kill(pid, signal.SIGSTOP)
                time.sleep(2.0)
                os.kill(pid, signal.SIGCONT)
                received = [next_message(sock), next_message(sock)]  # (with each heartbeat it looks for silent ones)
                for number in range(4, 8):
                    sock.sendall(encode(Heartbeat(number)))
                    received.append(next_message(sock))
                assert all(isinstance(m, Heartbeat) for m in received)


def test_a_process_that_does_not_read_is_disconnected(node: Callable[..., Node], monkeypatch: Any) -> None:
    monkeypatch.setattr(connection, "_MAX_UNSENT_BYTES", 1 << 16)
    a = node(1)
    with join_as(a, 7):
        a.run(lambda: [a.control.send(7, Denied("x" * 4000)) for _ in range(5000)])
        assert a.next() == ("disconnected", 7, "stopped", "it does not read its messages")


def test_a_broken_network_is_reported_as_cut_by_both_sides() -> None:
    def scenario() -> list[tuple[Any, ...]]:
        a, b = Node(1).start(), Node(2).start()
        a.dial(b.participant)
        a.next("connected"), b.next("connected")
        wait_for_heartbeats(a, 2), wait_for_heartbeats(b, 1)
        set_loopback(False)
        return [a.next(), b.next()]

    for kind, _, what, why in run_in_own_network(scenario):
        assert (kind, what) == ("disconnected", "cut") and "no acknowledgement" in why


def test_a_machine_that_no_longer_knows_the_connection_is_reported_as_half_open() -> None:
    """The machine was disconnected and has lost the connection: it answers with a reset."""

    def scenario() -> tuple[Any, ...]:
        failure_detector.MIN_TIMEOUT = failure_detector.MAX_TIMEOUT = TIMEOUT  # type: ignore[misc]
        a = Node(1).start()
        sock = join_as(a, 7)
        sock.sendall(encode(Heartbeat(1)))
        wait_for_heartbeat(a, 7)
        set_loopback(False)
        time.sleep(failure_detector.LATE_RESET)
        sock.setsockopt(socket.IPPROTO_TCP, 19, 1)  # TCP_REPAIR: closing says nothing to the other end
        sock.close()
        set_loopback(True)
        return a.next()

    kind, _, what, why = run_in_own_network(scenario)
    assert (kind, what) == ("disconnected", "half-open") and "reset" in why


def wait_for_heartbeat(node: Node, uid: int) -> None:
    ends = time.monotonic() + TIMEOUT
    while not node.run(lambda: node.control._peers[uid].monitor.trainer_state):
        assert time.monotonic() < ends
        time.sleep(0.01)


def test_process_state_reads_proc() -> None:
    assert process_state(os.getpid()) == "R"
    with process(lambda: time.sleep(100)) as pid:
        until(lambda: process_state(pid) == "S")
        os.kill(pid, signal.SIGSTOP)
        until(lambda: process_state(pid) == "T")
    assert process_state(pid) == "X"


def test_the_heartbeat_interval_fits_the_timeouts() -> None:
    assert (
        5 * control_channel.HEARTBEAT_INTERVAL < failure_detector.MIN_TIMEOUT
        and failure_detector.MAX_TIMEOUT + 2 * control_channel.HEARTBEAT_INTERVAL < 3.0
    )
