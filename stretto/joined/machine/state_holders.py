"""Which ranks of a script hold which buffers and optimizer state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from stretto.hooks.messages.rounds import Order, ReadState, StateTensor, WriteState
from stretto.hooks.script.history.loop_tensors import OF_RANK
from stretto.joined.protocol.layout import Slot


def find_replicas(holders: Mapping[Slot, Sequence[int]]) -> list[list[int]]:
    """Return the groups of ranks that train the same slots: one group with DDP, and one for each shard with FSDP."""
    groups: dict[frozenset[Slot], list[int]] = {}
    for rank in sorted({rank for ranks in holders.values() for rank in ranks}):
        groups.setdefault(frozenset(slot for slot, ranks in holders.items() if rank in ranks), []).append(rank)
    return list(groups.values())


class StateHolders:
    """The first rank of each group of ``replicas`` offers its tensors, and all its ranks get the result.

    The other ranks offer only the states of their own loops.
    """

    def __init__(self, by_rank: Mapping[int, Sequence[StateTensor]], replicas: Sequence[Sequence[int]]) -> None:
        self._replicas = replicas
        self._holders: dict[str, int] = {}
        self.offered: list[StateTensor] = []
        for number, ranks in enumerate(replicas):
            for rank in ranks:
                own = (x for x in by_rank.get(rank, ()) if rank == ranks[0] or f"{OF_RANK}{rank} " in x.name)
                named = [replace(x, name=f"{number} {x.name}") for x in own]
                self.offered += named
                self._holders |= {x.name: rank for x in named}

    def orders(self, offsets: Mapping[str, int], *, writes: bool) -> dict[int, Order]:
        orders: dict[int, Order] = {}
        for number, ranks in enumerate(self._replicas):
            names = [name for name in offsets if name.startswith(f"{number} ")]
            for rank in ranks:
                own = (name for name in names if not writes or self._holders.get(name, ranks[0]) == rank)
                places = {name.partition(" ")[2]: offsets[name] for name in own}
                if places or not writes:
                    orders[rank] = WriteState(places) if writes else ReadState(places)
        return orders
