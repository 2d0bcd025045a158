"""What the agents of one host pass to their first agent, which exchanges for all of them, and what they get back.

The first agent reads the tensors of the others where they are, in shared memory. It adds them in the order of the
topology, so the mean has the bits of an all-reduce over sockets.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

from stretto.collectives.reduce_scatter import EncodedMean, OwnedShard
from stretto.collectives.topologies.auto import Auto
from stretto.collectives.topologies.base import Trees
from stretto.collectives.topologies.butterfly import Butterfly
from stretto.core import Codec, Link, TensorInfo, Topology
from stretto.core.link import HostMemory
from stretto.errors import UsageError

_CACHED_NUMEL: Final = 1 << 17
"""Elements of all agents that are added at a time, so that their partial sums stay in the cache."""


async def mean_in_shared_memory(link: Link, memory: HostMemory, topology: Topology, x: Tensor, out: Tensor) -> bool:
    """Write the mean of ``x`` (1-d) into the ``out`` of rank 0. Return False at all ranks if it cannot read some ``x``.

    Raises:
        PeerLost: an agent is gone; ``out`` is then undefined.
    """
    if link.rank:
        location, nothing = memory.share(x), torch.empty(0, dtype=torch.int64)
        link.send(0, (nothing if location is None else location,))
        is_read = bool((await link.recv(0)).payload[0])
        link.send(0, (nothing,))
        return is_read
    others, tensors = range(1, link.size), [x]
    for (place,) in [(await link.recv(rank)).payload for rank in others]:
        with suppress(UsageError):  # (a sandbox may forbid it)
            tensors += [memory.open(place, x.dtype)] if len(place) else []
    if is_read := [one.shape for one in tensors] == [x.shape] * link.size:
        chosen = topology.choose(link.hosts, x.nbytes, link.network) if isinstance(topology, Auto) else topology
        _average(tensors, chosen, link.hosts, out)
    for rank in others:
        link.send(rank, (torch.tensor([is_read], dtype=torch.uint8),))
    for rank in others:  # An agent that has left the round meanwhile may have changed its tensor. It does not answer.
        await link.recv(rank)
    return is_read


def _average(tensors: Sequence[Tensor], topology: Topology, hosts: tuple[int, ...], out: Tensor) -> None:
    """Compute what :meth:`stretto.collectives.AllReduce.reduce` computes."""
    graph, scale = Trees.of(topology.graph(hosts)), 1 / len(tensors)
    roles = [graph.roles(rank) for rank in range(len(tensors))]
    doubles = isinstance(topology, Butterfly) and topology.sends_whole(len(tensors), out.nbytes)
    scales_first = out.dtype == torch.float16
    for tree in range(graph.trees):
        span = slice(len(out) * tree // graph.trees, len(out) * (tree + 1) // graph.trees)
        root, children = graph.root(tree), [of_rank[tree].children for of_rank in roles]
        for mean, *parts in zip(*(x[span].split(_CACHED_NUMEL) for x in (out, *tensors)), strict=True):
            terms = [x * scale for x in parts] if scales_first else parts
            total = _sum_by_doubling(terms) if doubles else _sum_of_tree(terms, children, root)
            torch.mul(total, 1.0 if scales_first else scale, out=mean)


def _sum_of_tree(terms: Sequence[Tensor], children: Sequence[Sequence[int]], root: int) -> Tensor:
    return sum((_sum_of_tree(terms, children, child) for child in children[root]), terms[root])


def _sum_by_doubling(terms: Sequence[Tensor]) -> Tensor:
    paired = 1 << (len(terms).bit_length() - 1)
    sums = [sum(terms[rank + paired :: paired], terms[rank]) for rank in range(paired)]
    while len(sums) > 1:
        sums = list(map(torch.add, sums[::2], sums[1::2], strict=False))
    return sums[0]


def can_pass_on_payloads(codec: Codec, like: TensorInfo) -> bool:
    """Whether an agent that has encoded nothing can decode a mean. It lacks the state, if the codec has any."""
    return not codec.summable and codec.init(like.part(0, min(1, like.numel), 0)) is None


async def send_payloads(link: Link, mean: EncodedMean) -> None:
    """Send the payloads of rank 0 to all others."""
    for _, payload, _, _ in sorted(mean.shards, key=lambda entry: entry[0].start):
        for rank in range(1, link.size):
            link.send(rank, payload)
    await link.flush()


async def receive_payloads(link: Link, codec: Codec, like: TensorInfo, shards: Sequence[OwnedShard]) -> EncodedMean:
    """Return the mean that rank 0 has passed to :func:`send_payloads`."""
    infos = [like.part(shard.start, shard.stop, i) for i, shard in enumerate(shards)]
    payloads = [(await arrival).payload for arrival in [link.recv(0) for _ in shards]]
    return EncodedMean(codec, [(*entry, None) for entry in zip(shards, payloads, infos, strict=True)])
