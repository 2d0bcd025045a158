"""Frames are read as they were written, however the stream is cut; invalid bytes only raise errors."""

from __future__ import annotations

import struct
import tracemalloc
from collections.abc import Iterator

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from stretto.errors import ProtocolError
from stretto.transport import framing
from stretto.transport.framing import Frame, FrameReader

DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.uint8, torch.int64, torch.bool)
HEADER = struct.Struct("<BBHIQQ")

tensors = st.builds(
    lambda dtype, shape, seed: torch.randint(0, 2, shape, generator=torch.Generator().manual_seed(seed)).to(dtype),
    st.sampled_from(DTYPES),
    st.lists(st.integers(0, 4), max_size=4),
    st.integers(0, 9),
)
payloads = st.lists(tensors, max_size=5).map(tuple)
messages = st.lists(st.tuples(st.integers(0, 2**64 - 1), st.integers(0, 2**32 - 1), payloads), max_size=6)


def written(channel: int, tag: int, payload: tuple[Tensor, ...]) -> bytes:
    head, views, length = framing.encode(channel, tag, payload)
    body = b"".join(bytes(v) for v in views)
    assert len(body) == length
    return head + body


def feed(reader: FrameReader, data: bytes, cuts: Iterator[int]) -> Iterator[tuple[Frame, bytes]]:
    """Pass data to the reader as a socket would: never more than it has space for, and never more than the next cut."""
    at = 0
    while at < len(data):
        space = reader.space()
        assert len(space) > 0
        count = min(len(space), next(cuts), len(data) - at)
        space[:count] = data[at : at + count]
        at += count
        for frame, body in reader.advance(count):
            yield frame, bytes(body)


def repeat_cuts(pieces: list[int]) -> Iterator[int]:
    while True:
        yield from pieces or [1 << 30]


@given(messages, st.lists(st.integers(1, 300), max_size=10))
def test_messages_are_read_as_written_however_the_stream_is_cut(
    sent: list[tuple[int, int, tuple[Tensor, ...]]], pieces: list[int]
) -> None:
    stream = b"".join(written(*message) for message in sent)
    got = list(feed(FrameReader(lambda frame: None), stream, repeat_cuts(pieces)))
    assert len(got) == len(sent)
    for (frame, body), (channel, tag, payload) in zip(got, sent, strict=True):
        assert (frame.kind, frame.channel, frame.tag) == (framing.DATA, channel, tag)
        again = framing.decode_tensors(frame, bytearray(body))
        assert len(again) == len(payload)
        for a, b in zip(again, payload, strict=True):
            assert a.dtype == b.dtype and a.shape == b.shape and torch.equal(a, b)


@given(st.integers(0, 3 * framing.STAGING_BYTES), st.integers(1, 5000))
def test_a_body_is_read_directly_into_the_memory_given_for_it(numel: int, piece: int) -> None:
    room = bytearray(numel)
    asked: list[Frame] = []

    def place(frame: Frame) -> memoryview:
        asked.append(frame)
        return memoryview(room)

    x = torch.arange(numel, dtype=torch.int64).to(torch.uint8)
    stream = written(1, 2, (x,)) + written(1, 3, ())
    frames = [frame for frame, _ in feed(FrameReader(place), stream, repeat_cuts([piece]))]
    assert [frame.tag for frame in frames] == [2, 3]
    assert bytes(room) == bytes(x.tolist())
    assert len(asked) == (1 if numel else 0)


class Parts:
    """Takes a body in parts of 16 KiB."""

    def __init__(self) -> None:
        self.memory, self.taken = memoryview(bytearray(framing.STAGING_BYTES)), b""

    def take(self, count: int) -> None:
        self.taken += bytes(self.memory[:count])


@given(st.integers(1, 3 * framing.STAGING_BYTES), st.integers(1, 5000))
def test_a_body_can_be_taken_in_parts(numel: int, piece: int) -> None:
    x, parts = torch.arange(numel, dtype=torch.int64).to(torch.uint8), Parts()
    stream = written(1, 2, (x,)) + written(1, 3, ())
    frames = [frame for frame, _ in feed(FrameReader(lambda frame: parts), stream, repeat_cuts([piece]))]
    assert [frame.tag for frame in frames] == [2, 3]
    assert parts.taken == bytes(x.tolist())


@pytest.mark.parametrize("in_parts", [False, True])
def test_the_rest_of_a_dropped_body_is_not_written_to_its_memory(in_parts: bool) -> None:
    """The exchange is repeated, and writes its result there."""
    parts, room = Parts(), bytearray(40_000)
    reader = FrameReader(lambda frame: parts if in_parts else memoryview(room))
    stream = written(5, 2, (torch.ones(40_000, dtype=torch.uint8),)) + written(6, 3, ())
    assert not list(feed(reader, stream[:20_000], repeat_cuts([])))
    before = parts.taken if in_parts else bytes(room)
    reader.ignore_body(range(5))
    assert reader.missing
    reader.ignore_body(range(6))
    assert [frame.tag for frame, _ in feed(reader, stream[20_000:], repeat_cuts([]))] == [2, 3]
    assert (parts.taken if in_parts else bytes(room)) == before


@pytest.mark.parametrize("kind", [framing.CREDIT, framing.GOODBYE])
def test_a_control_frame_carries_its_amount(kind: int) -> None:
    ((frame, body),) = feed(FrameReader(lambda f: None), framing.encode_control(kind, 9, 4096), repeat_cuts([5]))
    assert (frame.kind, frame.channel, frame.tag, body) == (kind, 9, 4096, b"")


