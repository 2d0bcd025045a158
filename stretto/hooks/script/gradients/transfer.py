"""One all-reduce of one rank: which bytes it writes, sends, adds and reads.

Two members swap their buckets, and each adds both. With more, each owns a shard of every bucket: it gets the others'
values of that shard, adds them, and sends the encoded sum to all. So values are quantized at most twice with any number
of members. Sums follow the order of the members, and all get the same bits.

The rank's own gradients stay as they are until :meth:`Transfer.read`, so a failure loses none of its samples.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, Protocol

from torch import Tensor

from ...encoding import decode, encode
from ...messages.gradients import Gradients, HeldSum, SumPlan
from ...messages.transfers import Arrived, Begin, Range, Request, Routes, Send, SendEarly, SendOffer
from ...shared.quantization import Sections
from ...shared.tiles import Tiles, divide

_MIN_SHARD_BYTES: Final = 1 << 14


class Summand(Protocol):
    """What a rank adds to an all-reduce. ``tiles`` has those of each bucket."""

    tiles: tuple[Tiles, ...]

    def write(self, bucket: int, out: Sections) -> None: ...

    def add(self, bucket: int, tiles: Tiles, summands: Sequence[Sections], out: Sections) -> None:
        """Encode the sum of some tiles of a bucket."""

    def read(self, summands: Sequence[Sequence[Sections]], factor: float) -> None:
        """Overwrite the gradients with the sum of each bucket's summands, times ``factor``."""


class Port(Protocol):
    """The way to the communicator. Neither method waits for it."""

    def send(self, requests: Sequence[Request]) -> None: ...
    def receive(self) -> list[Arrived]: ...


