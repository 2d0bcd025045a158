"""One stream of bytes over several TCP connections, its *lanes*.

A connection carries at most its buffer in each round trip. With Linux's defaults, that is about 200 Mbit/s at 100 ms,
and a container cannot raise the limit. So a stream that comes near the limit gets further lanes on the same route.

The stream is cut into stripes of equal size, which take the lanes in turn. Both ends compute the lane from the position
in the stream. So the bytes need no header and no copy, and stay in order.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Final

from stretto.errors import ProtocolError

LANES: Final = 8
STRIPE_BYTES: Final = 128 << 10
"""More than a reader takes ahead, so the reader learns of the lanes before the stream leaves the first one."""
_LONG_SECONDS: Final = 0.005
"""With a shorter round trip, one connection carries all that a core can encrypt."""
_CROWDED_BYTES: Final = 768 << 10
"""In one round trip. A connection stalls at two or three times as much, and new lanes take time to open."""


class Stripes:
    """One direction of a stream, which is striped from position ``start`` on."""

    def __init__(self, lanes: Sequence[socket.socket], start: int = 0) -> None:
        self.lanes, self._start = lanes, start

    def at(self, position: int) -> tuple[socket.socket, int | None]:
        """Return the lane of this byte, and the bytes until the next lane begins; None if there is no other lane."""
        if len(self.lanes) == 1:
            return self.lanes[0], None
        stripe, offset = divmod(position - self._start, STRIPE_BYTES)
        return self.lanes[stripe % len(self.lanes)], STRIPE_BYTES - offset


class Gauge:
    """Tells when a connection with a ``round_trip`` of so many seconds needs further lanes."""

    def __init__(self, round_trip: float) -> None:
        self._round_trip = round_trip
        self._time, self._sent, self._received = 0.0, 0, 0

    def is_crowded(self, now: float, sent: int, received: int) -> bool:
        """Call it whenever the connection has moved bytes, with the totals so far."""
        if self._round_trip < _LONG_SECONDS or (trips := (now - self._time) / self._round_trip) < 2:
            return False
        moved = max(sent - self._sent, received - self._received)
        self._time, self._sent, self._received = now, sent, received
        return moved >= trips * _CROWDED_BYTES


class OfferedLanes:
    """Authenticated lanes that are not in use yet.

    Their numbers begin at a random one, so a late lane of a former connection never becomes a part of the present one.
    """

    def __init__(self) -> None:
        self._lanes: dict[int, socket.socket] = {}

    def add(self, number: int, lane: socket.socket) -> None:
        lane.setblocking(False)
        self._lanes[number] = lane

    def take(self, first: int, mask: int) -> list[socket.socket]:
        """Return lane ``first + i`` for each bit ``i`` of the mask, and close the others."""
        numbers = [first + bit for bit in range(mask.bit_length()) if mask >> bit & 1]
        if not self._lanes.keys() >= set(numbers):
            raise ProtocolError("it names a connection that it has not opened")
        taken = [self._lanes.pop(number) for number in numbers]
        self.close()
        return taken

    def close(self) -> None:
        while self._lanes:
            self._lanes.popitem()[1].close()
