"""One stream of bytes over several TCP connections, its *lanes*.

A connection carries at most its buffer in each round trip. With Linux's defaults, that is about 200 Mbit/s at 100 ms,
and a container cannot raise the limit. So a stream that comes near the limit gets further lanes on the same route.
So does one that seems to meet a provider's limit for a single connection, such as the 5 Gbit/s of AWS.

The stream is cut into stripes of equal size, which take the lanes in turn. Both ends compute the lane from the position
in the stream. So the bytes need no header and no copy, and stay in order.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Final

from stretto.errors import ProtocolError
from stretto.transport.streams import Stream, open_stream

LANES: Final = 8
LONG_STRIPE_BYTES: Final = 128 << 10
"""On a long link. A reader takes less ahead, so it learns of the lanes before the stream leaves the first one."""
FAST_STRIPE_BYTES: Final = 1 << 20
"""On a short link, where smaller stripes would cost CPU time. Either size is half of what a socket accepts at once."""
_LONG_SECONDS: Final = 0.005
"""With a shorter round trip, the buffer of one connection is enough for all that a core can move."""
_CROWDED_BYTES: Final = 768 << 10
"""In one round trip. A connection stalls at two or three times as much, and new lanes take time to open."""
CAPPED_RATES: Final = 3e9 / 8, 7e9 / 8
"""Bytes per second. A slower connection is limited by its link, and a faster one soon by the core."""
_SAMPLE_BYTES: Final = 32 << 20
"""Bytes over which a rate is measured."""


class Stripes:
    """One direction of a stream, which is cut into stripes of ``size`` bytes from position ``start`` on."""

    def __init__(self, lanes: Sequence[Stream], size: int | None = None, start: int = 0) -> None:
        self._lanes = lanes
        self._size = size
        self._start = start

    def at(self, position: int) -> tuple[Stream, int | None]:
        """Return the lane of this byte, and the bytes until the next stripe begins; None if there are no stripes."""
        if self._size is None:
            return self._lanes[0], None
        stripe, offset = divmod(position - self._start, self._size)
        return self._lanes[stripe % len(self._lanes)], self._size - offset


class Gauge:
    """Tells when a connection with a ``round_trip`` of so many seconds needs further lanes."""

    def __init__(self, round_trip: float) -> None:
        self._round_trip = round_trip
        self._time, self._sent, self._received = 0.0, 0, 0
        self._last_wait: tuple[float, int] | None = None
        self._waited_seconds = 0.0
        self._waited_bytes = 0

    def is_crowded(self, now: float, sent: int, received: int) -> bool:
        """Whether a long link fills the buffer. Call it whenever bytes were moved, with the totals so far."""
        if self._round_trip < _LONG_SECONDS or (trips := (now - self._time) / self._round_trip) < 2:
            return False
        moved = max(sent - self._sent, received - self._received)
        self._time, self._sent, self._received = now, sent, received
        return moved >= trips * _CROWDED_BYTES

    def measure_rate(self, now: float, sent: int, *, must_wait: bool) -> float | None:
        """Now and then, return the bytes per second that the socket accepts. Call it whenever the sender stops writing.

        Only the time from one wait for the socket to the next counts, so the pauses between exchanges do not.
        """
        if must_wait and self._last_wait is not None:
            self._waited_seconds += now - self._last_wait[0]
            self._waited_bytes += sent - self._last_wait[1]
        self._last_wait = (now, sent) if must_wait else None
        if self._waited_bytes < _SAMPLE_BYTES:
            return None
        rate = self._waited_bytes / self._waited_seconds
        self._waited_seconds = 0.0
        self._waited_bytes = 0
        return rate

    def is_capped(self, rate: float) -> bool:
        """Whether this result of :meth:`measure_rate` looks like a limit for each connection of a short link."""
        return self._round_trip < _LONG_SECONDS and CAPPED_RATES[0] <= rate <= CAPPED_RATES[1]


class OfferedLanes:
    """Authenticated lanes that are not in use yet.

    Their numbers begin at a random one, so a late lane of a former connection never becomes a part of the present one.
    """

    def __init__(self) -> None:
        self._lanes: dict[int, Stream] = {}

    def add(self, number: int, lane: socket.socket) -> None:
        self._lanes[number] = open_stream(lane)

    def take(self, first: int, mask: int) -> list[Stream]:
        """Return lane ``first + i`` for each bit ``i`` of the mask, and close the others."""
        numbers = [first + bit for bit in range(mask.bit_length()) if mask >> bit & 1]
        if not self._lanes.keys() >= set(numbers):
            raise ProtocolError("it names a connection that it has not opened")
        taken = [self._lanes.pop(number) for number in numbers]
        self.close()
        return taken

    def close(self) -> None:
        while self._lanes:
            self._lanes.popitem()[1].sock.close()
