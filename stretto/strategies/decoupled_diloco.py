"""Decoupled DiLoCo: the outer step starts as soon as a quorum of agents has arrived, and includes late agents in the
next.

In the paper (Douillard et al.: Decoupled DiLoCo for resilient distributed pre-training, 2026, arXiv 2604.21428),
learners train independently and send their updates to a synchronizer. It merges them when a minimum quorum has arrived
and a grace period is over, weighted by tokens. Here the shared center is divided into shards, and rank r is the
synchronizer of shard r, so that all agents carry a part of the traffic. The definition of the grace period and the
treatment of late agents are our own.

Rounds. The k-th call of an agent belongs to round k. It sends each owner its pseudo-gradient for that shard, d = x -
base, where base is the center c as the agent last received it, and waits for all answers. An owner finishes round k
when all agents have arrived, or when a quorum has arrived and a grace period has
passed (in the first round, the time since the first arrival). Then it computes

    m = mean(pseudo-gradients of round k, and late ones of earlier rounds)        c += step of the outer optimizer for m

and sends c to the waiting agents, which continue from there. All agents train the same number of batches between two
calls, so a plain mean is also the mean over samples.

Late agents. An agent that arrives after its round has finished gets the current c at once, and its pseudo-gradient is
used in the next round. As every agent makes every call, all arrive at each round sooner or later, and every waiting
agent gets an answer. So there is no deadlock, whatever the quorum.

Full synchronization. It discards the center, so ``take_pending`` is called before. Owners add late pseudo-gradients
that are not merged yet to their own x. Agents that arrive later are told to keep their pseudo-gradient, and continue
from c + d. So the mean over all x contains each pseudo-gradient exactly once.

Lossy codecs. An owner does not send c, but the difference to what the agent knows of it, which the owner stores for
each agent. So errors of one answer are corrected by the next (as in EF21, Richtarik et al. 2021, arXiv 2106.05203), and
base is the same at both ends. Each answer is encoded with a new codec state, because a residual in the codec would be
sent twice.

All tensors are relative to the last synchronized weights, so the center starts at zero.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.collectives.reduce_scatter import OwnedShard, shards_of
from stretto.collectives.topologies.ring import Ring
from stretto.core import Codec, CodecSlot, Link, PeerAveragingPlan, Strategy, TensorInfo
from stretto.core.registry import call_text, parse_or_check, register
from stretto.core.tensor_info import derive_seed
from stretto.errors import UsageError
from stretto.strategies.outer_optimizers import Nesterov
from stretto.strategies.peer_averaging import (
    Request,
    check_decodable_alone,
    encode_decode,
    record_samples_only,
    request,
    serve_requests,
)
from stretto.strategies.schedules import Every

_SEED_OF_ANSWERS: Final = 1
"""Gives an owner other random numbers for its answers than for its requests."""
_BACKOFF: Final = 1.1
"""Factor between two polling intervals, so that the end of a round is noticed at most 10% late."""


@register("quorum", kind="mixing")
@dataclass(frozen=True)
class Quorum:
    """Nesterov steps with the mean pseudo-gradient of at least the fraction ``quorum`` of the agents.

    An agent sends (n-1)/n of its tensor in each call, and the same amount in answers. It stores two tensors: the center
    as it knows it, and for its own shard what every agent knows of it.
    """

    quorum: float = 0.5
    grace: float = 0.1
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    kind: ClassVar[str] = "mixing"

    def __post_init__(self) -> None:
        if not 0 < self.quorum <= 1:
            raise UsageError(
                f"quorum={self.quorum} must be a fraction of the agents, above 0 and at most 1, such as 0.5"
            )
        if not 0 <= self.grace < math.inf:
            raise UsageError(f"grace={self.grace} must be a fraction of a round's duration, from 0 on, such as 0.1")
        Nesterov(self.outer_lr, self.outer_momentum)

    async def mix(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, clock: int) -> Tensor:
        """Return the center after this agent's round, or the current one if that round has finished already.

        Raises:
            PeerLost: the owner of a shard is gone.
            NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
            UsageError: the codec only supports means of all agents.
        """
        state = _state(link, codec, codec_slot)
        state["visits"] += 1
        state["settled"] = False
        out: Tensor = x - state["base"]
        shards = enumerate(_shards(link, codec_slot))
        await link.gather(
            *(self._exchange_shard(link, out[p.start : p.stop], p, i, codec, codec_slot) for i, p in shards)
        )
        await self._finish_own_shard(link, out, state)
        return out.add_(state["base"])

    async def _exchange_shard(
        self, link: Link, pseudo_gradient: Tensor, shard: OwnedShard, number: int, codec: Codec, codec_slot: CodecSlot
    ) -> None:
        """Send ``pseudo_gradient`` to the owner of ``shard`` and set it to zero, unless the owner tells this agent to
        keep it.
        """
        state = codec_slot.state
        if shard.owner == link.rank:
            await self._add_pseudo_gradient(
                link, link.rank, pseudo_gradient.clone(), state["visits"], codec, codec_slot
            )
            return
        like, key = codec_slot.like.part(shard.start, shard.stop, number), str(number)
        before = state["sending"].get(key) or codec.init(like)
        payload, _, after = encode_decode(pseudo_gradient.clone(), codec, like, before)
        state["sending"][key] = after
        keep, *answer = await request(link, shard.owner, payload, state["asked"])
        change, _ = codec.decode(tuple(answer), like, after)
        state["base"][shard.start : shard.stop] += change
        if keep:
            state["sending"][key] = before
        else:
            pseudo_gradient.zero_()

    async def _finish_own_shard(self, link: Link, out: Tensor, state: dict[str, Any]) -> None:
        """Wait until the round of this agent's own shard has finished. It is rarely the last one."""
        mine, pause = slice(*state["mine"]), link.network.delay
        while mine.start < mine.stop and state["closed"] < state["visits"]:
            await link.sleep(pause)
            pause *= _BACKOFF
        state["base"][mine] = state["centre"]
        out[mine] = 0

    async def serve(self, link: Link, codec: Codec, codec_slot: CodecSlot) -> None:
        """Receive pseudo-gradients for this agent's shard of the center, and answer with the center.

        Each agent has at most one open request, so one coroutine per agent ensures that none waits for another's grace
        period.

        Raises:
            PeerLost: no other agent is left.
            DamagedPayload: an agent sent a payload that cannot be decoded.
        """
        if any(p.owner == link.rank for p in _shards(link, codec_slot)):
            await link.gather(*(self._answer_requests(link, codec, codec_slot) for _ in range(link.size - 1)))

    async def _answer_requests(self, link: Link, codec: Codec, codec_slot: CodecSlot) -> None:
        while True:
            request = await serve_requests(link)
            state = _state(link, codec, codec_slot)
            like = _own_shard_info(link, codec_slot)
            pseudo_gradient, _ = codec.decode(request.payload, like, codec.init(like))
            if state["settled"] and request.number <= state["closed"]:
                _send_centre(link, request.sender, request.number, codec, codec_slot, keep=True)
            else:
                await self._add_pseudo_gradient(
                    link, request.sender, pseudo_gradient, request.number, codec, codec_slot
                )

    async def _add_pseudo_gradient(
        self, link: Link, rank: int, pseudo_gradient: Tensor, number: int, codec: Codec, codec_slot: CodecSlot
    ) -> None:
        """Add it to the round with this ``number``, or if that has finished to the next one.

        The agent that completes the quorum waits for the grace period, and then finishes the round.
        """
        state = codec_slot.state
        if number <= state["closed"]:
            state["late"].append(pseudo_gradient)
            if rank != link.rank:
                _send_centre(link, rank, number, codec, codec_slot)
            return
        state["open"][rank] = pseudo_gradient
        now = link.now()
        state["since"] = now if state["since"] is None else state["since"]
        if len(state["open"]) == self._quorum_size(link.size) < link.size:
            await link.sleep(max(0.0, self.grace * (now - state["since"])))
        elif len(state["open"]) < link.size:
            return
        if state["closed"] < number:
            self._finish_round(link, codec, codec_slot)

    def _finish_round(self, link: Link, codec: Codec, codec_slot: CodecSlot) -> None:
        state = codec_slot.state
        pseudo_gradients, state["open"] = dict(sorted(state["open"].items())), {}
        late, state["late"] = state["late"], []
        mean = torch.stack([*pseudo_gradients.values(), *late]).mean(0)
        step, state["outer"] = Nesterov(self.outer_lr, self.outer_momentum).update(mean, state["outer"])
        state["centre"] = state["centre"] + step
        state["closed"], state["since"] = state["closed"] + 1, link.now()
        for rank in pseudo_gradients:
            if rank != link.rank:
                _send_centre(link, rank, state["closed"], codec, codec_slot)

    def _quorum_size(self, size: int) -> int:
        """Return the number of agents in a quorum. The small constant removes floating-point errors."""
        return math.ceil(self.quorum * size - 1e-9)

    def take_pending(self, codec_slot: CodecSlot) -> Tensor | None:
        """Return late pseudo-gradients of this agent's shard that no round has merged, to be added to its tensor.

        From now on, late agents keep theirs. Call it between two calls of ``mix``, before a full synchronization.
        """
        if codec_slot.state is None:
            return None
        codec_slot.state["settled"] = True
        late, codec_slot.state["late"] = codec_slot.state["late"], []
        if not late:
            return None
        owed = torch.zeros(codec_slot.like.numel, dtype=codec_slot.like.dtype)
        owed[slice(*codec_slot.state["mine"])] = torch.stack(late).sum(0)
        return owed


