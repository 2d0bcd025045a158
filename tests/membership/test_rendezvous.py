"""Agents join through the coordinator; processes that do not fit get an error, and unknown ones cannot block it."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from support.ports import free_port

from stretto.core import Network
from stretto.errors import NetworkError, Refused, UsageError
from stretto.membership import (
    Coordinator,
    Decoder,
    Hello,
    JoinResult,
    Message,
    Participant,
    encode,
    leader,
    listener,
    state_machine,
)
from stretto.membership import connection as connection_module
from stretto.membership import join as join_module
from stretto.membership.connection import Credentials
from stretto.membership.dialer import connect
from stretto.membership.messages import MAX_MESSAGE_BYTES, Heartbeat, Leave, Prepare
from stretto.transport import addresses
from stretto.transport.handshake import ANYONE

SECRET = "a long and random secret"


def join(
    coordinator: Coordinator | str,
    rank: int | None,
    size: int,
    secret: str = SECRET,
    log: Callable[[str], None] = print,
) -> JoinResult:
    address = coordinator if isinstance(coordinator, str) else coordinator.address
    place = (f"10.0.0.{rank}:4000", f"unix:{rank}")
    return join_module.join_run(
        address,
        secret,
        rank,
        size,
        addresses=place,
        control_addresses=("10.0.0.9:1",),
        host="here",
        pid=os.getpid(),
        log=log,
    )


def authenticate_to(coordinator: Coordinator, uid: int = 7) -> socket.socket:
    """Returns an authenticated connection on which no Hello was sent."""
    return connect(coordinator.address, Credentials(SECRET, uid, lambda: None), ANYONE, "the coordinator")[0]  # type: ignore[arg-type,return-value]


@contextlib.contextmanager
def joining(coordinator: Coordinator, ranks: list[int | None]) -> Iterator[list[Future[JoinResult]]]:
    """Lets several agents join at once, each in a thread, and closes their connections at the end."""
    with ThreadPoolExecutor(len(ranks)) as pool:
        futures = [pool.submit(join, coordinator, rank, len(ranks)) for rank in ranks]
        try:
            yield futures
        finally:
            for future in futures:
                with contextlib.suppress(NetworkError, UsageError):
                    future.result(20).sock.close()


def next_message(entry: JoinResult) -> Message:
    """Returns the next message to an agent that has joined, except heartbeats."""
    decoder = Decoder(MAX_MESSAGE_BYTES)
    entry.sock.settimeout(20)
    while True:
        data = entry.sock.recv(decoder.bytes_missing)
        assert data, "the coordinator has closed the connection"
        for message in decoder.feed(data):
            if not isinstance(message, Heartbeat):
                return message


def wait_until(true: Callable[[], object]) -> None:
    ends = time.monotonic() + 20
    while not true():
        assert time.monotonic() < ends, "timeout"
        time.sleep(0.01)


def test_four_agents_receive_the_same_view() -> None:
    network = Network(delay=0.01, rate=1e6)
    with Coordinator(4, SECRET, "127.0.0.1", network=network) as c, joining(c, [2, 0, 3, 1]) as futures:
        entries = [future.result(20) for future in futures]
        assert [entry.rank for entry in entries] == [2, 0, 3, 1]
        assert all(entry.view == entries[0].view for entry in entries)
        assert (entries[0].view.delay, entries[0].view.rate) == (network.delay, network.rate)
        members = entries[0].view.members
        assert [member.label for member in members] == [0, 1, 2, 3]
        assert members[3].addresses == ("10.0.0.3:4000", "unix:3") and members[3].host == "here"
        assert c.missing_labels() == () and c.num_present() == 4


def test_agents_without_a_rank_get_the_free_ones() -> None:
    with Coordinator(4, SECRET, "127.0.0.1") as c, joining(c, [None, 2, None, 0]) as futures:
        entries = [future.result(20) for future in futures]
        assert (entries[1].rank, entries[3].rank) == (2, 0)
        assert {entries[0].rank, entries[2].rank} == {1, 3}


def test_who_waits_is_told_that_another_agent_was_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "_REMINDER_INTERVAL", 0.05)
    monkeypatch.setattr(join_module, "_QUIET_SECONDS", 0.0)
    log: list[str] = []
    with Coordinator(2, SECRET, "127.0.0.1") as c, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(join, c, 0, 2, log=lambda one: log.append(str(one)))
        wait_until(lambda: c.missing_labels() == (1,))
        with pytest.raises(Refused, match="has another secret"):
            join(c, 1, 2, secret="another long and random secret")
        wait_until(lambda: any("agent 0 waits for agent 1" in text and "another secret" in text for text in log))
        join(c, 1, 2).sock.close()
        waiting.result(20).sock.close()


def test_the_coordinator_knows_which_agents_are_missing() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c:
        assert c.missing_labels() == (0, 1, 2)
        with joining(c, [1, 0, 2]) as futures:
            [future.result(20) for future in futures]
            assert c.missing_labels() == ()


def test_when_an_agent_fails_the_others_are_asked_for_the_next_view() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c, joining(c, [0, 1, 2]) as futures:
        entries = [future.result(20) for future in futures]
        entries[1].sock.close()
        for other in (entries[0], entries[2]):
            message = next_message(other)
            assert isinstance(message, Prepare) and message.base == other.view


def test_when_an_agent_leaves_the_view_does_not_change() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c, joining(c, [0, 1, 2]) as futures:
        entries = [future.result(20) for future in futures]
        entries[2].sock.sendall(encode(Leave()))
        entries[2].sock.close()
        wait_until(lambda: c.num_present() == 2)
        for entry in entries[:2]:
            entry.sock.sendall(encode(Leave()))
        wait_until(c.is_over)


def test_an_agent_that_sends_invalid_messages_is_removed() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c, joining(c, [0, 1, 2]) as futures:
        entries = [future.result(20) for future in futures]
        entries[0].sock.sendall(b"\xff" * 100)
        assert isinstance(next_message(entries[1]), Prepare)
        assert isinstance(next_message(entries[2]), Prepare)
        wait_until(lambda: c.num_present() == 2)


def test_a_rank_that_is_taken_raises_an_error_and_the_first_agent_keeps_it() -> None:
    with Coordinator(2, SECRET, "127.0.0.1") as c, ThreadPoolExecutor(2) as pool:
        first = pool.submit(join, c, 1, 2)
        wait_until(lambda: c.num_present() == 1)
        with pytest.raises(UsageError, match="there is an agent 1 already"):
            join(c, 1, 2)
        second = join(c, 0, 2)
        assert first.result(20).rank == 1
        second.sock.close()
        first.result().sock.close()


def test_another_number_of_agents_raises_an_error_with_both_numbers() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c, pytest.raises(UsageError, match=r"agent 0 expects 4 agents.*3"):
        join(c, 0, 4)


def test_a_rank_that_is_too_large_raises_an_error() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c, pytest.raises(UsageError, match="agent 3 is not one of 3"):
        join(c, 3, 3)


def test_an_agent_that_arrives_after_the_start_receives_the_view_and_joins_later() -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as c, join(c, 0, 1).sock:
        late = join(c, None, 9)
        assert late.rank is None and late.view.number == 1 and late.leader == late.view.leader
        late.sock.close()


def test_agents_that_arrive_after_the_start_without_a_rank_learn_their_labels() -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as coordinator:
        entries = [join(coordinator, None, 1) for _ in range(3)]
        assert [(entry.participant.label, entry.rank) for entry in entries] == [(0, 0), (1, None), (2, None)]
        for entry in entries:
            entry.sock.close()


def test_joining_a_run_that_is_over_raises_an_error() -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as c, join(c, 0, 1).sock as only:
        only.sendall(encode(Leave()))
        wait_until(c.is_over)
        with pytest.raises(UsageError, match="the run is over"):
            join(c, None, 1)


def test_joining_with_the_rank_of_a_live_agent_raises_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "LABEL_DELAY", 0.05)
    taken = pytest.raises(UsageError, match=f"there is an agent 0 already .process {os.getpid()}")
    with Coordinator(1, SECRET, "127.0.0.1") as c, join(c, 0, 1).sock, taken:
        join(c, 0, 1)


def test_a_restarted_agent_may_arrive_before_the_death_of_its_predecessor_is_known() -> None:
    with Coordinator(2, SECRET, "127.0.0.1") as c, joining(c, [0, 1]) as futures, ThreadPoolExecutor(1) as pool:
        first, second = (future.result(20) for future in futures)
        again = pool.submit(join, c, 1, 2)
        with pytest.raises(TimeoutError):
            again.result(0.2)
        second.sock.close()
        with again.result(20).sock:
            assert again.result().rank is None
        first.sock.close()


def test_another_secret_is_refused_and_the_others_keep_waiting() -> None:
    logged: list[str] = []
    with Coordinator(2, SECRET, "127.0.0.1", log=logged.append) as c, ThreadPoolExecutor(1) as pool:
        first = pool.submit(join, c, 0, 2)
        wait_until(lambda: c.num_present() == 1)
        with pytest.raises(Refused, match="another secret"):
            join(c, 1, 2, secret="not the same")
        assert not first.done() and c.missing_labels() == (1,)
        with join(c, 1, 2).sock, first.result(20).sock:
            pass
    assert any(re.search(r"refused .* has another secret", line) for line in logged)


def test_an_agent_that_fails_while_waiting_frees_its_rank() -> None:
    with Coordinator(2, SECRET, "127.0.0.1") as c:
        sock = authenticate_to(c)
        sock.sendall(encode(Hello(Participant(7, 0, "here", 1, (), ()), 2, 0)))
        wait_until(lambda: c.missing_labels() == (1,))
        sock.close()
        wait_until(lambda: c.missing_labels() == (0, 1))
        with joining(c, [0, 1]) as futures:
            assert futures[0].result(20).rank == 0


def test_if_the_coordinator_ends_waiting_agents_get_an_error_at_once() -> None:
    c = Coordinator(2, SECRET, "127.0.0.1").start()
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(join, c, 0, 2)
        wait_until(lambda: c.num_present() == 1)
        c.close()
        with pytest.raises(NetworkError, match="lost the coordinator"):
            first.result(20)
    c.close()


def test_an_agent_to_which_nobody_comes_is_told_so() -> None:
    with Coordinator(3, SECRET, "127.0.0.1", patience=0.1) as c, pytest.raises(UsageError, match="no other agent has"):
        join(c, 0, 3)


def test_agents_to_which_nobody_else_comes_continue_if_there_is_a_checkpoint() -> None:
    log: list[str] = []
    coordinator = Coordinator(4, SECRET, "127.0.0.1", log=log.append, patience=100.0, resumes=True)
    with coordinator as c, ThreadPoolExecutor(2) as pool:
        first = pool.submit(join, c, 0, 4)
        wait_until(lambda: c.num_present() == 1)
        assert c._service._machine._rendezvous is not None
        c._service._machine._rendezvous.patience = 0.2  # (after the second agent)
        entries = [future.result(20) for future in (first, pool.submit(join, c, 2, 4))]
        late = join(c, 1, 4)
        assert sorted(member.label for member in entries[0].view.members) == [0, 2]
        assert late.rank is None and late.view == entries[0].view
        for entry in (*entries, late):
            entry.sock.close()
    assert "agents 1, 3 did not come in 0.2 s: the run continues from its last checkpoint" in log


def test_agents_do_not_wait_for_one_that_will_not_come() -> None:
    with Coordinator(3, SECRET, "127.0.0.1") as c, ThreadPoolExecutor(2) as pool:
        c.begin_without(1)
        entries = [future.result(20) for future in [pool.submit(join, c, rank, 3) for rank in (0, 2)]]
        assert [member.label for member in entries[0].view.members] == [0, 2]
        for entry in entries:
            entry.sock.close()


def test_agents_may_start_before_the_coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join_module, "_QUIET_SECONDS", 0.0)
    port, has_logged, logged = free_port(), threading.Event(), list[str]()

    def log(line: str) -> None:
        logged.append(line)
        has_logged.set()

    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(join, f"127.0.0.1:{port}", 0, 1, SECRET, log)
        assert has_logged.wait(20)
        with Coordinator(1, SECRET, "127.0.0.1", port):
            early.result(20).sock.close()
    assert f"agent 0 waits for the coordinator at 127.0.0.1:{port}" in logged[0]


def test_a_coordinator_that_never_starts_raises_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join_module, "COORDINATOR_TIMEOUT", 0.1)
    with pytest.raises(NetworkError, match=r"agent 0 found no coordinator at .*is the launcher or agent 0 running"):
        join(f"127.0.0.1:{free_port()}", 0, 2)


def test_a_port_in_use_raises_an_error() -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as c:
        port = addresses.split(c.address)[1]
        with pytest.raises(UsageError, match=f"port {port} is in use.*choose another port"):
            Coordinator(1, SECRET, "127.0.0.1", port)


def test_an_address_of_another_machine_raises_an_error() -> None:
    with pytest.raises(UsageError, match=r"203\.0\.113\.7 is not an address of this machine, which has"):
        Coordinator(1, SECRET, "203.0.113.7")


def test_a_coordinator_on_all_interfaces_returns_an_address_that_works() -> None:
    with Coordinator(1, SECRET) as c:
        join(c, 0, 1).sock.close()


def test_connections_from_another_machine_use_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both sides believe that the other one is on another machine."""
    monkeypatch.setattr(addresses, "is_this_machine", lambda host: False)
    with Coordinator(3, SECRET, "127.0.0.1") as c, joining(c, [0, 1, 2]) as futures:
        entries = [future.result(20) for future in futures]
        assert all(type(entry.sock).__name__ == "SSLSocket" for entry in entries)
        entries[0].sock.close()
        assert isinstance(next_message(entries[1]), Prepare)


