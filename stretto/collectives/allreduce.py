"""All-reduce along any topology.

A topology is a set of trees. Each tree reduces its part of the flat tensor, in pieces. Two coroutines run concurrently,
so that both directions of the network are used:

* :func:`reduce` adds the pieces of the children to its own and sends the sum to the parent. The root turns the sum into
  the mean.
* :func:`~stretto.collectives.broadcast.scatter_down` receives finished pieces directly into the tensor, and forwards
  them to the children.

Children are added in the order of the graph, whichever is faster. So the result depends only on the data and the graph,
and as every piece is finished at one root, all agents get the same bits.

Small tensors use recursive doubling, which needs the fewest messages in sequence. Payloads that cannot be summed
(top-k, quantized) are averaged by :mod:`stretto.collectives.reduce_scatter`.

If several hosts have several agents, those of a host are averaged without compression, and only that mean is
compressed. So a host sends as much as one agent would. The topologies ``auto`` and ``hierarchical`` do that, in
shared memory where they can (:mod:`stretto.collectives.within_host`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from typing import Final, cast

import torch
from torch import Tensor

from stretto.collectives import pipeline as plans
from stretto.collectives import within_host
from stretto.collectives.broadcast import RECEIVES_AHEAD, broadcast, scatter_down
from stretto.collectives.pipeline import PipelinePlan
from stretto.collectives.reduce_scatter import (
    GROUP_SIZE,
    EncodedMean,
    Route,
    direct_route,
    mean_by_shard_owner,
    residual_of_shards,
    route_in_groups,
)
from stretto.collectives.sub_link import SubgroupLink
from stretto.collectives.topologies.auto import Auto, Native
from stretto.collectives.topologies.butterfly import Butterfly
from stretto.collectives.topologies.hierarchical import Hierarchical
from stretto.core import Codec, CodecSlot, CodecState, Link, Message, Network, Strategy, TensorInfo, Topology
from stretto.core.arithmetic import is_finite
from stretto.core.link import AddsArrivals, HasAllReduce, HostMemory
from stretto.errors import UsageError


def add(x: Tensor, y: Tensor) -> None:
    """Add ``y`` to ``x`` in place."""
    x.add_(y)


@dataclass(frozen=True, slots=True)
class ReduceOp:
    """A reduction.

    Attributes:
        combine: ``combine(x, y)`` writes the combination of both into ``x``. The order must not matter.
        scale: factor that the final result is multiplied by.
    """

    combine: Callable[[Tensor, Tensor], object] = add
    scale: float = 1.0

    @property
    def is_sum(self) -> bool:
        """True for sums and means."""
        return self.combine is add

    def finish(self, x: Tensor, out: Tensor) -> None:
        """Write the final result to ``out``, given the reduction ``x`` of all agents. Both may be the same tensor."""
        if self.scale != 1.0:
            torch.mul(x, self.scale, out=out)
        elif out is not x:
            out.copy_(x)


PIECE_NBYTES = 256 << 10
"""Bytes of a piece. Some pieces fit into the cache, so that one can be added while the next is received."""


async def recursive_doubling(link: Link, x: Tensor, op: ReduceOp, out: Tensor) -> None:
    """Reduce ``x`` (1-d) over all agents into ``out``, which may be ``x`` itself; else ``x`` is not modified.

    After round k, every agent has the sum of its group of 2^(k+1) agents. Two partners add the same two sums, and a + b
    = b + a also in floating point, so all agents get the same bits. Agents beyond the largest power of two send their
    tensor to a partner first, and get the result last (Thakur, Rabenseifner and Gropp 2005, section 4.3).

    A tensor is received in pieces, and one is added while the next arrives. Sums are computed in the receive buffer, so
    that a tensor that is still being sent is not modified.
    """
    num_paired = 1 << (link.size.bit_length() - 1)
    rank, extra = link.rank, link.rank + num_paired
    pieces = -(-x.nbytes // PIECE_NBYTES)
    if rank >= num_paired:
        link.send(rank - num_paired, (x,), 0)
        await link.recv(rank - num_paired, 1, out)
        return
    current, buffer = x, torch.empty_like(x) if out is x else out
    if extra < link.size:
        await link.recv(extra, 0, buffer)
        op.combine(buffer, x)
        current, buffer = buffer, x if out is x else torch.empty_like(x)
    distance, tag = 1, 2
    while distance < num_paired:
        partner = rank ^ distance
        send_pieces, receive_pieces = _cut(current, pieces), _cut(buffer, pieces)
        arrivals = [link.recv(partner, tag + i, t) for i, t in enumerate(receive_pieces)]
        for i, t in enumerate(send_pieces):
            link.send(partner, (t,), tag + i)
        for arrival, received, own in zip(arrivals, receive_pieces, send_pieces, strict=True):
            await arrival
            op.combine(received, own)
        await link.flush()
        current, buffer = buffer, torch.empty_like(x) if current is x and out is not x else current
        distance, tag = distance << 1, tag + pieces
    op.finish(current, out)
    if extra < link.size:
        link.send(extra, (out,), 1)
        await link.flush()


def _cut(x: Tensor, pieces: int) -> tuple[Tensor, ...]:
    return x.tensor_split(pieces) if pieces > 1 else (x,)


_LEVELS: Final = "levels"
"""The key under which the state of a codec is kept if the exchange has levels."""


@dataclass(frozen=True)
class AllReduce:
    """Averages over all agents.

    Takes floating-point tensors of any size on the CPU. Sums are computed in the dtype of the tensor.

    Args:
        topology: determines which agent sends to which.
        chunk: bytes of a piece; by default computed from the network.
    """

    topology: Topology
    chunk: int | None = None

    async def mean(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot) -> Tensor:
        """Return the mean of ``x``. Overwrites ``x`` if the codec's payload is the tensor itself.

        Raises:
            PeerLost: an agent that was needed is gone; ``x`` is then undefined.
            UsageError: ``x`` is not floating-point, or the topology is ``native`` and the link has no all-reduce.
            NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
            DamagedPayload: an agent sent a payload that cannot be decoded.
        """
        if link.size == 1:
            return x
        if self._has_levels(link.hosts, codec, codec_slot.like):
            return _decoded(await self._mean_in_levels(link, x, codec, codec_slot), x)
        return _decoded(await self._mean(link, x, codec, codec_slot), x)

    async def mean_apart(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot) -> Tensor | EncodedMean:
        """Return the :meth:`mean` of ``x`` (1-d) in other memory, still encoded if possible. ``x`` stays as it is."""
        if link.size == 1 or codec.summable:
            return await self.mean(link, x.clone(), codec, codec_slot)
        if self._has_levels(link.hosts, codec, codec_slot.like):
            return await self._mean_in_levels(link, x, codec, codec_slot)
        route = self._route(link.hosts, link.rank, codec_slot.like, groups=False)
        return await mean_by_shard_owner(link, x, codec, codec_slot, route)

    def count_shards(self, hosts: tuple[int, ...], codec: Codec, like: TensorInfo) -> int:
        """Return in how many shards each agent on these ``hosts`` encodes its tensor; 0 if that is not what happens."""
        if len(hosts) < 2 or codec.summable or self._has_levels(hosts, codec, like):
            return 0
        return len(self._route(hosts, 0, like, groups=False).shards)

    async def mean_of_encoded(
        self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, payloads: Sequence[Tensor]
    ) -> EncodedMean:
        """Return :meth:`mean_apart` of a tensor like ``x``, from the payloads of its :meth:`count_shards` shards."""
        route = self._route(link.hosts, link.rank, codec_slot.like, groups=False)
        return await mean_by_shard_owner(link, x, codec, codec_slot, route, payloads)

    async def _mean(
        self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, *, groups: bool = False
    ) -> Tensor | EncodedMean:
        """Return the mean of what all agents of the link encode. ``groups``: whether many agents may form groups."""
        like = codec_slot.like
        if not codec.summable:
            route = self._route(link.hosts, link.rank, like, groups=groups)
            return await mean_by_shard_owner(link, x.reshape(-1), codec, codec_slot, route)
        state = codec.init(like) if codec_slot.state is None else codec_slot.state
        payload, state = codec.encode(x, like, state)
        for number in range(codec.passes):
            if number:
                payload, state = codec.next_pass(payload, like, state)
            codec_slot.state = state
            for tensor in payload:
                await self.reduce(link, tensor)
        mean, codec_slot.state = codec.decode(payload, like, state)
        return mean

    def _has_levels(self, hosts: tuple[int, ...], codec: Codec, like: TensorInfo) -> bool:
        """Return whether agents average within their hosts first, or in groups, if they use this codec."""
        if codec.summable and codec.size(like) >= like.numel * like.dtype.itemsize:
            return False  # (without compression the trees of the topology have the levels)
        if 1 < len(set(hosts)) < len(hosts):
            return isinstance(self.topology, Auto | Hierarchical)
        return isinstance(self.topology, Auto) and not codec.summable and len(hosts) > GROUP_SIZE

    async def _mean_in_levels(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot) -> Tensor | EncodedMean:
        """Average within each host. Its first agent compresses that for the other hosts, and passes the result on."""
        like, state = codec_slot.like, codec_slot.state
        if not is_finite(x):  # (the agent that has these values is to get the error, not the first of its host)
            codec.encode(x, like, codec.init(like))
        teams, (inside, across) = _teams(link.hosts), self._levels
        team = next(ranks for ranks in teams if link.rank in ranks)
        if state is not None and not _is_in_levels(state):  # of a checkpoint from before there were levels
            # The first agent keeps a state that does not depend on the shards, such as the factors of lowrank. The
            # residual in that state then counts for a whole host, so the excess is subtracted.
            keeps = codec.summable and link.rank == team[0]
            if (held_back := self.residual(codec, codec_slot, link.hosts)) is not None:
                x = x + (held_back * (1 - keeps * link.size / len(teams))).view(x.shape).to(x.dtype)
            state = {_LEVELS: state if keeps else None}
        here, firsts = SubgroupLink(link, team, Network()), tuple(ranks[0] for ranks in teams)
        mean = x if len(team) == 1 else await _mean_at_first(inside, here, x, getattr(link, "host_memory", None))
        slot, passes_payloads = CodecSlot(like, state and state[_LEVELS]), within_host.can_pass_on_payloads(codec, like)
        result: Tensor | EncodedMean = mean
        if link.rank == team[0]:
            weight, between = len(team) * len(teams) / link.size, SubgroupLink(link, firsts, link.network)
            result = await AllReduce._mean(
                across, between, mean if weight == 1 else mean * weight, codec, slot, groups=True
            )
        codec_slot.state = {_LEVELS: slot.state}
        if not passes_payloads:
            await broadcast(here, mean := _decoded(result, x).contiguous())
            return mean
        if isinstance(result, EncodedMean):
            await within_host.send_payloads(here, result)
            return result
        route = AllReduce._route(across, tuple(link.hosts[rank] for rank in firsts), 0, like, groups=True)
        return await within_host.receive_payloads(here, codec, like, route.shards)

    @property
    def _levels(self) -> tuple[AllReduce, AllReduce]:
        """The all-reduces within a host, and between hosts."""
        if isinstance(self.topology, Hierarchical):
            return replace(self, topology=self.topology.inside), replace(self, topology=self.topology.across)
        return self, self

    def residual(self, codec: Codec, codec_slot: CodecSlot, hosts: tuple[int, ...]) -> Tensor | None:
        """Return the part of this agent's ``x`` that was not sent yet (float32, flat), for agents on these ``hosts``.

        The first agent of a host has that of the whole host.
        """
        like, state = codec_slot.like, codec_slot.state
        if not _is_in_levels(state):
            return self._residual(codec, codec_slot, hosts, groups=False)
        firsts = tuple(hosts[ranks[0]] for ranks in _teams(hosts))
        found = AllReduce._residual(self._levels[1], codec, CodecSlot(like, state[_LEVELS]), firsts, groups=True)
        return None if found is None else found * (len(hosts) / len(firsts))

    def _residual(self, codec: Codec, codec_slot: CodecSlot, hosts: tuple[int, ...], *, groups: bool) -> Tensor | None:
        if codec.summable:
            return None if codec_slot.state is None else codec.residual(codec_slot.like, codec_slot.state)
        return residual_of_shards(codec, codec_slot, self._route(hosts, 0, codec_slot.like, groups=groups).shards)

    def _route(self, hosts: tuple[int, ...], rank: int, like: TensorInfo, *, groups: bool) -> Route:
        if isinstance(self.topology, Native):
            raise UsageError(
                "topology native cannot be used with this codec, because the transport only sums: use topology=auto"
            )
        if groups and isinstance(self.topology, Auto) and len(hosts) > GROUP_SIZE:
            return route_in_groups(len(hosts), rank, like.numel)
        return direct_route(self.topology, hosts, like.numel)

    async def reduce(self, link: Link, x: Tensor, op: ReduceOp | None = None, out: Tensor | None = None) -> None:
        """Replace ``x`` by its mean over agents, or by another reduction ``op``.

        Args:
            out: write the result here instead, and leave ``x`` as it is. It has the shape and dtype of ``x``, and other
                memory. This takes one pass over memory less than a copy that is reduced in place.
        """
        if not x.is_floating_point() and op is None:
            raise UsageError(f"the mean of {x.dtype} is not defined: convert it to a floating dtype first")
        if not x.is_contiguous():
            raise UsageError(f"a tensor of strides {x.stride()} cannot be reduced in place: pass x.contiguous()")
        if link.size == 1 or x.numel() == 0:
            if out is not None:
                out.copy_(x)
            return
        flat = x.view(-1)
        result = flat if out is None else out.view(-1)
        topology, op = self.topology, op or ReduceOp(scale=1 / link.size)
        if x.dtype == torch.float16 and op.is_sum and op.scale != 1.0:  # (the sum may overflow, the mean does not)
            torch.mul(flat, op.scale, out=result)
            flat, op = result, ReduceOp()
        if isinstance(topology, Auto):
            own = hasattr(link, "all_reduce") and op.is_sum  # (isinstance() with a Protocol takes microseconds)
            topology = Native() if own else topology.choose(link.hosts, x.nbytes, link.network)
        if flat is not result and (isinstance(topology, Native) or not op.is_sum):
            flat = result.copy_(flat)
        if isinstance(topology, Native):
            await _transport_all_reduce(link, result, op.scale)
            return
        if isinstance(topology, Butterfly) and topology.sends_whole(link.size, flat.nbytes):
            await recursive_doubling(link, flat, op, result)
            return
        plan = plans.prepare(
            topology,
            link.hosts,
            link.network,
            link.rank,
            flat.numel(),
            flat.element_size(),
            self.chunk,
        )
        results = result.split(plan.sizes)
        pieces = results if flat is result else flat.split(plan.sizes)
        adds = op.is_sum and plan.single_children and hasattr(link, "receive_sum")
        up = reduce_chains if adds else reduce
        await link.gather(up(cast("AddsArrivals", link), plan, pieces, results, op), scatter_down(link, plan, results))
        await link.flush()


def keeps_mean_encoded(strategy: Strategy) -> bool:
    """Whether the communicator keeps the means of this strategy encoded, and decodes them when their round has ended.

    Then a mean may replace what was sent, since the round will not be repeated.
    """
    return isinstance(strategy.exchange, AllReduce) and not strategy.codec.summable


async def _mean_at_first(inside: AllReduce, link: Link, x: Tensor, memory: HostMemory | None) -> Tensor:
    """Return the mean of the agents of one host at rank 0. The others get memory with any values."""
    mean = torch.empty_like(x := x.contiguous())
    if (
        memory is None
        or isinstance(inside.topology, Native)
        or not await within_host.mean_in_shared_memory(link, memory, inside.topology, x.view(-1), mean.view(-1))
    ):
        await inside.reduce(link, x, out=mean)
    return mean


def _decoded(mean: Tensor | EncodedMean, like: Tensor) -> Tensor:
    return mean if isinstance(mean, Tensor) else mean.decode_into(like.new_empty(like.numel())).view(like.shape)


def _is_in_levels(state: CodecState) -> bool:
    return isinstance(state, dict) and _LEVELS in state


@lru_cache(maxsize=16)
def _teams(hosts: tuple[int, ...]) -> tuple[tuple[int, ...], ...]:
    """Return the ranks of each host. If there is only one host, each agent compresses for itself."""
    ranks: dict[int, list[int]] = {}
    for rank, host in enumerate(hosts if len(set(hosts)) > 1 else range(len(hosts))):
        ranks.setdefault(host, []).append(rank)
    return tuple(map(tuple, ranks.values()))


async def reduce(
    link: Link, plan: PipelinePlan, pieces: Sequence[Tensor], results: Sequence[Tensor], op: ReduceOp
) -> None:
    """Reduce the pieces up the trees, into ``results``, which may be the pieces themselves.

    Receives are started in advance, into buffers that stay in cache.
    """
    recv, send, sizes, rank, into = link.recv, link.send, plan.sizes, link.rank, op.combine
    buffers, real, in_place = _allocate_buffers(plan, pieces), not pieces[0].is_meta, pieces is results
    coming = plan.arrivals()
    posted: deque[tuple[Awaitable[Message], Tensor, int]] = deque()
    for slot, (child, piece) in enumerate(islice(coming, plan.ahead)):
        buffer = buffers[sizes[piece]][slot]
        posted.append((recv(child, 2 * piece, buffer), buffer, slot))
    for piece, (parent, children) in zip(plan.up, plan.up_edges, strict=True):
        mine = pieces[piece]
        for _ in children:
            arrival, buffer, slot = posted.popleft()
            await arrival
            if real:
                if in_place:
                    into(mine, buffer)
                else:
                    mine = torch.add(mine, buffer, out=results[piece])
            following = next(coming, None)
            if following is not None:
                child, later = following
                buffer = buffers[sizes[later]][slot]
                posted.append((recv(child, 2 * later, buffer), buffer, slot))
        if parent != rank:
            send(parent, (mine,), 2 * piece)
        else:
            if real:
                op.finish(mine, mine)
            for child in children:
                send(child, (mine,), 2 * piece + 1)


async def reduce_chains(
    link: AddsArrivals, plan: PipelinePlan, pieces: Sequence[Tensor], results: Sequence[Tensor], op: ReduceOp
) -> None:
    """Do the same for sums where no agent has more than one child: the link adds pieces while they arrive."""
    rank, posted = link.rank, deque[Awaitable[Message]]()
    coming = ((piece, edge) for piece, edge in zip(plan.up, plan.up_edges, strict=True) if edge.children)

    def start_next() -> None:
        for piece, (parent, (child,)) in islice(coming, 1):
            scale = op.scale if parent == rank else 1.0
            posted.append(link.receive_sum(child, 2 * piece, pieces[piece], results[piece], scale))

    for _ in range(RECEIVES_AHEAD):
        start_next()
    for piece, (parent, children) in zip(plan.up, plan.up_edges, strict=True):
        if children:
            await posted.popleft()
            start_next()
        if parent != rank:
            link.send(parent, (results[piece] if children else pieces[piece],), 2 * piece)
        for child in children if parent == rank else ():
            link.send(child, (results[piece],), 2 * piece + 1)


def _allocate_buffers(plan: PipelinePlan, pieces: Sequence[Tensor]) -> dict[int, list[Tensor]]:
    """Return ``plan.ahead`` buffers for every size of a piece. Buffers of different sizes share their memory."""
    if not plan.ahead:
        return {}
    largest = max(plan.sizes)
    slots = torch.empty(plan.ahead, largest, dtype=pieces[0].dtype, device=pieces[0].device).unbind()
    return {size: [slot[:size] if size < largest else slot for slot in slots] for size in set(plan.sizes)}


async def _transport_all_reduce(link: Link, flat: Tensor, scale: float) -> None:
    if not isinstance(link, HasAllReduce):
        raise UsageError(
            f"topology native needs a transport with its own all-reduce (shm, c10d), but agent {link.rank} uses "
            f"{type(link).__name__}: use topology=auto"
        )
    await link.all_reduce(flat, scale)
