"""Sums gradients that the agents have encoded themselves, as tiles (:mod:`stretto.hooks.shared.tiles`).

Each agent owns some tiles of a bucket. It receives these from all others, adds them in the order of the ranks, encodes
the sum, and sends that to all. So values are rounded twice with any number of agents, and all get the same bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final

import torch
from torch import Tensor

from stretto.collectives.reduce_scatter import GATHER, SCATTER
from stretto.core import Link, native
from stretto.hooks.shared.rounding import TileCodec
from stretto.hooks.shared.tiles import TILE_NUMEL, TileBucket, Tiles, divide, lay_out

_MIN_SHARD_BYTES: Final = 1 << 14


async def sum_tiles(link: Link, raw: Tensor, bucket: TileBucket, turn: int) -> Tensor:
    """Return the sum of ``raw`` (uint8) in new memory. ``turn`` rotates the owners, since shards differ in size."""
    if link.size == 1:
        return raw.clone()
    out = torch.empty_like(raw)
    shards = {(number + turn) % link.size: shard for number, shard in enumerate(_find_shards(bucket, link.size))}
    others = [(link.rank + distance) % link.size for distance in range(1, link.size)]
    own = shards.get(link.rank)
    summands = {rank: link.recv(rank, SCATTER) for rank in others if own is not None}
    sums = []
    for owner in others:
        if (shard := shards.get(owner)) is not None:
            sums.append(link.recv(owner, GATHER, out[shard.start : shard.stop]))
            link.send(owner, (raw[shard.start : shard.stop],), SCATTER)
    if own is not None:
        span = slice(own.start, own.stop)
        payloads = [raw[span] if r == link.rank else (await summands.pop(r)).payload[0] for r in range(link.size)]
        add_payloads(payloads, own, out[span])
        del payloads
        for rank in others:
            link.send(rank, (out[span],), GATHER)
    for arrival in sums:
        await arrival
    await link.flush()
    return out


@lru_cache(maxsize=1024)
def _find_shards(bucket: TileBucket, agents: int) -> list[TileBucket]:
    count = min(agents, -(-sum(bucket.sizes) // _MIN_SHARD_BYTES))
    return list(lay_out(filter(None, divide(bucket.tiles, count)), bucket.precision))


def add_payloads(payloads: Sequence[Tensor], bucket: TileBucket, out: Tensor) -> None:
    """Write the encoded sum of two or more payloads into ``out``."""
    precision = bucket.precision
    codec = TileCodec(precision, native.library())
    batches = [batch for tiles in bucket.tiles for batch in _fit_into_cache(tiles)]
    sizes = [precision.count_bytes(tiles) for tiles in batches]
    for tiles, result, first, *others in zip(batches, *(x.split(sizes) for x in (out, *payloads)), strict=True):
        if precision.rounds(tiles):
            codec.decode(first, tiles, total := torch.empty(tiles.numel, dtype=torch.float32))
            for other in others:
                codec.add(other, tiles, total)
            codec.encode(total, tiles, result)
        else:
            total = first.view(codec.dtype)
            for other in others:
                total = torch.add(total, other.view(codec.dtype), out=result.view(codec.dtype))


def _fit_into_cache(tiles: Tiles) -> list[Tiles]:
    most = max(1, TILE_NUMEL // tiles.tile_numel)
    return [replace(tiles, count=min(most, tiles.count - start)) for start in range(0, tiles.count, most)]
