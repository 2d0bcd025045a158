"""How far the run has trained each shard of the data, whichever scripts have done it.

A script counts its epochs and samples from its own start. When it first reports, it is placed in the epochs of the
run. It leaves out trained samples only if that place is certain.
"""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from stretto.hooks.messages.data import DataOrder, Reading, Shortfall

_KEPT_EPOCHS: Final = 16
_KEPT_GAPS: Final = 16


class Mark(NamedTuple):
    """A place in a shard."""

    epoch: int = 0
    position: int = 0

    def distance_to(self, later: Mark, size: int) -> int:
        """Return the positions in between, if each epoch has this size. An unknown size is 0."""
        distance = (later.epoch - self.epoch) * max(size, self.position) + later.position - self.position
        return distance if later > self else 0


class Reader(Struct, frozen=True, kw_only=True, array_like=True):
    """The script that has a shard now.

    Attributes:
        is_fresh: whether it has begun with the weights that the run began with, and so counts epochs as the run does.
        offset: the run's epoch minus its own. None until it is placed.
        is_guessed: whether that offset may be wrong.
        mark, trained: from its latest reading.
        ends_early: whether that was at the end of a shortened epoch.
        may_skip: False if the script before it failed there, perhaps because it needs ``len(loader)`` batches.
    """

    is_fresh: bool = False
    offset: int | None = None
    is_guessed: bool = False
    mark: Mark = Mark()
    trained: int = 0
    ends_early: bool = False
    may_skip: bool = True


class Shard(Struct, frozen=True, kw_only=True, array_like=True):
    """One machine's part of the data.

    Attributes:
        mark: the shared weights have nothing that lies beyond it. None until a script has read the shard.
        size: in the latest epoch; 0 if that is not known.
        trained, missed: the positions before the mark that the shared weights have, and lack.
        repeated: how often a position before the mark was trained.
        gaps: the start and the stop of the latest missed positions.
    """

    mark: Mark | None = None
    size: int = 0
    trained: int = 0
    repeated: int = 0
    missed: int = 0
    reader: Reader = Reader()
    gaps: tuple[tuple[Mark, Mark], ...] = ()


