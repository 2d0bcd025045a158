"""Counts how much of the divided epochs the shared weights have."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from stretto.hooks.messages.data import Reading
from stretto.joined.protocol.ledger import Ledger, Mark, Shard


class Tally(NamedTuple):
    """A sample counts once in each epoch. It is missed if its shard is not trained as far as the furthest one."""

    trained: int
    repeated: int
    missed: int


class EpochTally(NamedTuple):
    """The count at the end of a run. ``reading`` names the loader and its unit; None if no loader was divided."""

    reading: Reading | None
    samples: Tally = Tally(0, 0, 0)
    is_exact: bool = True

    @property
    def missed_fraction(self) -> float:
        return self.samples.missed / max(1, self.samples.trained + self.samples.missed)


def count(ledger: Ledger, parts: Sequence[int], finished: Collection[int]) -> Tally:
    """Add up the shards.

    Args:
        parts: the relative sizes of the shards, one for each machine.
        finished: the machines whose scripts have reached their own end without lagging. They miss nothing beyond it.
    """
    shards = [ledger.shards.get(machine, Shard()) for machine in range(len(parts))]
    ahead = max(range(len(parts)), key=lambda machine: _progress(shards[machine], parts[machine]))
    furthest = shards[ahead]
    missed = 0
    epoch, position = _read_until(furthest)
    for machine, shard in enumerate(shards):
        size = shard.size or furthest.size * parts[machine] // parts[ahead]
        scale = size / furthest.size if furthest.size else parts[machine] / parts[ahead]
        end = shard.reader.mark if machine in finished else Mark(epoch, round(position * scale))
        missed += shard.missed + (shard.mark or ledger.beginning(size)).distance_to(end, size)
    return Tally(sum(shard.trained for shard in shards), sum(shard.repeated for shard in shards), missed)


def _read_until(shard: Shard) -> Mark:
    return max(shard.mark or Mark(), shard.reader.mark)


def _progress(shard: Shard, part: int) -> tuple[int, float]:
    epoch, position = _read_until(shard)
    return epoch, position / part


def is_exact(ledger: Ledger, machines: int, tally: Tally) -> bool:
    if len(ledger.shards) != machines:  # The size of a shard is extrapolated.
        return False
    return ledger.is_exact and (ledger.is_regular or not (tally.repeated or tally.missed))
