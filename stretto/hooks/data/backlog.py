"""Samples that stay untrained in one epoch come first in the next.

A machine chooses among its own samples and a fixed part of the vacant shards. So the machines that begin an epoch
choose different samples, even if one of them has restarted and knows less of the earlier epochs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, cycle, islice
from typing import Any, Final

from ..messages.data import Shortfall

MAX_SAMPLES: Final = 5_000_000
"""Each rank keeps eight bytes for each sample. A longer order is not kept, and so has no backlog."""


@dataclass(frozen=True)
class Backlog:
    """What an epoch inherits.

    Attributes:
        waits: by index, the epochs in a row in which a sample was not trained.
        vacant: the shards that no machine trains.
        owners: the machine of each position in a cycle of the interleaving.
    """

    waits: Mapping[Any, int]
    vacant: frozenset[int]
    owners: Sequence[int]

    def arrange(self, order: Sequence[Any]) -> list[Any]:
        """Return the order in which each shard begins with the samples that have waited longest.

        The shards keep their lengths. The samples that have to give way move to the vacant shards.

        >>> "".join(Backlog({"e": 1, "f": 2}, frozenset([1]), [0, 1]).arrange(list("abcdef")))
        'fcebad'
        """
        present = [machine for machine in self.owners if machine not in self.vacant]
        open_places = list(compress(range(len(order)), cycle(machine in self.vacant for machine in self.owners)))
        arranged = list(order)
        for machine in set(present):
            places = [*_shard(range(len(order)), self.owners, machine), *_shard(open_places, present, machine)]
            samples = sorted((order[at] for at in places), key=lambda index: -self.waits.get(index, 0))
            for at, index in zip(places, samples, strict=True):
                arranged[at] = index
        return arranged


def find_backlog(order: Sequence[Any], former: Backlog | None, shortfall: Shortfall, owners: Sequence[int]) -> Backlog:
    """Return the backlog after an epoch that had this order, and that had inherited ``former``."""
    before = former.waits if former is not None else {}
    gaps = (islice(_shard(order, owners, machine), start, stop) for machine, start, stop in shortfall.gaps)
    return Backlog({index: before.get(index, 0) + 1 for gap in gaps for index in gap}, shortfall.vacant, owners)


def _shard(order: Sequence[Any], owners: Sequence[int], machine: int) -> compress[Any]:
    return compress(order, cycle(owner == machine for owner in owners))
