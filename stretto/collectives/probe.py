"""Moves the bytes of an all-reduce without any arithmetic, so that its time tells the rate of the link."""

from __future__ import annotations

import torch

from stretto.collectives.reduce_scatter import GATHER, SCATTER
from stretto.core import Link


async def probe_all_reduce(link: Link, nbytes: int) -> None:
    """Each agent sends a shard of ``nbytes`` to each other one, twice."""
    shards = torch.zeros(link.size, nbytes // link.size, dtype=torch.uint8)
    others = [(link.rank + distance) % link.size for distance in range(1, link.size)]
    for tag in SCATTER, GATHER:
        arrivals = [link.recv(rank, tag, shards[rank]) for rank in others]
        for rank in others:
            link.send(rank, (shards[link.rank],), tag)
        for arrival in arrivals:
            await arrival
    await link.flush()
