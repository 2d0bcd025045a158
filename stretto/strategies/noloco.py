"""NoLoCo: each agent has an outer optimizer, whose steps are averaged with one random peer instead of with all agents.

In the paper (Kolehmainen et al.: NoLoCo: No-all-reduce low communication training method for large models, 2025, arXiv
2506.10911, section 3, with groups of two), an agent has slow weights phi, from which it started its last steps, and a
momentum delta. After training up to the weights theta, it exchanges with a peer and computes, with means over the two,

    delta = momentum delta + lr mean(theta - phi) - gamma (phi - mean(phi))        phi += delta        theta = phi

so gamma pulls the slow weights of both together. Here, all tensors are relative to the last synchronized weights: x is
theta, and ``slow`` is phi and starts at zero. The formula is linear, so it does not change. Both x and slow are sent.

Choice of gamma. With independent random pairs of many agents and without gradients, the moments E u², E u delta and E
delta² of u = phi - mean(phi) follow a linear 3 x 3 map (half of E u² is within a pair). Its largest eigenvalue is below
1 if and only if 0 < gamma < 2 (1 - momentum²); with a larger gamma, slow weights diverge. For a momentum of 0.5 and
gamma 0.7 it is 0.70 per exchange.

Pairs are those of the graph ``matching``, drawn identically by all agents. If the number of agents is odd, one has no
peer, and the means are its own values. With a lossy codec, both agents use the decoded tensors, so that gamma moves
both by the same amount.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.collectives.graphs.matching import Matching
from stretto.core import Codec, CodecSlot, Link, PeerAveragingPlan, Strategy, TensorInfo
from stretto.core.registry import call_text, parse_or_check, register
from stretto.errors import UsageError
from stretto.strategies.peer_averaging import check_decodable_alone, encode_decode, record_samples_only
from stretto.strategies.schedules import Every


@register("outer_pairs", kind="mixing")
@dataclass(frozen=True)
class NoLoCo:
    """Average outer steps with one random peer. ``momentum``, ``lr`` and ``gamma`` are those of the formula above."""

    momentum: float = 0.5
    lr: float = 0.7
    gamma: float = 0.7
    kind: ClassVar[str] = "mixing"

    def __post_init__(self) -> None:
        if not 0 <= self.momentum < 1:
            raise UsageError(f"outer_momentum={self.momentum} must be from 0 to below 1; 0.5 is usual")
        if not 0 < self.lr < 2 * (1 + self.momentum):
            raise UsageError(f"outer_lr={self.lr} must be above 0 and below 2 (1 + outer_momentum), or it diverges")
        gamma_limit = 2 * (1 - self.momentum**2)
        if not 0 < self.gamma < gamma_limit:
            raise UsageError(
                f"gamma={self.gamma} must be above 0 and below 2 (1 - outer_momentum²), or agents diverge; "
                f"try {gamma_limit / 2:.3g}"
            )

    async def mix(self, link: Link, x: Tensor, codec: Codec, codec_slot: CodecSlot, clock: int) -> Tensor:
        """Return the slow weights after the outer step, from which this agent continues.

        Raises:
            PeerLost: the peer of this exchange is gone.
            NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
            UsageError: the codec only supports means of all agents.
        """
        if codec_slot.state is None:
            check_decodable_alone(codec, "noloco")
            self.restart_from(torch.zeros_like(x), codec, codec_slot)
        slow: Tensor = codec_slot.state["slow"]
        mean_progress, half_difference = x - slow, torch.zeros_like(x)
        for peer in Matching().sends_to(link.rank, link.size, clock, codec_slot.like.seed):
            own, received = await _exchange_with(link, peer, (x, slow), codec, codec_slot)
            mean_progress = (own[0] - own[1] + received[0] - received[1]) / 2
            half_difference = (own[1] - received[1]) / 2
        momentum = self.momentum * codec_slot.state["momentum"] + self.lr * mean_progress - self.gamma * half_difference
        moved: Tensor = slow + momentum
        codec_slot.state = {**codec_slot.state, "slow": moved, "momentum": momentum}
        return moved.clone()

    def restart_from(self, x: Tensor, codec: Codec, codec_slot: CodecSlot) -> None:
        """Take ``x`` for the slow weights, with zero momentum."""
        codecs = [codec.init(info) for info in _infos(codec_slot)]
        codec_slot.state = {"slow": x.clone(), "momentum": torch.zeros_like(x), "codecs": codecs}


async def _exchange_with(
    link: Link, peer: int, xs: tuple[Tensor, ...], codec: Codec, codec_slot: CodecSlot
) -> tuple[list[Tensor], list[Tensor]]:
    """Exchange tensors with a peer. Return the decoded tensors of both agents."""
    infos, codecs = _infos(codec_slot), list(codec_slot.state["codecs"])
    arrivals = [link.recv(peer, number) for number in range(len(xs))]
    own, received = [], []
    for number, x in enumerate(xs):
        payload, read, codecs[number] = encode_decode(x, codec, infos[number], codecs[number])
        link.send(peer, payload, number)
        own.append(read)
    codec_slot.state = {**codec_slot.state, "codecs": codecs}
    for number, arrival in enumerate(arrivals):
        received.append(codec.decode((await arrival).payload, infos[number], codecs[number])[0])
    await link.flush()
    return own, received


def _infos(codec_slot: CodecSlot) -> list[TensorInfo]:
    """Describe the two tensors that are sent, with different random seeds."""
    return [codec_slot.like.part(0, codec_slot.like.numel, number) for number in range(2)]


@register("noloco", kind="strategy")
def noloco(
    every: int = 50,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.5,
    gamma: float = 0.7,
    *,
    settle: int = 16,
    codec: Codec | str = Identity(),  # noqa: B008
) -> Strategy:
    """Each agent trains `every` batches with its own optimizer, then takes an outer step that is averaged with one
    random peer.

    An agent sends its update and its slow weights (both relative to the last synchronized weights) to one peer: two
    tensors, however many agents there are. It only waits for this peer. ``gamma`` pulls the slow weights of both
    together. All agents take the mean of their weights only when an agent joins, on request, and at the end. Every
    ``settle`` batches, they agree in the background on which samples are trained.

    If an agent fails, its updates that its peers did not receive are lost, and its current peer keeps its own weights.
    Averaging pauses until the survivors have resynchronized; then they continue with the mean of their weights, and all
    outer momenta start at zero. Other agents train the samples that the failed agent trained since the agents last
    agreed on their progress.

    Bytes: 2 * S / every

    When: a mean over all agents takes too long, because there are many

    Kolehmainen et al.: NoLoCo: No-all-reduce low communication training method for large models, 2025 (arXiv
    2506.10911), section 3, with the rates of its experiments.

    Raises:
        UsageError: ``every`` is below 1, a rate is invalid, or the codec only supports means of all agents.

    >>> str(noloco(32, codec="int8"))
    'noloco(32, codec=int8)'
    """
    chosen_codec: Codec = parse_or_check(codec, "codec")
    values = {
        "every": every, "outer_lr": outer_lr, "outer_momentum": outer_momentum, "gamma": gamma, "settle": settle,
        "codec": chosen_codec,
    }  # fmt: skip
    text = call_text(noloco, values)
    check_decodable_alone(chosen_codec, text)
    return record_samples_only(
        settle, chosen_codec, PeerAveragingPlan(Every(every), NoLoCo(outer_momentum, outer_lr, gamma)), text
    )