class Places:
    """Where the parts of an all-reduce lie in a rank's memory, and where they travel.

    Attributes:
        own: the sections of each of the rank's buckets.
        result: the summands of each bucket, once all parts have arrived.
        shards: for each bucket, the tiles that this rank adds up, and their summands. Its own one takes the sum.
    """

    def __init__(self, tiles: tuple[Tiles, ...], plan: SumPlan, memory: Tensor) -> None:
        self._precision = plan.precision
        self._memory = memory
        self._position = plan.position
        self._members = range(len(plan.labels))
        self._others = [position for position in self._members if position != plan.position]
        self._end = 0
        self.routes = Routes(plan.labels, plan.position, [], [], [], [])
        self.own: list[Sections] = []
        self.result: list[list[Sections]] = []
        self.shards: list[tuple[Tiles, list[Sections]]] = []
        for number, bucket in enumerate(tiles):
            start = self._allocate(bucket)
            self.own.append(self._view(plan.precision.locate(bucket, start=start)))
            if len(self._members) <= 2:
                self._swap(bucket, start)
            else:
                self._scatter(bucket, start, number)
        assert self._end <= len(memory)

    def _swap(self, bucket: Tiles, start: int) -> None:
        starts = [start if position == self._position else self._allocate(bucket) for position in self._members]
        nbytes = self._precision.count_bytes(bucket)
        self.routes.sent.append([[other, start, start + nbytes] for other in self._others])
        self.routes.received.append([[other, starts[other], starts[other] + nbytes] for other in self._others])
        self.result.append([self._view(self._precision.locate(bucket, start=at)) for at in starts])

    def _scatter(self, bucket: Tiles, start: int, turn: int) -> None:
        """``turn`` rotates the owners, since shards differ in size."""
        size = len(self._members)
        count = min(size, -(-self._precision.count_bytes(bucket) // _MIN_SHARD_BYTES))
        parts = [*divide(bucket, count), *[slice(0, 0)] * (size - count)]
        shards = [self._precision.locate(bucket, parts[(owner + turn) % size], start) for owner in self._members]
        tiles = bucket[parts[(self._position + turn) % size]]
        summands = [
            shards[position]
            if position == self._position
            else self._precision.locate(tiles, start=self._allocate(tiles))
            for position in self._members
        ]
        self.routes.sent.append(self._list_ranges(shards))
        self.routes.received.append(self._list_ranges(summands))
        self.routes.sent_sums.append(self._list_ranges([shards[self._position]] * size))
        self.routes.received_sums.append(self._list_ranges(shards))
        self.shards.append((tiles, [*map(self._view, summands)]))
        self.result.append([self.own[-1]])

    def _allocate(self, tiles: Tiles) -> int:
        start = self._end
        self._end += self._precision.count_bytes(tiles)
        return start

    def _view(self, sections: Sequence[slice]) -> Sections:
        return [self._memory[section] for section in sections]

    def _list_ranges(self, by_member: Sequence[Sequence[slice]]) -> list[Range]:
        """Each member begins with its successor, so that they do not all send to the same one."""
        others = sorted(self._others, key=lambda other: other < self._position)
        return [[other, x.start, x.stop] for other in others for x in by_member[other] if x.start < x.stop]


class Transfer:
    """The all-reduce with this ``number`` in its plan. Without a port, there is nothing to send or to add.

    Attributes:
        written: how many buckets are.
        offers: those of all members, by machine, once all parts are here.
        attachments: what has come with them.
        early: the others' attachments, once :meth:`send_early` has got them.
        is_certain: whether they are everywhere.
    """

    def __init__(self, plan: SumPlan, number: int, summand: Summand, places: Places, port: Port | None) -> None:
        self.plan = plan
        self.number = number
        self.summand = summand
        self._places = places
        self._port = port
        self._requests: list[Request] = [Begin(plan.number)]
        self._arrived = Arrived(plan.number, is_over=port is None, offers=[] if port is None else None)
        self._added = 0
        self.written = 0
        self.offers: dict[int, Gradients] = {}
        self.attachments: list[bytes] = []
        self.early: list[bytes] | None = None
        self.may_send_early = port is not None
        self.is_certain = False
        self.flush()

    def write_next(self) -> None:
        """Encode the next bucket. It leaves with the next :meth:`flush`."""
        self.summand.write(self.written, self._places.own[self.written])
        self._requests.append(Send(self.written))
        self.written += 1

    def flush(self) -> None:
        """Send what is written, and add the shards that have arrived."""
        while self._port is not None:
            if self._requests:
                self._port.send(self._requests)
                self._requests = []
            for arrived in self._port.receive():
                if arrived.plan == self.plan.number and arrived.early is not None:
                    self.early = arrived.early
                elif arrived.plan == self.plan.number:
                    self._arrived = arrived
            if self._added >= min(self._arrived.buckets, self.written, len(self._places.shards)):
                return
            tiles, summands = self._places.shards[self._added]
            if tiles:
                self.summand.add(self._added, tiles, summands, summands[self.plan.position])
            self._requests.append(Send(self._added, is_sum=True))
            self._added += 1

    def write_rest(self) -> None:
        """Encode all further buckets. The last one waits for the offer."""
        while self.written < len(self._places.own):
            self.flush()
            self.write_next()

    def send_early(self, attachment: bytes) -> Iterator[None]:
        """Send it ahead of the gradients, and yield whenever the communicator must be waited for."""
        self.may_send_early = False
        self._requests.append(SendEarly(attachment))
        self.flush()
        while self.early is None and not self._arrived.is_over:
            yield None
            self.flush()

    def finish(self, offer: Gradients, attachment: bytes) -> Iterator[None]:
        """Send the offer, and yield whenever the communicator must be waited for."""
        if self._port is not None:
            self._requests.append(SendOffer(encode(replace(offer, order=(), measures=None)), attachment))
        self.flush()
        while not self._arrived.is_over:
            yield None
            self.flush()
        if (texts := self._arrived.offers) is not None:
            others = [*map(decode, texts)]
            self.attachments = [attachment, *(self._arrived.attachments or ())]
            offers = [*others[: self.plan.position], offer, *others[self.plan.position :]]
            self.offers = dict(zip(self.plan.machines, offers, strict=False))
        self.is_certain = self._arrived.is_certain

    @property
    def held(self) -> HeldSum | None:
        """The sum, if all its parts are here."""
        plan = self.plan
        return HeldSum(plan.number, self.number, plan.precision, plan.summands) if self.offers else None

    def read(self, factor: float) -> None:
        self.summand.read(self._places.result, factor)
