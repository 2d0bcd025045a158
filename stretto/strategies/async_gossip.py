"""Asynchronous gossip (AD-PSGD): each agent averages with a random peer, which does not interrupt its training.

In the paper (Lian, Zhang, Zhang, Liu: Asynchronous decentralized parallel stochastic gradient descent, ICML 2018, arXiv
1710.06952, algorithm 1), an agent and a neighbor replace both of their weights by the average at the same time. This
needs a lock, and a bipartite graph to prevent deadlocks. Here, averaging consists of two additions that cancel out:

    d = (q_j - q_i) / 2        P_i += d  at the agent that sends the request        P_j -= d  at the agent that answers

P is what an agent publishes, and q is what the payload of P decodes to, which is the same at both agents. Additions can
be made in any order, so training steps and other averagings may happen between the request and its answer. None is lost
or applied twice, and the sum over agents changes only by rounding errors, because errors of the codec affect both
agents equally. If nothing happens in between and the codec is exact, both agents end with equal tensors.

Crossing requests. If two agents send requests to each other at the same time, two averagings would only swap their
tensors. So an agent declines a request from the peer that it is waiting for if its own rank is lower; then only one of
the two requests counts.

Pending changes. The communicator of the answering agent changes P while the agent trains, and adds up these changes in
``owed``. The next averaging of that agent starts with P = x + owed, and its result contains all changes up to then. An
agent that has not published anything yet also declines requests.

Each agent draws its peers uniformly and independently. P is as old as the agent's last averaging.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.core import Codec, CodecSlot, Link, Payload, PeerAveragingPlan, Strategy
from stretto.core.registry import call_text, parse_or_check, register
from stretto.core.tensor_info import derive_seed
from stretto.strategies.peer_averaging import (
    check_decodable_alone,
    encode_decode,
    record_samples_only,
    request,
    serve_requests,
)
from stretto.strategies.schedules import Every


@register("pairs", kind="mixing")
@dataclass(frozen=True)
class PairwiseAveraging:
    """Average with one random peer, which answers while it trains.

    An agent sends its tensor once for each own averaging, and once for each request: twice on average.
    """

    kind: ClassVar[str] = "mixing"

    async def mix(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, clock: int) -> Tensor:
        """Return ``x`` with the changes of this averaging and of those that peers requested since the last one.

        Only one call may run at a time, because the next ``x`` must contain the result of this one.

        Raises:
            PeerLost: the chosen peer is gone.
            NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
            UsageError: the codec only supports means of all agents.
        """
        if link.size == 1:
            return x.clone()
        state = _state(codec_slot, codec)
        peer = (link.rank + 1 + derive_seed(codec_slot.like.local_seed, clock) % (link.size - 1)) % link.size
        value: Tensor = x.clone() if state["owed"] is None else x + state["owed"]
        payload, mine, state["codec"] = encode_decode(value, codec, codec_slot.like, state["codec"])
        state["value"], state["owed"], state["asking"] = value, None, peer
        answer = await request(link, peer, payload, state["asked"])
        state["asking"] = None
        if answer:
            _add(state, _half(codec, answer, mine, codec_slot))
        state["owed"] = None
        mixed: Tensor = state["value"].clone()
        return mixed

    async def serve(self, link: Link, codec: Codec, codec_slot: CodecSlot) -> None:
        """Answer requests with the published tensor, and apply the opposite change to it.

        Raises:
            PeerLost: no other agent is left.
            DamagedPayload: an agent sent a payload that cannot be decoded.
        """
        if link.size == 1:
            return
        while True:
            request = await serve_requests(link)
            state, peer = _state(codec_slot, codec), request.sender
            if state["value"] is None or (state["asking"] == peer and link.rank < peer):
                request.answer(link, (), state["answered"])
                continue
            payload, mine, state["codec"] = encode_decode(state["value"], codec, codec_slot.like, state["codec"])
            _add(state, _half(codec, request.payload, mine, codec_slot))
            request.answer(link, payload, state["answered"])

    def take_pending(self, codec_slot: CodecSlot) -> Tensor | None:
        """Stop publishing, and return the changes by peers since the last averaging, to be added to the tensor.

        Call it between two averagings, before a full synchronization.
        """
        if codec_slot.state is None:
            return None
        owed: Tensor | None = codec_slot.state["owed"]
        codec_slot.state["value"] = codec_slot.state["owed"] = None
        return owed


def _state(codec_slot: CodecSlot, codec: Codec) -> dict[str, Any]:
    """Return the state that ``mix`` and ``serve`` share.

    ``value`` is the published tensor, ``owed`` the pending changes, ``asking`` the peer whose answer is awaited, and
    ``asked`` and ``answered`` count the requests to and from each peer.
    """
    if codec_slot.state is None:
        check_decodable_alone(codec, "pairs")
        init = codec.init(codec_slot.like)
        codec_slot.state = {"value": None, "owed": None, "asking": None, "codec": init, "asked": {}, "answered": {}}
    state: dict[str, Any] = codec_slot.state
    return state


def _half(codec: Codec, theirs: Payload, mine: Tensor, codec_slot: CodecSlot) -> Tensor:
    """Return half of the difference to the peer's tensor. Both agents compute the same numbers with opposite signs."""
    return (codec.decode(theirs, codec_slot.like, codec_slot.state["codec"])[0] - mine).mul_(0.5)


def _add(state: dict[str, Any], change: Tensor) -> None:
    """Add ``change`` in new memory, because the published tensor may still be in transit."""
    state["value"] = state["value"] + change
    state["owed"] = change if state["owed"] is None else state["owed"] + change


@register("async_gossip", kind="strategy")
def async_gossip(every: int = 1, *, settle: int = 16, codec: Codec | str = Identity()) -> Strategy:  # noqa: B008
    """Every `every` batches, each agent averages its weights with one random other agent.

    An agent sends the change in its weights since the last full synchronization. It sends this change both when it asks
    a peer and when it answers one. The peer answers at once while it trains, with the weights of its own last
    averaging, which may be up to ``every`` of its batches old. Averaging never changes the mean over all agents, with
    any codec. All agents take this mean before a checkpoint, when an agent joins, on request, and at the end. Every
    ``settle`` batches, agents agree on which samples are trained, so no agent gets more than ``settle`` batches ahead.

    If an agent fails, the updates that it had not yet averaged with others are lost. Other agents train the samples
    that it trained since the agents last agreed on their progress. Averaging fails until the survivors have
    resynchronized; then they continue with the mean of their weights, which joining agents also get.

    Bytes: 2 * S / every

    When: agents have different speeds, and none should wait for another

    Lian, Zhang, Zhang, Liu: Asynchronous decentralized parallel SGD, ICML 2018 (arXiv 1710.06952), algorithm 1.

    Raises:
        UsageError: ``every`` is below 1, or the codec only supports means of all agents.

    >>> str(async_gossip(4, codec="int8"))
    'async_gossip(4, codec=int8)'
    """
    chosen_codec: Codec = parse_or_check(codec, "codec")
    text = call_text(async_gossip, {"every": every, "settle": settle, "codec": chosen_codec})
    check_decodable_alone(chosen_codec, text)
    return record_samples_only(
        settle, chosen_codec, PeerAveragingPlan(Every(every), PairwiseAveraging(), behind=True), text
    )
