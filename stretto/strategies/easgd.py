"""Elastic averaging SGD (EASGD): agents keep their own weights, and are pulled towards a shared center, and it to them.

``easgd`` is synchronous and uses an all-reduce. ``async_easgd`` works as follows (Zhang, Choromanska, LeCun: Deep
learning with Elastic Averaging SGD, NeurIPS 2015, arXiv 1412.6651, algorithm 1). Every few steps, an agent computes e =
alpha (x - c) from its own x and the current center c, and then

    x -= e        c += e

In the paper, a master holds c. Here, c is divided into shards and rank r holds shard r, so that all agents carry a part
of the traffic, and no agent is more important than others. An agent sends each owner the corresponding shard of x. The
owner computes e, adds it to its shard and answers with e. It never waits for another agent, so there is no deadlock.

With a lossy codec, e is computed from the decoded x, and both sides apply what the payload of e decodes to. So the sum
over agents and center does not change, whatever is lost and in whatever order requests arrive.

All tensors are relative to the last synchronized weights, so the center starts at zero. It is discarded when the world
changes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.collectives.allreduce import AllReduce
from stretto.collectives.reduce_scatter import OwnedShard, shards_of
from stretto.collectives.topologies.auto import Auto
from stretto.collectives.topologies.ring import Ring
from stretto.core import Codec, CodecSlot, Link, PeerAveragingPlan, Strategy, Topology
from stretto.core.registry import call_text, parse_or_check, register
from stretto.core.tensor_info import derive_seed
from stretto.errors import UsageError
from stretto.strategies.outer_optimizers import Nesterov
from stretto.strategies.peer_averaging import (
    check_decodable_alone,
    encode_decode,
    record_samples_only,
    request,
    serve_requests,
)
from stretto.strategies.schedules import Every
from stretto.strategies.weight_updates import ElasticPull

_SEED_OF_ANSWERS: Final = 1
"""Gives an owner other random numbers for its answers than for its requests."""


@register("elastic", kind="mixing")
@dataclass(frozen=True)
class Elastic:
    """Pull this agent and the center towards each other, by the fraction ``alpha`` of their difference.

    An agent sends (n-1)/n of its tensor in each call, and the same amount in answers to others.
    """

    alpha: float = 0.1
    kind: ClassVar[str] = "mixing"

    def __post_init__(self) -> None:
        if not 0 < self.alpha < 1:
            raise UsageError(f"alpha={self.alpha} must be above 0 and below 1; 0.9 / number of agents is usual")

    async def mix(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, clock: int) -> Tensor:
        """Return ``x``, moved towards the center.

        Raises:
            PeerLost: the owner of a shard is gone.
            NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
            UsageError: the codec only supports means of all agents.
        """
        state = _state(link, codec, codec_slot)
        out = x.clone()
        shards = enumerate(_shards(link, codec_slot))
        await link.gather(
            *(self._exchange_shard(link, out[p.start : p.stop], p, i, codec, codec_slot, state) for i, p in shards)
        )
        return out

    async def _exchange_shard(
        self,
        link: Link,
        x: Tensor,
        shard: OwnedShard,
        number: int,
        codec: Codec,
        codec_slot: CodecSlot,
        state: dict[str, Any],
    ) -> None:
        if shard.owner == link.rank:
            force = (x - state["centre"]).mul_(self.alpha)
            state["centre"] = state["centre"] + force
        else:
            like, key = codec_slot.like.part(shard.start, shard.stop, number), str(number)
            payload, _, state["sending"][key] = encode_decode(
                x, codec, like, state["sending"].get(key) or codec.init(like)
            )
            answer = await request(link, shard.owner, payload, state["asked"])
            force, _ = codec.decode(answer, like, state["sending"][key])
        x.sub_(force)

    async def serve(self, link: Link, codec: Codec, codec_slot: CodecSlot) -> None:
        """Answer requests for this agent's shard of the center, and move the shard by the opposite amount.

        Raises:
            PeerLost: no other agent is left.
            DamagedPayload: an agent sent a payload that cannot be decoded.
        """
        own_shards = [(i, p) for i, p in enumerate(_shards(link, codec_slot)) if p.owner == link.rank]
        if link.size == 1 or not own_shards:
            return
        number, shard = own_shards[0]
        shard_info = codec_slot.like.part(shard.start, shard.stop, number)
        answer_info = replace(shard_info, local_seed=derive_seed(shard_info.local_seed, _SEED_OF_ANSWERS))
        codec_state = codec.init(answer_info)
        while True:
            request = await serve_requests(link)
            state = _state(link, codec, codec_slot)
            x, codec_state = codec.decode(request.payload, shard_info, codec_state)
            payload, force, codec_state = encode_decode(
                (x - state["centre"]).mul_(self.alpha), codec, answer_info, codec_state
            )
            request.answer(link, payload, state["answered"])
            state["centre"] = state["centre"] + force

    def take_pending(self, codec_slot: CodecSlot) -> Tensor | None:
        """Return None: each call applies all its changes, so none are pending."""
        return None


def _shards(link: Link, codec_slot: CodecSlot) -> tuple[OwnedShard, ...]:
    return shards_of(Ring(), link.hosts, codec_slot.like.numel)


def _state(link: Link, codec: Codec, codec_slot: CodecSlot) -> dict[str, Any]:
    """Return the state that ``mix`` and ``serve`` share: this agent's shard of the center, codec states, and request
    counts.
    """
    if codec_slot.state is None:
        check_decodable_alone(codec, "elastic")
        size = sum(p.stop - p.start for p in _shards(link, codec_slot) if p.owner == link.rank)
        centre = torch.zeros(size, dtype=codec_slot.like.dtype)
        codec_slot.state = {"centre": centre, "sending": {}, "asked": {}, "answered": {}}
    state: dict[str, Any] = codec_slot.state
    return state


@register("easgd", kind="strategy")
def easgd(
    every: int = 10,
    alpha: float = 0.1,
    beta: float = 0.9,
    *,
    topology: Topology | str = Auto(),  # noqa: B008
    codec: Codec | str = Identity(),  # noqa: B008
) -> Strategy:
    """Every `every` batches, agents move the fraction `alpha` toward a center, which moves ``beta`` toward their mean.

    Both movements start from the previous positions. The rho of the paper is alpha / lr. But a strategy does not know
    the learning rate, which may change at every step and has another meaning in Adam. So the product is the parameter,
    as it is what the paper tunes: beta = 0.9, and alpha = beta / number of agents. With alpha = beta = 1, both exchange
    places: the center becomes the mean of all agents, and each agent continues from the previous center.

    Agents exchange their difference to the center by an all-reduce, and wait for each other.

    If an agent fails, its updates that had not moved the center yet are lost. Other agents train its samples; the
    survivors keep their weights and the center. A joining agent starts at the center.

    Bytes: 2 * (n - 1) / n * S / every

    When: agents should explore different weights around a common center

    Zhang, Choromanska, LeCun: Deep learning with Elastic Averaging SGD, NeurIPS 2015 (arXiv 1412.6651), equations 5, 6.

    Raises:
        UsageError: ``every`` is below 1, or ``alpha`` or ``beta`` is not above 0 and at most 1.

    >>> str(easgd(16, 0.225))
    'easgd(16, 0.225)'
    """
    chosen_topology: Topology = parse_or_check(topology, "topology")
    chosen_codec: Codec = parse_or_check(codec, "codec")
    values = {"every": every, "alpha": alpha, "beta": beta, "topology": chosen_topology, "codec": chosen_codec}
    text = call_text(easgd, values)
    for name, rate in ("alpha", alpha), ("beta", beta):
        if not 0 < rate <= 1:
            raise UsageError(f"{text}: {name} must be above 0 and at most 1; alpha 0.1 and beta 0.9 are usual")
    return Strategy(
        signal="pseudo_gradient",
        schedule=Every(every),
        exchange=AllReduce(chosen_topology),
        codec=chosen_codec,
        outer=Nesterov(beta, 0.0),
        landing=ElasticPull(alpha),
        text=text,
    )


@register("async_easgd", kind="strategy")
def async_easgd(
    every: int = 10,
    alpha: float = 0.1,
    *,
    settle: int = 16,
    codec: Codec | str = Identity(),  # noqa: B008
) -> Strategy:
    """Every `every` batches, an agent and a shared center are pulled toward each other; no agent waits for another.

    An agent sends its difference to the last synchronized weights, one shard to each other agent, which holds that
    shard of the center and answers with the change: (n-1)/n of the model in each direction. The center may have changed
    by other agents since this agent's last call. In the paper, alpha is 0.9 / number of agents.

    Before a checkpoint, when an agent joins, on request, and at the end, all agents take the mean of their weights, and
    the center is reset to it. Every ``settle`` batches, agents agree on which samples are trained, so no agent gets
    more than ``settle`` batches ahead.

    If an agent fails, its updates that had not moved the center yet are lost. Averaging pauses until the survivors have
    resynchronized. They then continue with the mean of their weights. The center has lost a shard, so it is reset to
    that mean. Other agents train the samples that the failed agent trained since the agents last agreed on their
    progress.

    Bytes: 2 * (n - 1) / n * S / every

    When: you would use easgd, but agents have different speeds or latency varies

    Zhang, Choromanska, LeCun: Deep learning with Elastic Averaging SGD, NeurIPS 2015 (arXiv 1412.6651), algorithm 1.

    Raises:
        UsageError: ``every`` is below 1, ``alpha`` not between 0 and 1, or the codec only supports means of all agents.

    >>> str(async_easgd(alpha=0.2))
    'async_easgd(alpha=0.2)'
    """
    chosen_codec: Codec = parse_or_check(codec, "codec")
    text = call_text(async_easgd, {"every": every, "alpha": alpha, "settle": settle, "codec": chosen_codec})
    check_decodable_alone(chosen_codec, text)
    return record_samples_only(settle, chosen_codec, PeerAveragingPlan(Every(every), Elastic(alpha), behind=True), text)