def _shards(link: Link, codec_slot: CodecSlot) -> tuple[OwnedShard, ...]:
    return shards_of(Ring(), link.hosts, codec_slot.like.numel)


def _own_shard_info(link: Link, codec_slot: CodecSlot) -> TensorInfo:
    """Describe this agent's shard of the center, in the same way as the agents that send pseudo-gradients for it."""
    number, shard = next((i, p) for i, p in enumerate(_shards(link, codec_slot)) if p.owner == link.rank)
    return codec_slot.like.part(shard.start, shard.stop, number)


def _send_centre(
    link: Link, rank: int, number: int, codec: Codec, codec_slot: CodecSlot, *, keep: bool = False
) -> None:
    """Answer a request with the difference between the center and what ``rank`` knows of it.

    Args:
        keep: tells the agent that its pseudo-gradient was not used.
    """
    state, like = codec_slot.state, _own_shard_info(link, codec_slot)
    answer_info = replace(like, local_seed=derive_seed(like.local_seed, _SEED_OF_ANSWERS, rank, number))
    known = state["given"].get(rank, torch.zeros_like(state["centre"]))
    payload, change, _ = encode_decode(state["centre"] - known, codec, answer_info, codec.init(answer_info))
    state["given"][rank] = known + change
    Request(rank, number, ()).answer(link, (torch.tensor([keep]), *payload), state["answered"])


