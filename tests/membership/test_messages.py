"""Messages of the membership protocol survive encoding, and invalid bytes only raise ProtocolError."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from stretto.errors import ProtocolError
from stretto.membership import Decoder, Hello, Message, Participant, View, Vote, encode
from stretto.membership.messages import (
    MAX_MESSAGE_BYTES,
    Ballot,
    Decide,
    Denied,
    Leave,
    Prepare,
    Promise,
    Redirect,
    Report,
    Suspect,
    Waiting,
)

UIDS = st.integers(1, 2**31 - 1)
ROUNDS = st.integers(0, 2**40)
PARTICIPANTS = st.builds(
    Participant, UIDS, st.integers(-2, 65535), st.text(max_size=20), ROUNDS, *[st.just(("10.0.0.1:1",))] * 2
)
BALLOTS = st.builds(Ballot, ROUNDS, UIDS)
REPORTS = st.builds(
    Report, UIDS, ROUNDS, st.booleans(), st.binary(max_size=20), st.booleans(), st.booleans(), st.text(max_size=20)
)
VIEWS = st.builds(
    View,
    ROUNDS,
    st.lists(PARTICIPANTS, max_size=3).map(tuple),
    st.lists(UIDS, max_size=3).map(tuple),
    UIDS,
    st.lists(REPORTS, max_size=3).map(tuple),
    ROUNDS,
    st.text(max_size=50),
    st.floats(0, 10),
    st.floats(1, 1e12),
    st.none() | PARTICIPANTS,
)
VOTES = st.builds(Vote, UIDS, ROUNDS, st.none() | BALLOTS, st.none() | BALLOTS, st.none() | VIEWS)
MESSAGES = st.one_of(
    st.builds(Hello, PARTICIPANTS, st.integers(1, 65536), ROUNDS, st.none() | VOTES),
    st.builds(Leave, st.none() | VOTES, st.booleans(), st.lists(VOTES, max_size=2).map(tuple)),
    st.builds(Suspect, UIDS, st.text(max_size=200)),
    st.builds(Denied, st.text(max_size=200)),
    st.builds(Waiting, st.lists(st.integers(0, 65535), max_size=20).map(tuple)),
    st.builds(Redirect, PARTICIPANTS),
    st.builds(Prepare, VIEWS, BALLOTS),
    st.builds(Promise, ROUNDS, BALLOTS, st.none() | VOTES, st.none() | REPORTS),
    st.builds(Decide, VIEWS),
)


@pytest.mark.slow
@given(st.lists(MESSAGES, max_size=6), st.data())
@settings(max_examples=20, deadline=None)
def test_messages_are_decoded_from_any_pieces(messages: list[Message], data: st.DataObject) -> None:
    stream = b"".join(map(encode, messages))
    decoder, arrived = Decoder(MAX_MESSAGE_BYTES), []
    while stream:
        cut = data.draw(st.integers(1, len(stream)))
        arrived += decoder.feed(stream[:cut])
        stream = stream[cut:]
    assert arrived == messages


@given(st.lists(st.binary(max_size=200), max_size=20), st.integers(0, 300))
@settings(max_examples=100, deadline=None)
def test_arbitrary_bytes_raise_only_protocol_errors(chunks: list[bytes], length: int) -> None:
    decoder = Decoder(256)
    try:
        for chunk in (length.to_bytes(4, "big"), *chunks):
            decoder.feed(chunk)
            assert 0 < decoder.bytes_missing <= 260
            assert len(decoder._buffer) < 260
    except ProtocolError:
        pass


@pytest.mark.slow
@given(MESSAGES, st.integers(0, 10_000), st.integers(0, 255))
@settings(max_examples=100, deadline=None)
def test_a_damaged_message_is_decoded_or_raises_a_protocol_error(message: Message, at: int, byte: int) -> None:
    data = bytearray(encode(message))
    data[at % len(data)] = byte
    with contextlib.suppress(ProtocolError):
        Decoder(MAX_MESSAGE_BYTES).feed(bytes(data))


def test_a_message_that_is_too_long_is_rejected_before_memory_is_allocated() -> None:
    with pytest.raises(ProtocolError, match="the maximum is 8388608"):
        Decoder(MAX_MESSAGE_BYTES).feed(b"\x7f\xff\xff\xff")


@pytest.mark.parametrize(
    "body",
    [
        b"\x80",
        b"\x91" * 5000,
        b"\x81\xa4kind\xa5leave\xc0",
        b"\x82\xa4kind\xa5leave\xa4more\x01",
        b"\x81\xa4kind\xa7unknown",
        b"\x82\xa4kind\xa5fence\xa5round\xff",
        b"\x81\xa4kind\xa4\xff\xff\xff\xff",
    ],
    ids=lambda body: body[:12].hex(),
)
def test_invalid_messages_raise_an_error(body: bytes) -> None:
    with pytest.raises(ProtocolError, match="not a valid message"):
        Decoder(MAX_MESSAGE_BYTES).feed(len(body).to_bytes(4, "big") + body)


def test_field_names_on_the_wire_do_not_change() -> None:
    """Older versions, vote files and stores contain them."""
    assert Participant.__struct_encode_fields__ == (
        "uid",
        "label",
        "host",
        "pid",
        "addresses",
        "control",
        "healed",
        "serves",
    )
    assert Report.__struct_encode_fields__ == (
        "uid",
        "round",
        "begun",
        "done",
        "fence",
        "healed",
        "brought",
        "delay",
        "rate",
        "since",
        "strategy",
    )
    assert View.__struct_encode_fields__ == (
        "number",
        "seats",
        "voters",
        "leader",
        "reports",
        "entry",
        "why",
        "delay",
        "rate",
        "founder",
    )
    assert Vote.__struct_encode_fields__ == ("uid", "number", "promised", "accepted", "view", "base")
    assert Hello.__struct_encode_fields__ == ("seat", "size", "view", "vote", "leads")
