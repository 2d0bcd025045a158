"""The handshake succeeds with the shared secret; clients without it learn nothing and block nobody."""

from __future__ import annotations

import contextlib
import hashlib
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from stretto.errors import NetworkError, PeerLost, Refused, UsageError
from stretto.transport import addresses, handshake, tls
from stretto.transport.handshake import ANYONE, Claim, Handshake, Purpose, authenticate

VERSION = handshake.VERSION
OTHER_VERSION = VERSION + 1
SECRET = "a long and random secret"
DIALER = Claim(Purpose.LINK, 7, 2, 1)
LISTENER = Claim(Purpose.LINK, 7, 1, ANYONE)
CERTIFICATE = tls.make_certificate()


def pair(
    secrets: tuple[str, str] = (SECRET, SECRET),
    dialer: Claim = DIALER,
    listener: Claim = LISTENER,
    bindings: tuple[bytes, bytes] = (b"", b""),
) -> tuple[Handshake, Handshake]:
    return (
        Handshake(secrets[0], dialer, is_dialer=True, binding=bindings[0], peer_name="the listener"),
        Handshake(secrets[1], listener, is_dialer=False, binding=bindings[1], peer_name="the dialer"),
    )


def take(side: Handshake, data: bytes) -> tuple[bytes, str]:
    """Return what a side sends in answer, and its error message if it refuses."""
    try:
        return side.receive(data), ""
    except Refused as e:
        return side.rejection, str(e)


def exchange_messages(dials: Handshake, answers: Handshake) -> tuple[str, str]:
    """Pass messages between both sides until neither sends anything; return the error messages of both."""
    refusals = ["", ""]
    sides = [answers, dials]
    data, to = dials.first_message(), 0
    while data:
        data, refusal = take(sides[to], data)
        refusals[to] = refusals[to] or refusal
        to = 1 - to
    return refusals[1], refusals[0]


def test_two_sides_with_the_same_secret_learn_who_the_other_is() -> None:
    dials, answers = pair()
    assert exchange_messages(dials, answers) == ("", "")
    assert dials.done and answers.done
    assert (answers.peer, dials.peer) == (DIALER, Claim(Purpose.LINK, 7, 1, 2))


def test_a_wrong_secret_is_refused_and_both_sides_get_the_reason() -> None:
    dials, answers = pair((SECRET, "another long secret"))
    for results in exchange_messages(dials, answers):
        assert "has another secret" in results and "STRETTO_SECRET" in results
    assert not dials.done and not answers.done


def test_another_binding_is_refused_like_a_wrong_secret() -> None:
    dials, answers = pair(bindings=(b"certificate of the man in the middle", b"our certificate"))
    assert all("another secret" in results for results in exchange_messages(dials, answers))


@pytest.mark.parametrize(
    ("dialer", "word"),
    [
        (Claim(Purpose.LINK, 8, 2, 1), "world 8"),
        (Claim(Purpose.LINK, 7, 2, 3), "agent 3"),
        (Claim(Purpose.LINK, 7, 2, ANYONE), "anyone"),
        (Claim(Purpose.RENDEZVOUS, 7, 2, 1), "RENDEZVOUS"),
    ],
)
def test_another_world_rank_or_purpose_is_refused_and_both_sides_get_the_reason(dialer: Claim, word: str) -> None:
    told_dialer, told_listener = exchange_messages(*pair(dialer=dialer))
    assert word in told_listener and word in told_dialer
    assert "the listener" in told_dialer and "the dialer" in told_listener


def test_a_listener_that_expects_one_agent_refuses_the_others() -> None:
    results = exchange_messages(*pair(listener=Claim(Purpose.LINK, 7, 1, 3)))
    assert all("expects agent" in words for words in results)


def test_without_the_secret_a_wrong_world_looks_like_a_wrong_secret() -> None:
    """A client without the secret learns nothing about ranks and worlds."""
    results, _ = exchange_messages(*pair(("guess", SECRET), dialer=Claim(Purpose.LINK, 8, 2, 3)))
    assert "another secret" in results and "world" not in results


