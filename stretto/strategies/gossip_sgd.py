"""Decentralized SGD (gossip): each agent averages its weights with its neighbors on a graph.

With W the mixing matrix of the graph, and q_j what the payload of x_j decodes to, one step changes x_i to

    x_i + Σ_j W_ij q_j - q_i            (the sum includes W_ii q_i)

Without compression, q = x and the result is W x: D-PSGD, Lian et al. 2017 (arXiv 1705.09056), algorithm 1. With a lossy
codec, this is CHOCO-Gossip, Koloskova et al. 2019 (arXiv 1902.00340), algorithm 1, without its memory of what
neighbors know; with a codec in ``feedback``, it is DeepSqueeze, Tang et al. 2019 (arXiv 1907.07346), algorithm 1.

The columns of W sum to one, so the sum over agents does not change, whatever a codec loses. However, codec errors make
agents differ, in proportion to their tensors and not to their differences. A lower ``rate`` reduces this effect.
``randomk(scaled=false)`` selects the same elements at all agents, so it only loses parts of their differences.

Sums are computed in the order of ranks, so agents that receive the same tensors with the same weights get the same
bits.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.collectives.graphs.base import GossipGraph, MixingRow
from stretto.collectives.graphs.undirected import Ring
from stretto.core import Codec, CodecSlot, Link, PeerAveragingPlan, Strategy
from stretto.core.registry import call_text, parse_or_check, register, register_alias
from stretto.errors import UsageError
from stretto.strategies.peer_averaging import record_samples_only
from stretto.strategies.schedules import Every


@register("gossip", kind="mixing")
@dataclass(frozen=True)
class Gossip:
    """Change x to x + rate (W q - q), with the mixing matrix W of a balanced ``graph``.

    An agent sends its payload once to each of its receivers. It holds as many tensors in memory as it has senders.

    Args:
        graph: its weights must sum to one in each row and column.
        rate: 1, or less for codecs with large errors.
        every: steps from one averaging to the next, so that a changing graph advances by one step each time.

    Raises:
        UsageError: ``graph`` is for push-sum only, or ``rate`` or ``every`` is invalid.
    """

    graph: GossipGraph
    rate: float = 1.0
    every: int = 1
    kind: ClassVar[str] = "mixing"

    def __post_init__(self) -> None:
        check_rate_and_interval(self, self.rate, self.every)
        if not self.graph.balanced:
            raise UsageError(
                f"{self}: with graph={self.graph} received weights do not sum to one, so the mean would change: "
                "use push_sum, or graph=exponential"
            )

    async def mix(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, clock: int) -> Tensor:
        """Return the new tensor in new memory.

        Raises:
            PeerLost: a neighbor is gone.
            UsageError: the codec needs the mean of all agents.
            NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
            DamagedPayload: a neighbor sent a payload that cannot be decoded.
        """
        row = self.graph.row(link.rank, link.size, clock // self.every, codec_slot.like.seed)
        return await weighted_average(link, row.relaxed(self.rate), x, codec, codec_slot)


async def weighted_average(
    link: Link, row: MixingRow, x: Tensor, codec: Codec, codec_slot: CodecSlot, tag: int = 0
) -> Tensor:
    """Return ``x + Σ_j row_j q_j - q`` in new memory, with one message to each receiver in ``row``.

    ``codec_slot.state`` is the codec state; it changes when the payload is sent.

    Raises:
        PeerLost, UsageError, NonFinite, DamagedPayload: see :meth:`Gossip.mix`.
    """
    check_single_pass(codec)
    if link.size == 1:
        return x.clone()
    uncompressed = isinstance(codec, Identity)
    arrivals = {
        peer: link.recv(peer, tag, torch.empty_like(x) if uncompressed else None) for peer, _ in row.receives_from
    }
    state = codec.init(codec_slot.like) if codec_slot.state is None else codec_slot.state
    payload, codec_slot.state = codec.encode(
        x, codec_slot.like, state
    )  # even without receivers, so that all agents draw the same numbers
    for peer in row.sends_to:
        link.send(peer, payload, tag)
    own = codec.decode(payload, codec_slot.like, codec_slot.state)[0]
    out = x - own
    for peer, weight in sorted([*row.receives_from, (link.rank, row.own)]):
        received = (
            own
            if peer == link.rank
            else codec.decode((await arrivals[peer]).payload, codec_slot.like, codec_slot.state)[0]
        )
        out.add_(received, alpha=weight)
    await link.flush()
    return out


def check_single_pass(codec: Codec) -> None:
    """Check that the codec needs only one pass.

    Raises:
        UsageError: it has several, which need the mean of all agents.
    """
    if codec.passes > 1:
        raise UsageError(
            f"codec={codec} needs the mean of all agents for its second pass, which neighbors do not have: use "
            "codec=int8, or codec=randomk(0.1, scaled=false)"
        )


def check_rate_and_interval(mixing: object, rate: float, every: int) -> None:
    """Check the options that all strategies on graphs share.

    Raises:
        UsageError: ``rate`` or ``every`` is invalid.
    """
    if not 0 < rate <= 1:
        raise UsageError(
            f"{mixing}: rate={rate} must be above 0 and at most 1; 1 is usual, and 0.5 for codecs with large errors"
        )
    if not isinstance(every, int) or every < 1:
        raise UsageError(f"{mixing}: every={every} must be a whole number of steps from 1 on")


@register("gossip_sgd", kind="strategy")
def gossip_sgd(
    graph: GossipGraph | str = Ring(),  # noqa: B008
    every: int = 1,
    *,
    rate: float = 1.0,
    settle: int = 16,
    codec: Codec | str = Identity(),  # noqa: B008
) -> Strategy:
    """Every `every` batches, each agent takes a weighted mean of its own and its neighbors' weights on `graph`.

    An agent only waits for its neighbors. All agents take the mean of all weights only when an agent joins, on
    request, and at the end. Every ``settle`` batches, they agree in the background on which samples are trained.
    Agents send the difference to the last synchronized weights. It grows with time, and codec errors grow with it:
    ``int8`` and ``randomk(0.1, scaled=false)`` are precise enough, codecs of few bits are not.

    If an agent fails, averaging pauses until the survivors have resynchronized, and each keeps its weights; then they
    continue with the mean of their weights. Other agents train the samples that the failed agent trained since the
    agents last agreed on their progress. What neighbors received of the failed agent's updates remains in their
    weights, and what it had received from them is lost, so the mean changes by that amount.

    Bytes: k * S / every

    When: there are many agents, or some pairs are badly connected

    Lian et al.: Can decentralized algorithms outperform centralized algorithms?, NeurIPS 2017 (arXiv 1705.09056),
    algorithm 1, which computes gradients before averaging; here they are computed after it.

    Raises:
        UsageError: ``every``, ``rate`` or ``graph`` is invalid, or the codec needs the mean of all agents.

    >>> str(gossip_sgd("torus", 4, codec="int8"))
    'gossip_sgd(torus, 4, codec=int8)'
    """
    chosen_topology: GossipGraph = parse_or_check(graph, "graph")
    chosen_codec: Codec = parse_or_check(codec, "codec")
    check_single_pass(chosen_codec)
    return record_samples_only(
        settle,
        chosen_codec,
        PeerAveragingPlan(Every(every), Gossip(chosen_topology, rate, every)),
        call_text(
            gossip_sgd,
            {"graph": chosen_topology, "every": every, "rate": rate, "settle": settle, "codec": chosen_codec},
        ),
    )


register_alias("gossip", gossip_sgd)
