"""Averages pseudo-gradients with some peers, between the exchanges with all agents: gossip and elastic averaging."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from stretto.core import CodecSlot, PeerAveragingPlan, TensorInfo
from stretto.core.collective import AnswersPeers, HasOuterSteps
from stretto.core.round import AFTER_FULL_SYNC, BEFORE_FULL_SYNC, WEIGHTS_EDITED
from stretto.errors import NonFinite
from stretto.training.interface import Communication
from stretto.training.local.pseudo_gradients import PseudoGradients, diverged_error


@dataclass(slots=True)
class PendingPeerAverage:
    """The averaging of one bucket with some peers, in progress.

    Attributes:
        x: the pseudo-gradient, which is averaged in place.
        before: its value before; the same tensor as ``x`` if agents wait for the average.
        exchange: await this to learn whether it succeeded.
    """

    bucket: int
    x: Tensor
    before: Tensor
    exchange: Awaitable[bool]


class PeerAverages:
    """The part of a strategy that averages with some peers.

    Args:
        peers: how the strategy does that; None if it does not. Then there is nothing to apply, finish or restart.
    """

    def __init__(
        self, peers: PeerAveragingPlan | None, pseudo_gradients: PseudoGradients, communication: Communication
    ) -> None:
        self._peers, self._pseudo_gradients, self._communication = peers, pseudo_gradients, communication
        self._pending: list[PendingPeerAverage] = []

    @property
    def in_progress(self) -> bool:
        """Whether there are averages that were not applied yet."""
        return bool(self._pending)

    @property
    def has_peers_that_answer(self) -> bool:
        """Whether peers keep what they have added for an agent until it asks."""
        return self._peers is not None and isinstance(self._peers.mixing, AnswersPeers)

    async def average(self, step: int, *, edited: bool) -> None:
        """Average all buckets after this step.

        Args:
            edited: whether the script has changed weights by hand. If averaging is asynchronous, these wait for the
                full synchronization that follows: the center of asynchronous EASGD does not know of the change.
        """
        assert self._peers is not None
        if edited and isinstance(self._peers.mixing, HasOuterSteps):
            for index in range(len(self._pseudo_gradients.buckets)):
                if (x := self._pseudo_gradients.compute(index)).numel():
                    await self._communication.average_with_peers(index, x, WEIGHTS_EDITED)
        if not edited or not self.has_peers_that_answer:
            await self._average(step, step, behind=self._peers.behind)

    async def _average(self, step: int, clock: int, *, behind: bool) -> None:
        """Start to average all buckets. ``behind``: apply the result when the next averaging is due."""
        await self.apply(step)
        for index in range(len(self._pseudo_gradients.buckets)):
            x = self._pseudo_gradients.compute(index)
            if x.numel():  # (a bucket may have model buffers only)
                before = x.clone() if behind else x
                exchange = self._communication.average_with_peers(index, x, clock)
                self._pending.append(PendingPeerAverage(index, x, before, exchange))
        if not behind:
            await self.apply(step)

    async def apply(self, step: int) -> None:
        """Wait for the averages, and apply them. If the agent has trained on meanwhile, only the change is added.

        Raises:
            Diverged: weights are not finite. The message names this ``step``.
        """
        averages, self._pending = self._pending, []
        for average in averages:
            try:
                succeeded = await average.exchange
            except NonFinite:
                raise diverged_error(step) from None
            if succeeded:
                if average.before is average.x:
                    self._pseudo_gradients.set_pseudo_gradient(average.bucket, average.x)
                else:
                    self._pseudo_gradients.add_pseudo_gradient(average.bucket, average.x - average.before)

    async def finish(self, step: int) -> None:
        """Apply all averages, and receive what peers have added, before a full synchronization."""
        await self.apply(step)
        if self.has_peers_that_answer:
            await self._average(step, BEFORE_FULL_SYNC, behind=False)

    async def restart(self) -> None:
        """Tell the communicator to forget its state for averaging with peers: all agents have equal weights."""
        if self._peers is not None:
            await self._communication.average_with_peers(0, self._pseudo_gradients.compute(0), AFTER_FULL_SYNC)

    def clear(self) -> None:
        """Forget the averages in progress: this agent has loaded other weights."""
        self._pending.clear()

    def not_received(self, states: Sequence[Any]) -> Iterator[tuple[int, Tensor]]:
        """For each bucket, return what peers have added to an agent's pseudo-gradient and it has not received yet.

        Args:
            states: for each bucket, the state that the agent's communicator keeps for averaging with peers.
        """
        if self._peers is not None and isinstance(self._peers.mixing, AnswersPeers):
            buckets = self._pseudo_gradients.buckets
            for index, (bucket, state) in enumerate(zip(buckets, states, strict=False)):  # (the status comes last)
                info = TensorInfo.of(bucket.local_elements)
                added = self._peers.mixing.take_pending(CodecSlot(info, state))
                if added is not None:
                    yield index, added