def test_connections_from_another_machine_without_tls_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []
    monkeypatch.setattr(addresses, "is_this_machine", lambda host: False)
    with Coordinator(1, SECRET, "127.0.0.1", log=logged.append) as c:
        with socket.create_connection(addresses.split(c.address)) as sock:
            sock.sendall(b"STRETTO\n")
            assert sock.recv(100) == b""
        assert any("does not use TLS" in line for line in logged)


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x00\x05no TLS",
        b"\x16\x03\x01\x40\x00begun",
        b"\0" * 5000,
        b"STRETTO\n\0\2",
    ],
    ids=["http", "bad TLS", "unfinished TLS", "zeros", "another version"],
)
def test_invalid_data_ends_the_connection(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as c:
        with monkeypatch.context() as patch:
            patch.setattr(connection_module, "TIMEOUT", 0.5)
            with socket.create_connection(addresses.split(c.address)) as client:
                client.settimeout(20)
                client.sendall(data)
                with contextlib.suppress(ConnectionResetError):
                    while client.recv(1000):
                        pass
        join(c, 0, 1).sock.close()


@pytest.mark.slow
def test_a_client_that_sends_random_data_forever_is_disconnected() -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as c, socket.create_connection(addresses.split(c.address)) as client:
        with contextlib.suppress(OSError):
            while True:
                client.sendall(b"\x99" * 65536)
        join(c, 0, 1).sock.close()


def test_silent_clients_do_not_keep_agents_from_joining(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are more of them than the limit: they get a short deadline, and an agent behind them can join."""
    monkeypatch.setattr(listener, "MAX_UNAUTHENTICATED", 8)
    monkeypatch.setattr(listener, "SHORT_DEADLINE", 0.2)
    with Coordinator(1, SECRET, "127.0.0.1") as c, contextlib.ExitStack() as stack:
        for _ in range(30):
            stack.enter_context(socket.create_connection(addresses.split(c.address)))
        join(c, 0, 1).sock.close()
        assert len(c._service._control._listener._connections) <= 8


def test_an_authenticated_connection_without_a_hello_is_closed() -> None:
    with Coordinator(1, SECRET, "127.0.0.1") as c, authenticate_to(c) as sock:
        (found,) = c._service._control._listener._connections.values()
        found.deadline = 0.0
        sock.settimeout(20)
        with contextlib.suppress(ConnectionResetError):
            assert sock.recv(100) == b""
