"""The last line about the data: how it was divided, and how much of it the shared weights have."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from stretto.joined.protocol.ledger import Ledger, Mark, Shard

_HARMFUL: Final = 0.03


class Tally(NamedTuple):
    """A sample counts once in each epoch. It is missed if its share is not trained as far as the furthest one."""

    trained: int
    repeated: int
    missed: int


def count(ledger: Ledger, parts: Sequence[int], finished: Collection[int]) -> Tally:
    """Add up the shares.

    Args:
        parts: of the data, one for each machine.
        finished: the machines whose scripts have reached their own end without lagging. They miss nothing beyond it.
    """
    shards = [ledger.shards.get(machine, Shard()) for machine in range(len(parts))]
    ahead = max(range(len(parts)), key=lambda machine: _progress(shards[machine], parts[machine]))
    furthest, missed = shards[ahead], 0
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


def describe(ledger: Ledger, parts: Sequence[int], finished: Collection[int], *, has_own_data: bool) -> str:
    """Return the line. The arguments are those of :func:`count`."""
    if ledger.first is None:
        how = "had its own data" if has_own_data else "drew its own batches"
        return f"no loader was divided: each machine {how}, and no samples were counted"
    trained, repeated, missed = count(ledger, parts, finished)
    how = "equally" if len(set(parts)) == 1 else ":".join(map(str, parts))
    is_exact = ledger.is_exact and (ledger.is_regular or not (repeated or missed))
    is_exact &= len(ledger.shards) == len(parts)  # (else the size of a share is extrapolated)
    return (
        f"{ledger.first.loader} was divided {how}; up to the last exchange, {trained:,} {ledger.first.unit} were "
        f"trained, {repeated:,} repeated and {missed:,} missed{'' if is_exact else ', by a rough estimate'}"
    )


def warn_of_untrained(part: float, remedy: str) -> str:
    """Return a warning if this part of the data is large; else nothing."""
    if part <= _HARMFUL:
        return ""
    return f"{part:.0%} of the data stayed untrained, so the model may be worse than on one machine. {remedy}"
