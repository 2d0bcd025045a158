"""Fuzzes the parsers of data from the network: ``python tests/fuzz [SECONDS [SEED]]``; ``make fuzz`` takes five
minutes.

There are three targets, which take turns: the handshake, the frames of links, and the messages of the membership
service. Inputs are random bytes, and valid messages in which bytes are changed, removed, repeated or inserted. Each
input must give a valid result or the documented error. If anything else happens, if a target needs too much memory, or
more than a second of CPU time, the run stops and prints the seed that repeats it.
"""

from __future__ import annotations

import random
import sys
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from stretto.errors import NetworkError, ProtocolError
from stretto.membership import Decoder, Hello, Participant, Report, View, Vote, encode
from stretto.membership.messages import MAX_MESSAGE_BYTES, Ballot, Decide, Leave, Prepare, Promise
from stretto.transport import framing
from stretto.transport.handshake import ANYONE, Claim, Handshake, Purpose

MAX_MEMORY = 4 << 20
MAX_SECONDS = 1.0


def frames(rng: random.Random) -> None:
    """Feeds a reader of frames with pieces of any size."""
    stream = b"".join(_frame(rng) for _ in range(rng.randrange(4)))
    reader = framing.FrameReader(
        lambda frame: memoryview(_memory)[: frame.length] if frame.length <= len(_memory) else _stop()
    )
    try:
        for piece in _pieces(rng, _alter(rng, stream)):
            at = 0
            while at < len(piece):
                space = reader.space()
                count = min(len(space), len(piece) - at)
                space[:count] = piece[at : at + count]
                at += count
                for frame, body in reader.advance(count):
                    framing.decode_tensors(frame, bytearray(body))
    except ProtocolError, _Stop:
        pass


def messages(rng: random.Random) -> None:
    """Feeds the decoder of control messages with pieces of any size."""
    seat = Participant(5, 1, "host", 7, ("10.0.0.1:1", "unix:x"), ("10.0.0.1:2",))
    report = Report(5, 9, True, b"\0\1", True, True, "digest")
    view = View(2, (seat,) * 3, (5, 6), 5, (report,), 9, "agent 2 was lost", 0.1, 1e9)
    ballot = Ballot(1, 5)
    vote = Vote(5, 3, ballot, ballot, view)
    known = (
        Hello(seat, 3, 2, vote),
        Leave(),
        Prepare(view, ballot),
        Promise(3, ballot, vote, report),
        Decide(view),
    )
    stream = b"".join(encode(rng.choice(known)) for _ in range(rng.randrange(4)))
    decoder = Decoder(MAX_MESSAGE_BYTES)
    try:
        for piece in _pieces(rng, _alter(rng, stream)):
            decoder.feed(piece)
    except ProtocolError:
        pass


def handshake(rng: random.Random) -> None:
    """Runs a handshake whose messages are altered. Both sides must not complete it, unless nothing was altered."""
    claims = (Claim(Purpose.LINK, 1, 1, 0), Claim(Purpose.LINK, 1, 0, ANYONE))
    dialer = Handshake(rng.choice(("secret", "other")), claims[0], is_dialer=True)
    listener = Handshake("secret", claims[1], is_dialer=False)
    sides, receiver, altered = (listener, dialer), 0, False
    message = dialer.first_message()
    for _ in range(6):
        received = _alter(rng, message) if rng.random() < 0.4 else message
        altered = altered or received[: len(message)] != message
        try:
            message = b"".join(_answer(sides[receiver], piece) for piece in _pieces(rng, received))
        except NetworkError:
            message = sides[receiver].rejection
        receiver = 1 - receiver
    if altered and listener.done and dialer.done:
        raise AssertionError("both sides completed a handshake with altered messages")


def _answer(side: Handshake, data: bytes) -> bytes:
    """Returns the answer of one side. It gets only as many bytes as it asks for; bytes after the handshake are left."""
    answer = b""
    while data and side.bytes_wanted:
        wanted = side.bytes_wanted
        answer += side.receive(data[:wanted])
        data = data[wanted:]
    return answer


def _frame(rng: random.Random) -> bytes:
    if rng.random() < 0.2:
        return framing.encode_control(
            rng.choice((framing.CREDIT, framing.GOODBYE)), rng.randrange(5), rng.randrange(1 << 32)
        )
    payload = tuple(
        torch.zeros([rng.randrange(4) for _ in range(rng.randrange(4))], dtype=rng.choice((torch.float32, torch.int8)))
        for _ in range(rng.randrange(4))
    )
    head, views, _ = framing.encode(rng.randrange(5), rng.randrange(5), payload)
    return head + b"".join(bytes(v) for v in views)


def _alter(rng: random.Random, stream: bytes) -> bytes:
    data = bytearray(stream or rng.randbytes(rng.randrange(600)))
    for _ in range(rng.choice((0, 1, 1, 2, 8))):
        if not data:
            break
        at, end = rng.randrange(len(data)), rng.randrange(len(data) + 1)
        match rng.randrange(5):
            case 0:
                data[at] = rng.randrange(256)
            case 1:
                data[at] ^= 1 << rng.randrange(8)
            case 2:
                del data[at:end]
            case 3:
                data[at:at] = rng.randbytes(rng.randrange(40))
            case _:
                data += data[at:end]
    return bytes(data[:20_000])


def _pieces(rng: random.Random, data: bytes) -> list[bytes]:
    most = rng.choice((1, 7, 100, 1 << 20))
    pieces, at = [], 0
    while at < len(data):
        count = rng.randint(1, most)
        pieces.append(data[at : at + count])
        at += count
    return pieces


class _Stop(Exception):
    """Raised for a frame that is allowed but larger than the memory of this test."""


def _stop() -> memoryview:
    raise _Stop


_memory = bytearray(1 << 20)


def run(seconds: float, seed: int) -> dict[str, int]:
    """Fuzzes for some seconds; returns the number of turns of each target."""
    targets: tuple[Callable[[random.Random], None], ...] = (frames, messages, handshake)
    turns = {t.__name__: 0 for t in targets}
    tracemalloc.start()
    ends = time.monotonic() + seconds
    while time.monotonic() < ends:
        for target in targets:
            number = turns[target.__name__]
            turns[target.__name__] += 1
            name = f"{target.__name__} {seed} {number}"
            before, _ = tracemalloc.get_traced_memory()
            tracemalloc.reset_peak()
            begun = time.process_time()
            try:
                target(random.Random(name))
            except BaseException:
                print(f"failed: {name}; repeat it with random.Random({name!r})", file=sys.stderr)
                raise
            taken = time.process_time() - begun
            _, peak = tracemalloc.get_traced_memory()
            assert taken < MAX_SECONDS, f"{name} took {taken:.1f} s"
            assert peak - before < MAX_MEMORY, f"{name} took {peak - before} bytes"
    return turns


if __name__ == "__main__":
    length = float(sys.argv[1]) if len(sys.argv) > 1 else 300.0
    start = int(sys.argv[2]) if len(sys.argv) > 2 else int(time.time())
    print(f"fuzzing for {length:g} s, seed {start}", flush=True)
    print(", ".join(f"{name}: {count} turns" for name, count in run(length, start).items()))