class Ledger(Struct, frozen=True, kw_only=True):
    """The position of the run in its data.

    Attributes:
        first: the run's first reading, with the position at which it began. None while no loader is divided.
        origins: checksums of the weights with which the first scripts began.
        orders: the digest and the seed of the order, for the last epochs.
        is_regular: see :class:`Reading`.
        is_exact: whether all scripts had the run's orders and units, at certain places.
        vacant: the shards without a running script.
        rearranged: the latest epoch that began with a backlog. A script that starts in it cannot know its order.
        taken_over: by shard, the latest such epoch in which the shard was vacant.
    """

    shards: dict[int, Shard] = {}
    first: Reading | None = None
    origins: tuple[int, ...] = ()
    orders: dict[int, tuple[str, int | None]] = {}
    is_regular: bool = True
    is_exact: bool = True
    vacant: frozenset[int] = frozenset()
    rearranged: int = -1
    taken_over: dict[int, int] = {}

    def beginning(self, size: int) -> Mark:
        """Return where the run began in a shard of this size."""
        first = self.first or Reading()
        return Mark(first.epoch, first.position * size // first.size if first.size else first.position)


def commit(
    ledger: Ledger, readings: Mapping[int, Reading | None], started: Mapping[int, list[int]], counted: Collection[int]
) -> Ledger:
    """Return the ledger after a round.

    Args:
        readings: by machine.
        started: for each script that reports for the first time, the checksums of its initial weights.
        counted: the machines whose steps since their last committed report are in the shared weights.
    """
    if not ledger.origins:
        ledger = replace(ledger, origins=tuple(sorted(set(map(origin_of, started.values())))))
    is_beginning = ledger.first is None
    entered = []
    for machine, reading in sorted(readings.items()):
        shard = ledger.shards.get(machine, Shard())
        if machine in started:
            is_fresh = origin_of(started[machine]) in ledger.origins
            shard = replace(shard, reader=Reader(is_fresh=is_fresh, may_skip=not shard.reader.ends_early))
        if reading is not None:
            if shard.reader.offset is None:
                shard = _begin(shard, reading) if is_beginning else _place(ledger, shard, reading)
                shard = _give_up(shard, ledger.taken_over.get(machine, 0), reading.size)
                entered.append((shard.mark or Mark()).epoch)
            shard = _advance(shard, reading, is_counted=machine in counted)
            ledger = _note(ledger, shard.reader, reading)
        ledger = replace(ledger, shards=ledger.shards | {machine: shard})
    return replace(ledger, is_exact=ledger.is_exact and all(epoch > ledger.rearranged for epoch in entered))


def order_for(ledger: Ledger, machine: int) -> DataOrder | None:
    """Return what the script of a machine must know, once its first report is committed."""
    shard = ledger.shards.get(machine, Shard())
    reader = shard.reader
    if reader.offset is None or shard.mark is None or not ledger.is_regular:
        return None
    if reader.is_guessed:
        _, seed = ledger.orders.get(reader.mark.epoch, ("", None))
        return None if seed is None else DataOrder(epoch=reader.mark.epoch - reader.offset, seed=seed)
    if reader.mark >= shard.mark or not reader.may_skip:
        return None
    return DataOrder(epoch=shard.mark.epoch - reader.offset, position=shard.mark.position)


def shortfall_for(ledger: Ledger, machine: int) -> Shortfall | None:
    """Return what stays untrained in the epoch of a machine's script. A script that lags will train its rest itself."""
    own = ledger.shards.get(machine, Shard())
    if own.reader.offset is None or own.reader.is_guessed or not ledger.is_regular:
        return None
    epoch = own.reader.mark.epoch
    gaps = list[tuple[int, int, int | None]]()
    vacant = set[int]()
    for number in sorted(ledger.shards.keys() | ledger.vacant):
        shard = ledger.shards.get(number, Shard())
        mark = shard.mark or ledger.beginning(own.size)
        if number in ledger.vacant and number != machine and mark.epoch <= epoch:
            vacant.add(number)
        for start, stop in (*shard.gaps, (mark, Mark(epoch + 1) if number in vacant else shard.reader.mark)):
            if (first := max(start, Mark(epoch))) < min(stop, Mark(epoch + 1)):
                gaps.append((number, first.position, stop.position if stop.epoch == epoch else None))
    if not gaps or (own.mark or Mark()).epoch > epoch:  # (an earlier script has begun the next epoch)
        return None
    return Shortfall(epoch=epoch - own.reader.offset, gaps=tuple(gaps), vacant=frozenset(vacant))


def origin_of(checksums: list[int]) -> int:
    return zlib.crc32(repr(sorted(checksums)).encode())


def _start_of(reading: Reading) -> Mark:
    return Mark(reading.epoch, reading.position - reading.trained)


def _begin(shard: Shard, reading: Reading) -> Shard:
    return replace(shard, mark=_start_of(reading), reader=Reader(offset=0, mark=_start_of(reading)))


def _place(ledger: Ledger, shard: Shard, reading: Reading) -> Shard:
    mark = shard.mark or ledger.beginning(reading.size)
    found = reading.epoch if shard.reader.is_fresh else _find_epoch(ledger, reading)
    is_between = 0 < shard.size <= mark.position and _start_of(reading).position <= 0
    epoch = mark.epoch + is_between if found is None else found
    start = Mark(epoch, _start_of(reading).position)
    reader = replace(shard.reader, offset=epoch - reading.epoch, is_guessed=found is None, mark=start)
    return replace(shard, mark=mark, reader=reader)


def _give_up(shard: Shard, epoch: int, size: int) -> Shard:
    """Continue with this epoch at the earliest. Other machines have made up for what the earlier ones lack."""
    if shard.mark is None or shard.mark.epoch >= epoch or shard.reader.is_guessed:
        return shard
    return replace(shard, mark=Mark(epoch), missed=shard.missed + shard.mark.distance_to(Mark(epoch), size))


def _find_epoch(ledger: Ledger, reading: Reading) -> int | None:
    """Recognize an epoch by its order. A script that restores no generator resumes any epoch with the first order."""
    if ledger.first is not None and reading.order == ledger.first.order:
        return ledger.first.epoch if reading.resumes_first_epoch else None
    epochs = [epoch for epoch, (order, _) in ledger.orders.items() if order == reading.order]
    return epochs[0] if len(epochs) == 1 else None


def _advance(shard: Shard, reading: Reading, *, is_counted: bool) -> Shard:
    before = shard.reader
    mark = shard.mark or Mark()
    now = Mark(reading.epoch + (before.offset or 0), reading.position)
    count = reading.trained - before.trained
    ends_early = reading.is_shortened and reading.position == reading.size
    reader = replace(before, mark=now, trained=reading.trained, ends_early=ends_early)
    shard = replace(shard, size=reading.size or shard.size, reader=reader)
    if not is_counted:
        return shard
    covered = count if before.mark == mark else mark.distance_to(now, shard.size)
    new = count if before.mark >= mark else min(count, covered)
    return replace(
        shard,
        mark=max(mark, now),
        trained=shard.trained + new,
        repeated=shard.repeated + count - new,
        missed=shard.missed + max(0, covered - new),
        gaps=(*shard.gaps, (mark, before.mark))[-_KEPT_GAPS:] if before.mark > mark else shard.gaps,
    )


def _note(ledger: Ledger, reader: Reader, reading: Reading) -> Ledger:
    first = ledger.first or dataclasses.replace(reading, position=_start_of(reading).position)
    orders = dict(ledger.orders)
    epoch = reader.mark.epoch
    is_known = reading.order == first.order or any(reading.order == order for order, _ in orders.values())
    if reading.order and not (reader.is_guessed and is_known):
        orders.setdefault(epoch, (reading.order, reading.seed))
    has_order = not reading.order or epoch not in orders or reading.order == orders[epoch][0]
    if reading.has_backlog and epoch > ledger.rearranged:
        ledger = replace(ledger, rearranged=epoch, taken_over=ledger.taken_over | dict.fromkeys(ledger.vacant, epoch))
    return replace(
        ledger,
        first=first,
        orders=dict(sorted(orders.items())[-_KEPT_EPOCHS:]),
        is_regular=ledger.is_regular and reading.is_regular,
        is_exact=ledger.is_exact and has_order and not reader.is_guessed and reading.unit == first.unit,
    )