def test_views_share_the_memory_of_the_sent_tensors() -> None:
    x = torch.zeros(1000)
    _, (view,), _ = framing.encode(0, 0, (x,))
    x[0] = 1.0
    assert bytes(view[:4]) == struct.pack("<f", 1.0)


def test_a_message_with_too_many_tensors_raises_an_error() -> None:
    with pytest.raises(ProtocolError, match="256 tensors is more than 255"):
        framing.encode(0, 0, (torch.zeros(()),) * 256)


@pytest.mark.parametrize(
    "x",
    [
        torch.empty(framing.MAX_BODY_BYTES + 1, dtype=torch.uint8),
        torch.empty(framing.MAX_BODY_BYTES // 4 + 1, 1),
        torch.zeros(1).expand(framing.MAX_BODY_BYTES // 4 + 1),
    ],
    ids=["a vector", "a matrix", "one number, expanded"],
)
def test_a_message_that_is_too_large_raises_an_error_before_it_is_read(x: Tensor) -> None:
    """The tensors take no real memory, because nothing touches them."""
    with pytest.raises(ProtocolError, match="send it in parts"):
        framing.encode(0, 0, (x,))


# Bytes of others


def header(
    kind: int = 1, count: int = 1, described: int = 10, tag: int = 0, channel: int = 0, length: int = 4
) -> bytes:
    return HEADER.pack(kind, count, described, tag, channel, length)


vector = struct.pack("<BBQ", 0, 1, 1)
BAD = {
    "an unknown kind": header(kind=0),
    "another unknown kind": header(kind=4),
    "a body beyond the bound": header(length=framing.MAX_BODY_BYTES + 1),
    "a body of 2^64 - 1": header(length=2**64 - 1),
    "credit with a body": header(kind=framing.CREDIT, count=0, described=0, length=1),
    "goodbye with tensors": header(kind=framing.GOODBYE, described=0, length=0),
    "a descriptor too long for its tensors": header(count=1, described=1000),
    "a descriptor without tensors": header(count=0, described=2),
    "an unknown dtype": header() + struct.pack("<BBQ", 200, 1, 1),
    "too many dimensions": header(described=10) + struct.pack("<BBQ", 0, 9, 1),
    "a descriptor that ends early": header(count=2, described=10) + vector,
    "a descriptor that is too long": header(count=1, described=18, length=4) + vector + bytes(8),
    "less than it announces": header(length=8) + vector,
    "more than it announces": header(length=0) + vector,
    "a size that overflows": header(count=1, described=18, length=0) + struct.pack("<BBQQ", 0, 2, 2**63, 2),
    "a huge empty tensor": header(count=1, described=18, length=0) + struct.pack("<BBQQ", 0, 2, 2**63, 0),
}


@pytest.mark.parametrize("data", BAD.values(), ids=list(BAD))
def test_invalid_frames_raise_protocol_errors(data: bytes) -> None:
    with pytest.raises(ProtocolError, match="frame"):
        list(feed(FrameReader(lambda frame: None), data, repeat_cuts([])))


def check_frames_or_protocol_error(data: bytes, pieces: list[int]) -> None:
    """Check that the bytes give frames as announced, or a ProtocolError, and nothing else."""
    announced: list[int] = []

    def place(frame: Frame) -> memoryview:
        announced.append(frame.length)
        return _scratch[: frame.length] if frame.length <= len(_scratch) else _refuse(frame)

    try:
        for frame, body in feed(FrameReader(place), data, repeat_cuts(pieces)):
            assert len(body) == frame.length <= len(data)
            framing.decode_tensors(frame, bytearray(body))
    except ProtocolError, _TooLarge:
        return


class _TooLarge(Exception):
    """The body has a valid length, but the test has not enough memory for it."""


def _refuse(frame: Frame) -> memoryview:
    assert frame.length <= framing.MAX_BODY_BYTES
    raise _TooLarge


_scratch = memoryview(bytearray(1 << 20))


@given(st.binary(max_size=4000), st.lists(st.integers(1, 500), max_size=5))
def test_fuzz_any_bytes_give_frames_or_a_protocol_error(data: bytes, pieces: list[int]) -> None:
    check_frames_or_protocol_error(data, pieces)


@given(messages, st.data())
def test_fuzz_altered_frames_give_frames_or_a_protocol_error(
    sent: list[tuple[int, int, tuple[Tensor, ...]]], data: st.DataObject
) -> None:
    stream = bytearray(b"".join(written(*message) for message in sent))
    for _ in range(data.draw(st.integers(0, 5))):
        if stream:
            at = data.draw(st.integers(0, len(stream) - 1))
            stream[at] = data.draw(st.integers(0, 255))
    check_frames_or_protocol_error(bytes(stream), data.draw(st.lists(st.integers(1, 200), max_size=5)))


@pytest.mark.parametrize("length", [1 << 20, 1 << 28, 2**31, 2**31 + 1, 2**63])
def test_no_memory_is_allocated_for_impossible_lengths(length: int) -> None:
    """The body exceeds the limit, or its descriptor describes less."""
    data = header(described=10, length=length) + struct.pack("<BBQ", 0, 1, 3)
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError):
            list(feed(FrameReader(lambda frame: None), data, repeat_cuts([])))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 4 * framing.STAGING_BYTES