def _state(link: Link, codec: Codec, codec_slot: CodecSlot) -> dict[str, Any]:
    """Return the state that ``mix`` and ``serve`` share.

    ``mine`` is the range of this agent's shard. ``closed`` is the number of rounds finished there, the last at time
    ``since``. ``open`` has the pseudo-gradients of the next round by rank, ``late`` those of earlier rounds. ``given``
    is what each agent knows of the shard.
    """
    if codec_slot.state is None:
        check_decodable_alone(codec, "quorum")
        mine = next(([p.start, p.stop] for p in _shards(link, codec_slot) if p.owner == link.rank), [0, 0])
        calls_state = {
            "visits": 0,
            "base": torch.zeros(codec_slot.like.numel, dtype=codec_slot.like.dtype),
            "sending": {},
            "asked": {},
        }
        centre = torch.zeros(mine[1] - mine[0], dtype=codec_slot.like.dtype)
        shard_state = {"mine": mine, "centre": centre, "outer": None, "closed": 0, "since": None, "settled": False}
        codec_slot.state = {**calls_state, **shard_state, "open": {}, "late": [], "given": {}, "answered": {}}
    state: dict[str, Any] = codec_slot.state
    return state


@register("decoupled_diloco", kind="strategy")
def decoupled_diloco(
    every: int = 64,
    quorum: float = 0.5,
    grace: float = 0.1,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    *,
    settle: int | None = None,
    codec: Codec | str = Identity(),  # noqa: B008
) -> Strategy:
    """Like `diloco`, but the outer step does not wait for all agents, only for the fraction `quorum`.

    When the quorum has arrived, a round stays open for a grace period, but it ends at once when all agents have
    arrived. Agents that arrive later continue with the current center, and their pseudo-gradient is used in the next
    round. With ``quorum=1``, this is ``diloco``.

    An agent sends its pseudo-gradient relative to the center that it knows, one shard to each other agent, and receives
    the changes of the center: (n-1)/n of the model in each direction. The center may be as many rounds old as the agent
    is late.

    Every ``settle`` batches (by default ``2 * every``), agents agree on which samples are trained, so no agent gets
    much more than ``settle`` batches ahead. A temporary straggler delays nobody. A permanent straggler delays everyone,
    because all agents train the same number of batches. Before a checkpoint, when an agent joins, on request, and at
    the end, all agents take the mean of their weights, and the center and the outer momentum are reset.

    If an agent fails, its updates that the center had not merged are lost, and so are late updates that others had sent
    to it. Rounds fail until the survivors have resynchronized: until then each keeps its own weights, then they
    continue with the mean, which joining agents also get. Other agents train the samples that the failed agent trained
    since the agents last agreed on their progress.

    Bytes: 2 * (n - 1) / n * S / every

    When: the network is slow, and agents are sometimes slow or stop for a while

    Douillard et al.: Decoupled DiLoCo for resilient distributed pre-training, 2026 (arXiv 2604.21428). The agents are
    the paper's learners, and they share the work of its synchronizer.

    Raises:
        UsageError: ``every`` is below 1, ``quorum`` not above 0 and at most 1, ``grace`` below 0, ``settle`` below
            ``every``, an outer rate is invalid, or the codec only supports means of all agents.

    >>> str(decoupled_diloco(32, 0.75, codec="int8"))
    'decoupled_diloco(32, 0.75, codec=int8)'
    """
    chosen_codec: Codec = parse_or_check(codec, "codec")
    rates = {"quorum": quorum, "grace": grace, "outer_lr": outer_lr, "outer_momentum": outer_momentum}
    text = call_text(decoupled_diloco, {"every": every, **rates, "settle": settle, "codec": chosen_codec})
    check_decodable_alone(chosen_codec, text)
    beside = PeerAveragingPlan(Every(every), Quorum(quorum, grace, outer_lr, outer_momentum))
    between = 2 * every if settle is None else settle
    if between < every:
        raise UsageError(
            f"{text}: settle must be at least every, or all agents would wait for each other; use settle={2 * every}"
        )
    return record_samples_only(between, chosen_codec, beside, text)