def test_different_versions_are_reported_to_both_sides(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = pair()[1]
    monkeypatch.setattr(handshake, "VERSION", OTHER_VERSION)
    dials = pair()[0]
    hello = dials.first_message()
    monkeypatch.setattr(handshake, "VERSION", VERSION)
    reply, told_listener = take(answers, hello)
    monkeypatch.setattr(handshake, "VERSION", OTHER_VERSION)
    _, told_dialer = take(dials, reply)
    assert f"speaks version {OTHER_VERSION}" in told_listener and f"this process version {VERSION}" in told_listener
    assert f"speaks version {VERSION}" in told_dialer and f"this process version {OTHER_VERSION}" in told_dialer


def test_a_version_with_a_shorter_hello_is_recognised() -> None:
    _, results = take(pair()[1], handshake.MAGIC + struct.pack("!H", OTHER_VERSION))
    assert f"speaks version {OTHER_VERSION}" in results


def test_a_proof_cannot_be_replayed() -> None:
    dials, answers = pair()
    first = dials.first_message()
    proof = dials.receive(answers.receive(first))
    later = pair()[1]
    later.receive(first)
    assert "another secret" in take(later, proof)[1]


def test_a_proof_cannot_be_reflected() -> None:
    """A listener without the secret that sends back what it receives is refused."""
    dials, _ = pair()
    assert "not a Stretto peer" in take(dials, dials.first_message())[1]


def test_an_altered_byte_is_always_noticed() -> None:
    lengths = 60, 60, 32, 33
    for message, length in enumerate(lengths):
        for at in range(0, length, 7):
            dials, answers = pair()
            sides, data, sent, refused = [answers, dials], dials.first_message(), 0, False
            while data and not refused:
                if sent == message:
                    data = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
                data, words = take(sides[sent % 2], data)
                refused, sent = bool(words), sent + 1
            assert refused, f"byte {at} of message {message} was altered and nobody noticed"


def test_an_empty_secret_is_refused() -> None:
    with pytest.raises(UsageError, match="empty"):
        Handshake("", DIALER, is_dialer=True)


@pytest.mark.slow
@given(
    dials=st.booleans(),
    chunks=st.lists(st.binary(max_size=80), max_size=30),
    start=st.sampled_from([b"", handshake.MAGIC, handshake.MAGIC + b"\0\1", handshake.MAGIC + b"\0\1\1\2"]),
)
@settings(max_examples=150, deadline=None)
def test_random_bytes_are_always_refused(dials: bool, chunks: list[bytes], start: bytes) -> None:
    side = Handshake(SECRET, DIALER if dials else LISTENER, is_dialer=dials)
    try:
        for chunk in (start, *chunks):
            rest = chunk
            while rest and side.bytes_wanted:
                some, rest = rest[: side.bytes_wanted], rest[side.bytes_wanted :]
                assert len(side.receive(some)) <= 60
    except Refused:
        assert side.bytes_wanted == 0 and len(side.rejection) <= 60
    assert not side.done


@pytest.mark.slow
@given(st.data())
@settings(max_examples=60, deadline=None)
def test_messages_may_arrive_in_pieces_of_any_size(data: st.DataObject) -> None:
    dials, answers = pair()
    to_listener, to_dialer = bytearray(dials.first_message()), bytearray()
    while not (dials.done and answers.done):
        for side, inbox, outbox in ((answers, to_listener, to_dialer), (dials, to_dialer, to_listener)):
            if inbox and side.bytes_wanted:
                some = bytes(inbox[: data.draw(st.integers(1, min(len(inbox), side.bytes_wanted)))])
                del inbox[: len(some)]
                outbox.extend(side.receive(some))


# Over real sockets.


@contextlib.contextmanager
def connection_to(server: Callable[[socket.socket], None]) -> Iterator[socket.socket]:
    """Yield a connection over loopback whose other end is served by ``server`` in a thread."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            sock, _ = listener.accept()
            with sock, contextlib.suppress(OSError, NetworkError):
                server(sock)

        thread = threading.Thread(target=serve)
        thread.start()
        with socket.create_connection(listener.getsockname()) as sock:
            yield sock
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        thread.join()


def authenticate_listener(
    secret: str, results: list[object], deadline: float = 60.0
) -> Callable[[socket.socket], None]:
    def serve(sock: socket.socket) -> None:
        try:
            results.append(authenticate(sock, pair((SECRET, secret))[1], deadline))
            sock.sendall(b"what follows")
        except NetworkError as e:
            results.append(e)

    return serve


def test_data_after_the_handshake_stays_in_the_socket() -> None:
    results: list[object] = []
    with connection_to(authenticate_listener(SECRET, results)) as sock:
        assert authenticate(sock, pair()[0]) == Claim(Purpose.LINK, 7, 1, 2)
        assert sock.gettimeout() is None
        assert sock.recv(100) == b"what follows"
    assert results == [DIALER]


def test_a_wrong_secret_is_reported_to_both_sides_of_a_socket() -> None:
    results: list[object] = []
    with (
        connection_to(authenticate_listener("another", results)) as sock,
        pytest.raises(Refused, match="another secret"),
    ):
        authenticate(sock, pair()[0])
    assert isinstance(results[0], Refused)


def test_the_handshake_works_over_unix_sockets() -> None:
    left, right = socket.socketpair()
    results: list[object] = []
    thread = threading.Thread(target=authenticate_listener(SECRET, results), args=(right,))
    thread.start()
    assert authenticate(left, pair()[0]).rank == 1
    thread.join()
    left.close()
    right.close()


def test_an_http_client_is_refused_at_once() -> None:
    results: list[object] = []
    with connection_to(authenticate_listener(SECRET, results)) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        with contextlib.suppress(ConnectionResetError):
            assert sock.recv(100) == b""
    assert "not a Stretto peer" in str(results[0])


def test_a_silent_client_is_refused_at_the_timeout() -> None:
    results: list[object] = []
    with connection_to(authenticate_listener(SECRET, results, 0.1)) as sock, contextlib.suppress(ConnectionResetError):
        assert sock.recv(100) == b""
    assert "did not prove the secret within 0.1 s" in str(results[0])


def test_a_slow_client_is_refused_at_the_timeout_for_the_whole_handshake() -> None:
    """Every single byte comes in time, but all of them together take too long."""
    results: list[object] = []
    with connection_to(authenticate_listener(SECRET, results, 0.3)) as sock, contextlib.suppress(OSError):
        for byte in pair()[0].first_message():
            sock.sendall(bytes([byte]))
            time.sleep(0.02)
    assert "did not prove the secret" in str(results[0])


def test_a_client_that_keeps_sending_garbage_is_refused() -> None:
    results: list[object] = []
    with connection_to(authenticate_listener(SECRET, results)) as sock, contextlib.suppress(OSError):
        while True:
            sock.sendall(b"\x99" * 65536)
    assert isinstance(results[0], Refused)


def test_the_version_is_reported_although_data_is_left_unread() -> None:
    results: list[object] = []
    with connection_to(authenticate_listener(SECRET, results)) as sock:
        sock.sendall(handshake.MAGIC + struct.pack("!H", OTHER_VERSION) + b"\0" * 5000)
        assert sock.recv(1000).startswith(handshake.MAGIC + struct.pack("!H", VERSION))
        sock.shutdown(socket.SHUT_WR)
        assert sock.recv(100) == b""
    assert f"speaks version {OTHER_VERSION}" in str(results[0])


def test_a_connection_closed_during_the_handshake_raises_peer_lost() -> None:
    with connection_to(lambda sock: None) as sock, pytest.raises(PeerLost, match="the listener"):
        authenticate(sock, pair()[0])


def tls_listener(results: list[object]) -> Callable[[socket.socket], None]:
    def serve(sock: socket.socket) -> None:
        with CERTIFICATE.wrap_server(sock) as secure:
            try:
                results.append(authenticate(secure, pair(bindings=(b"", CERTIFICATE.binding(secure)))[1]))
            except NetworkError as e:
                results.append(e)

    return serve


def prove_over_tls(sock: socket.socket) -> tuple[Claim, ssl.SSLSocket]:
    secure = CERTIFICATE.wrap_client(sock)
    return authenticate(secure, pair(bindings=(CERTIFICATE.binding(secure), b""))[0]), secure


def test_the_handshake_over_tls_is_bound_to_the_certificate() -> None:
    results: list[object] = []
    with connection_to(tls_listener(results)) as sock:
        peer, secure = prove_over_tls(sock)
        with secure:
            assert peer.rank == 1 and secure.version() == "TLSv1.3"
            shown = secure.getpeercert(binary_form=True)
            assert shown is not None and hashlib.sha256(shown).digest() == CERTIFICATE.fingerprint
    assert results == [DIALER]


def test_a_man_in_the_middle_without_the_secret_is_refused_by_both() -> None:
    """It ends TLS on both sides with a certificate of its own, and forwards every byte unchanged."""
    results: list[object] = []
    with connection_to(tls_listener(results)) as to_listener:

        def relay(sock: socket.socket) -> None:
            outside = tls.make_certificate().wrap_server(sock)
            inside = CERTIFICATE.wrap_client(to_listener)
            with outside, inside:
                for source, target, length in (
                    (outside, inside, 60),
                    (inside, outside, 60),
                    (outside, inside, 32),
                    (inside, outside, 33),
                ):
                    target.sendall(source.recv(length))

        with connection_to(relay) as sock, pytest.raises(Refused, match="another secret"):
            prove_over_tls(sock)
    assert isinstance(results[0], Refused)


def test_without_tls_the_binding_is_empty() -> None:
    with socket.socket() as sock:
        assert CERTIFICATE.binding(sock) == b""


# Addresses.


def test_an_address_is_a_host_and_a_port_both_ways() -> None:
    for address, parts in {"10.0.0.1:80": ("10.0.0.1", 80), "[fe80::1]:0": ("fe80::1", 0), "a.b:9": ("a.b", 9)}.items():
        assert addresses.split(address) == parts
        assert addresses.join(*parts) == address
    for wrong in ("", "host", "host:", "fe80::1:80", "host:99999", "host:-1", "[::1:80", "host:²"):
        with pytest.raises(UsageError, match="is not an address"):
            addresses.split(wrong)


def test_the_address_towards_the_coordinator_comes_first_and_loopback_last() -> None:
    found = addresses.reachable_addresses()
    assert found and "127.0.0.1" in found
    local = [ip in ("127.0.0.1", "::1") for ip in found]
    assert local == sorted(local)
    assert addresses.reachable_addresses("127.0.0.1:9")[0] == "127.0.0.1"


def test_an_unknown_interface_raises_an_error_with_a_suggestion() -> None:
    assert "127.0.0.1" in addresses.reachable_addresses(interface="lo")
    with pytest.raises(UsageError, match="no network interface is named 'loo'; did you mean lo"):
        addresses.reachable_addresses(interface="loo")


def test_only_own_addresses_belong_to_this_machine() -> None:
    assert all(addresses.is_this_machine(ip) for ip in ("", "localhost", "127.0.0.53", "::1", "::ffff:127.0.0.1"))
    assert all(addresses.is_this_machine(ip) for ip in addresses.reachable_addresses())
    assert not addresses.is_this_machine("203.0.113.7") and not addresses.is_this_machine("no such host")


def test_the_machine_id_does_not_change() -> None:
    assert addresses.machine_id() == addresses.machine_id()
    assert len(addresses.machine_id()) == 16
