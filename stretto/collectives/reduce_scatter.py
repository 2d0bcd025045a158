"""Averages payloads that cannot be summed: each shard of the tensor has an owner, which decodes and averages.

1. The flat tensor is divided into shards, each owned by the root of one of the topology's trees. With a ring, a
   butterfly or ``auto``, every agent owns a shard; with a star or a tree one agent owns everything, with a double tree
   two agents do.
2. Every agent encodes each shard and sends it directly to its owner.
3. The owner decodes all payloads, adds them in float32 in the order of ranks, and encodes the mean.
4. It sends that to all agents. All, including the owner, decode the same bytes.

So values are encoded twice. An agent has separate codec states for the shards that it sends and for the means of shards
that it owns.

With many agents that would take too many small messages. Then they form groups (:func:`route_in_groups`), and each
shard has an owner in each group. These owners form a tree. Each one averages what its group and its children send, and
encodes that for its parent. The payload of the root is passed down as it is, so all agents still decode the same bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final

import torch
from torch import Tensor

from stretto.collectives.topologies.auto import Auto
from stretto.collectives.topologies.base import Trees
from stretto.collectives.topologies.ring import Ring
from stretto.core import Codec, CodecSlot, CodecState, Link, Payload, TensorInfo, Topology
from stretto.core.tensor_info import derive_seed

SCATTER, GATHER = 0, 1
_SEED_OF_MEAN: Final = 1
"""Gives the owner other random numbers for the mean than for its own part of it."""
GROUP_SIZE: Final = 16
"""Agents of a group; the last group takes the rest too."""
_CHILDREN: Final = 4
"""Children of an owner. More would take longer to receive, and fewer would encode values more often."""


@dataclass(frozen=True, slots=True)
class OwnedShard:
    """The elements from ``start`` to ``stop``, which the agent ``owner`` averages."""

    owner: int
    start: int
    stop: int


@lru_cache(maxsize=128)
def shards_of(topology: Topology, hosts: tuple[int, ...], numel: int) -> tuple[OwnedShard, ...]:
    """Return the non-empty shards of ``numel`` elements."""
    graph = Trees.of((Ring() if isinstance(topology, Auto) else topology).graph(hosts))
    edges = [numel * tree // graph.trees for tree in range(graph.trees + 1)]
    shards = (OwnedShard(graph.root(tree), edges[tree], edges[tree + 1]) for tree in range(graph.trees))
    return tuple(part for part in shards if part.start < part.stop)


@dataclass(frozen=True, slots=True)
class Route:
    """With whom one agent exchanges.

    Attributes:
        shards: the shards, each with the owner to which this agent sends it.
        sources: for the shards that it owns: the ranks that send, itself too, each with the number of agents whose mean
            it sends.
        parent: where it sends the means of these shards; None if they are the means of all agents.
    """

    shards: tuple[OwnedShard, ...]
    sources: tuple[tuple[int, int], ...]
    parent: int | None = None

    @property
    def count(self) -> int:
        """The number of agents that it averages."""
        return sum(count for _, count in self.sources)


def direct_route(topology: Topology, hosts: tuple[int, ...], numel: int) -> Route:
    """Return the route on which every agent sends to the roots of the topology."""
    return Route(shards_of(topology, hosts, numel), tuple((rank, 1) for rank in range(len(hosts))))


@lru_cache(maxsize=1024)
def route_in_groups(size: int, rank: int, numel: int) -> Route:
    """Return the route of one of ``size`` agents that form groups. Fewer than two groups' agents are one group.

    >>> route = route_in_groups(10_000, 18, 1600)
    >>> route.shards[2], len(route.sources), route.parent, route_in_groups(10_000, 2, 1600).count
    (OwnedShard(owner=18, start=200, stop=300), 20, 2, 10000)
    """
    width = min(size, GROUP_SIZE)
    groups = size // width
    group = min(rank // width, groups - 1)
    first, place = group * width, rank - group * width
    below = [width] * (groups - 1) + [width + size % width]
    members = range(first, first + below[group])
    for child in range(groups - 1, 0, -1):
        below[(child - 1) // _CHILDREN] += below[child]
    children = range(_CHILDREN * group + 1, min(groups, _CHILDREN * (group + 1) + 1))
    return Route(
        tuple(replace(shard, owner=first + shard.owner) for shard in _equal_shards(width, numel)),
        (*((member, 1) for member in members), *((child * width + place, below[child]) for child in children)),
        (group - 1) // _CHILDREN * width + place if group else None,
    )


def _equal_shards(count: int, numel: int) -> list[OwnedShard]:
    shards = (OwnedShard(i, numel * i // count, numel * (i + 1) // count) for i in range(count))
    return [shard for shard in shards if shard.start < shard.stop]


@dataclass(frozen=True, slots=True)
class EncodedMean:
    """A mean as the owners of its shards have encoded it. It takes only the memory of their payloads."""

    codec: Codec
    shards: Sequence[tuple[OwnedShard, Payload, TensorInfo, CodecState]]

    def decode_into(self, out: Tensor) -> Tensor:
        """Write the mean into ``out`` (1-d), and return that.

        Raises:
            DamagedPayload: an owner sent a payload that cannot be decoded.
        """
        for shard, payload, like, state in self.shards:
            _decode_into(self.codec, payload, like, state, out[shard.start : shard.stop])
        return out


async def mean_by_shard_owner(
    link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, route: Route, ready: Sequence[Tensor] = ()
) -> EncodedMean:
    """Return the mean of ``x`` (1-d) over agents. ``ready``: the payload of each shard, if ``x`` is encoded already."""
    shards = route.shards
    infos = [codec_slot.like.part(p.start, p.stop, i) for i, p in enumerate(shards)]
    if codec_slot.state is None:
        codec_slot.state = _initial_state(codec, infos, route, link.rank)
    sending, means = list(codec_slot.state["sending"]), dict(codec_slot.state["means"])
    # The children of an owner get the mean first, because they pass it on.
    others = [r for r, _ in sorted(route.sources, key=lambda source: -source[1]) if r != link.rank]
    own_shards = [i for i, p in enumerate(shards) if p.owner == link.rank]
    # (The receives name no memory: the transport allocates it when a payload arrives.)
    scattered = {(i, r): link.recv(r, 2 * i + SCATTER) for i in own_shards for r in others}
    senders = [route.parent if p.owner == link.rank else p.owner for p in shards]
    gathered = {i: link.recv(sender, 2 * i + GATHER) for i, sender in enumerate(senders) if sender is not None}
    own = {}
    for i, p in enumerate(shards):
        if ready:
            payload: Payload = (ready[i],)
        else:
            payload, sending[i] = codec.encode(x[p.start : p.stop], infos[i], sending[i])
        if p.owner == link.rank:
            own[i] = payload
        else:
            link.send(p.owner, payload, 2 * i + SCATTER)
        del payload
    codec_slot.state = {**codec_slot.state, "sending": sending}
    encoded = []
    for i in own_shards:
        # Many buckets wait here at the same time, so none holds more than payloads meanwhile.
        payloads = [own.pop(i) if r == link.rank else (await scattered.pop((i, r))).payload for r, _ in route.sources]
        total = x.new_zeros(infos[i].numel, dtype=torch.float32)
        for _, count in route.sources:
            _add_decoded(codec, payloads.pop(0), infos[i], sending[i], total, count)
        total /= route.count
        mean_info = replace(infos[i], local_seed=derive_seed(infos[i].local_seed, _SEED_OF_MEAN))
        encoded_mean, means[str(i)] = codec.encode(total, mean_info, means[str(i)])
        del total
        codec_slot.state = {**codec_slot.state, "means": dict(means)}
        if route.parent is not None:
            link.send(route.parent, encoded_mean, 2 * i + SCATTER)
            encoded_mean = (await gathered.pop(i)).payload
        for r in others:
            link.send(r, encoded_mean, 2 * i + GATHER)
        encoded.append((shards[i], encoded_mean, infos[i], means[str(i)]))
    for i, arrival in gathered.items():
        encoded.append((shards[i], (await arrival).payload, infos[i], sending[i]))
    await link.flush()
    return EncodedMean(codec, encoded)


def _decode_into(codec: Codec, payload: Payload, like: TensorInfo, state: CodecState, out: Tensor) -> None:
    if hasattr(codec, "decode_into"):
        codec.decode_into(payload, like, state, out, adds=False)
    else:
        out.copy_(codec.decode(payload, like, state)[0])


def _add_decoded(codec: Codec, payload: Payload, like: TensorInfo, state: CodecState, out: Tensor, count: int) -> None:
    if hasattr(codec, "decode_into") and count == 1:
        codec.decode_into(payload, like, state, out, adds=True)
    else:
        out.add_(codec.decode(payload, like, state)[0], alpha=count)


def residual_of_shards(codec: Codec, codec_slot: CodecSlot, shards: Sequence[OwnedShard]) -> Tensor | None:
    """Return the sum of all residuals of this agent (float32, flat).

    Those of means that it owns are multiplied by the number of agents in the mean, because they concern the mean, not
    one agent's part.
    """
    if codec_slot.state is None:
        return None
    held = [(i, state, 1) for i, state in enumerate(codec_slot.state["sending"])]
    held += [(int(i), state, codec_slot.state["size"]) for i, state in codec_slot.state["means"].items()]
    out: Tensor | None = None
    for i, state, times in held:
        residual = codec.residual(codec_slot.like.part(shards[i].start, shards[i].stop, i), state)
        if residual is not None:
            out = torch.zeros(codec_slot.like.numel) if out is None else out
            out[shards[i].start : shards[i].stop].add_(residual, alpha=times)
    return out


def _initial_state(codec: Codec, infos: Sequence[TensorInfo], route: Route, rank: int) -> dict[str, Any]:
    return {
        "size": route.count,
        "sending": [codec.init(like) for like in infos],
        "means": {str(i): codec.init(infos[i]) for i, p in enumerate(route.shards) if p.owner == rank},
    }
