"""Which ranks of a script hold which buffers and optimizer state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from stretto.hooks.messages.rounds import Order, ReadState, StateTensor, WriteState
from stretto.joined.protocol.layout import Slot


def find_replicas(holders: Mapping[Slot, Sequence[int]]) -> list[list[int]]:
    """Return the groups of ranks that train the same slots: one group with DDP, and one for each shard with FSDP."""
    groups: dict[frozenset[Slot], list[int]] = {}
    for rank in sorted({rank for ranks in holders.values() for rank in ranks}):
        groups.setdefault(frozenset(slot for slot, ranks in holders.items() if rank in ranks), []).append(rank)
    return list(groups.values())


class StateHolders:
    """The first rank of each group of ``replicas`` offers its tensors, and all its ranks get the result."""

    def __init__(self, by_rank: Mapping[int, Sequence[StateTensor]], replicas: Sequence[Sequence[int]]) -> None:
        self._replicas = replicas
        self.offered = [
            replace(x, name=f"{number} {x.name}") for number, ranks in enumerate(replicas) for x in by_rank[ranks[0]]
        ]

    def orders(self, offsets: Mapping[str, int], *, writes: bool) -> dict[int, Order]:
        orders: dict[int, Order] = {}
        for number, ranks in enumerate(self._replicas):
            own = {name.partition(" ")[2]: at for name, at in offsets.items() if name.startswith(f"{number} ")}
            orders |= {ranks[0]: WriteState(own)} if writes else dict.fromkeys(ranks, ReadState(own))
        return orders
