"""Records are read as they were written, however the stream is cut, and have the documented format."""

from __future__ import annotations

import hmac
import itertools
import random
from collections.abc import Iterator

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from stretto.errors import ProtocolError
from stretto.transport.records import MAX_RECORD_BYTES, RECORDS_PER_KEY, RecordReader, RecordWriter

SECRET = bytes(range(32))
SIZES = 1, 34, 300, 5000, 16_384, 70_000, MAX_RECORD_BYTES, MAX_RECORD_BYTES + 1
OVERHEAD = 20


def write(parts: list[bytes], limits: Iterator[int | None]) -> bytes:
    writer = RecordWriter(SECRET)
    views = [memoryview(part) for part in parts]
    stream = b""
    while views:
        limit = next(limits)
        records, count = writer.seal(views, limit)
        assert 0 < count <= (limit or MAX_RECORD_BYTES)
        stream += records
        while views and count >= len(views[0]):
            count -= len(views.pop(0))
        if count:
            views[0] = views[0][count:]
    return stream


def read(stream: bytes, memory: bytearray, sizes: Iterator[int]) -> int:
    """Receive and read in pieces of these sizes, into ``memory``. Return the number of bytes read."""
    reader = RecordReader(SECRET)
    at = filled = 0
    while at < len(stream):
        assert 0 < reader.bytes_needed(len(memory) - filled) <= len(stream) - at
        space = reader.space()
        piece = stream[at : at + min(len(space), next(sizes))]
        space[: len(piece)] = piece
        at += len(piece)
        reader.advance(len(piece))
        while reader.is_readable:
            filled += reader.read_into(memoryview(memory)[filled : filled + next(sizes)])
    return filled


def random_sizes(rng: random.Random) -> Iterator[int]:
    while True:
        yield rng.choice(SIZES)


@pytest.mark.parametrize("seed", range(10))
def test_bytes_are_read_as_written_however_the_stream_is_cut(seed: int) -> None:
    rng = random.Random(seed)
    parts = [rng.randbytes(size) for size in rng.choices(SIZES, k=12)]
    memory = bytearray(sum(map(len, parts)))
    assert read(write(parts, random_sizes(rng)), memory, random_sizes(rng)) == len(memory)
    assert memory == b"".join(parts)


def test_after_any_changed_byte_the_reader_has_written_only_the_records_before_it() -> None:
    stream = write([b"a" * 10, b"b" * 10, b"c" * 10], itertools.repeat(10))
    for position in range(len(stream)):
        changed = bytearray(stream + bytes(MAX_RECORD_BYTES))  # (enough for any length that is accepted)
        changed[position] ^= 1
        memory = bytearray(30)
        with pytest.raises(ProtocolError):
            read(bytes(changed), memory, itertools.chain([1] * len(stream), itertools.repeat(MAX_RECORD_BYTES)))
        intact = 10 * (position // (10 + OVERHEAD))
        assert memory == (b"a" * 10 + b"b" * 10)[:intact] + bytes(30 - intact)


@pytest.mark.parametrize("length", [0, MAX_RECORD_BYTES + 1, 2**32 - 1])
def test_an_invalid_length_is_refused_before_the_record_arrives(length: int) -> None:
    reader = RecordReader(SECRET)
    reader.space()[:4] = length.to_bytes(4)
    with pytest.raises(ProtocolError, match=f"announces {length} bytes"):
        reader.advance(4)


@pytest.mark.parametrize(("sizes", "records"), [((34, 300, 24), 1), ((34, 100_000), 2), ((50_000, 34, 50_000), 3)])
def test_small_views_share_a_record_but_do_not_wait_for_a_large_one(sizes: tuple[int, ...], records: int) -> None:
    sealed, count = RecordWriter(SECRET).seal([memoryview(bytes(size)) for size in sizes])
    assert (count, len(sealed)) == (sum(sizes), sum(sizes) + records * OVERHEAD)


def expand(secret: bytes, label: bytes) -> bytes:
    """The first block of HKDF-Expand (RFC 5869 §2.3)."""
    return hmac.digest(secret, b"stretto " + label + b"\x01", "sha256")


def test_records_follow_the_documented_construction_through_a_key_update() -> None:
    writer = RecordWriter(SECRET)
    records = [bytes(writer.seal([memoryview(b"same")])[0]) for _ in range(RECORDS_PER_KEY + 2)]
    for number in (0, 1, RECORDS_PER_KEY - 1, RECORDS_PER_KEY, RECORDS_PER_KEY + 1):
        secret = SECRET if number < RECORDS_PER_KEY else expand(SECRET, b"traffic update")
        nonce = int.from_bytes(expand(secret, b"iv")[:12]) ^ number % RECORDS_PER_KEY
        header = (4).to_bytes(4)
        assert records[number] == header + AESGCM(expand(secret, b"key")).encrypt(nonce.to_bytes(12), b"same", header)
