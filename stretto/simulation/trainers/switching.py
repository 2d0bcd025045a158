"""A simulated trainer that changes its strategy at random moments, with the real
:class:`stretto.training.switch_request.SwitchRequest`.

Strategies that average gradients at every step use the real
:class:`stretto.training.gradients.delayed.DelayedGradientSynchronizer` here, and wait for it each time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from stretto.core import Strategy
from stretto.core.registry import parse
from stretto.core.round import RoundResult
from stretto.simulation.toy_problem import MOMENTUM, RATE
from stretto.simulation.trainers.background import MEMORY, BackgroundTrainer
from stretto.simulation.trainers.base import BUCKETS
from stretto.training.buckets.bucket import Bucket, Requests
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.interface import status_tensors
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.switch_request import StrategyChange, SwitchRequest
from stretto.training.synchronizer import Handover, Synchronizer

_REQUEST_FRACTION: Final = 0.1
"""The fraction of steps before which an agent requests another strategy."""
_MAX_TEXT_BYTES: Final = 256
"""Bytes of the longest text of a strategy."""


class SwitchingTrainer(BackgroundTrainer):
    """Requests random changes of the strategy, out of ``changes``."""

    def __init__(self, changes: Sequence[Strategy], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._changes, self.switch_request = changes, SwitchRequest()
        self.switch_request.strategy = str(self._strategy)
        self.momentum = torch.zeros_like(self.weights)
        self._use(self._strategy, joining=self.late)

    def _use(self, strategy: Strategy, *, joining: bool) -> None:
        """Use ``strategy`` from now on."""
        self._strategy = strategy
        self._synchronizer: Synchronizer
        self._exchange_gradients: Callable[[], Awaitable[None]] | None = None
        self._pseudo_gradients: PseudoGradients | None = None
        status = status_tensors(MEMORY)
        if strategy.signal == "gradient":
            self._synchronizer = delayed = DelayedGradientSynchronizer(
                [self.model],
                MEMORY,
                status,
                self,
                self,
                joining=joining,
                on_backward_end=lambda one: None,
                max_bytes=1,
            )
            self._exchange_gradients = delayed.exchange
        else:
            self._pseudo_gradients = PseudoGradients([self.model], strategy, MEMORY, max_bytes=1)
            self._synchronizer = LocalTrainingSynchronizer(
                strategy, self._pseudo_gradients, status, self, self, joining=joining
            )

    @property
    def buckets(self) -> Sequence[Bucket]:
        return self._synchronizer.buckets

    @property
    def shared_weights(self) -> Tensor:
        shared = self._synchronizer.shared_tensors()
        return torch.cat([shared.get(id(p), p).detach().flatten() for p in self.model.parameters()])

    @property
    def shared_optimizer_state(self) -> Tensor:
        if self._pseudo_gradients is None:
            return self.momentum
        states = zip(self._pseudo_gradients.optimizer_states(), self.buckets, strict=True)
        return torch.cat([torch.zeros_like(bucket.mean_elements) if x is None else x.flatten() for x, bucket in states])

    async def _begin(self) -> None:
        if self._pseudo_gradients is not None:
            self._pseudo_gradients.load_shared(self._pseudo_gradients.optimizer_states())

    async def _wait_for_exchange(self) -> None:
        await self._synchronizer.wait_for_exchange()

    async def _step(self, gradient: Tensor) -> None:
        if self._exchange_gradients is None:
            self.weights.sub_(gradient, alpha=RATE * self._share)
            await self._synchronizer.on_optimizer_step()
            return
        self._synchronizer.weight = self._share
        parameters = list(self.model.parameters())
        for p, piece in zip(parameters, gradient.split(self._job.sizes), strict=True):
            p.grad = piece.clone()
        await self._exchange_gradients()
        self.momentum.mul_(MOMENTUM).add_(
            torch.cat([torch.zeros_like(p) if p.grad is None else p.grad for p in parameters])
        )
        self.weights.add_(self.momentum, alpha=-RATE)

    # Changes of the strategy

    async def _between_steps(self) -> None:
        if self._random.random() < _REQUEST_FRACTION:
            self.switch_request.request(str(self._random.choice(self._changes)))
        change = await self.switch_request.next_change(self._synchronizer.in_sync, self._choose)
        if change is not None:
            await self._change(change)

    async def _choose(self, wanted: str) -> str | None:
        x = self._scratch[:_MAX_TEXT_BYTES]
        x.copy_(torch.frombuffer(bytearray(wanted.encode().ljust(_MAX_TEXT_BYTES, b"\0")), dtype=torch.uint8))
        result = await self._run_operation("choose_first", x)
        return None if result is None or result.not_in_world else bytes(x.tolist()).rstrip(b"\0").decode()

    async def _change(self, change: StrategyChange) -> None:
        handover = self._synchronizer.handover() or Handover()
        self.switch_request.strategy = change.strategy
        self._use(parse(change.strategy, "strategy"), joining=change.joining)
        self._process.to_session("configure_group", BUCKETS, self._strategy, self.layouts, True)
        self._process.to_session("set_strategy", change.strategy)
        if not change.joining:
            await self._synchronizer.take_over(handover)

    @property
    def switch_pending(self) -> bool:
        return self.switch_request.announced or (
            self._strategy.signal == "gradient" and not self._strategy.landing.behind
        )

    def requests(self) -> Requests:
        return Requests(join=self.join_requested, switch=bool(self.switch_request.wanted))

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None:
        self.switch_request.announced |= requests.switch
        super().on_weights_exchanged(result, requests, pending=pending)

    async def _wait(self, number: int) -> RoundResult | None:
        result = await super()._wait(number)
        if result is not None and result.strategy:
            self.switch_request.others_use = result.strategy
        return result

    # State for joining agents

    def _shared(self) -> dict[str, Any]:
        return {
            "anchor": self.shared_weights,
            "momentum": self.momentum,
            "outers": self._synchronizer.shared_state(),
            "shard": self._shard.state_dict(),
            "call": [self.switch_request.strategy, self.switch_request.announced],
        }

    def _adopt(self, tree: dict[str, Any]) -> None:
        strategy, self.switch_request.announced = tree["call"]
        assert strategy == self.switch_request.strategy, (
            f"this agent uses {self.switch_request.strategy}, but received the state of {strategy}"
        )
        self.weights.copy_(tree["anchor"])
        self.momentum.copy_(tree["momentum"])
        self._shard.load_state_dict(tree["shard"], join=True)
        self._synchronizer.load_shared_state(tree["outers"])
        self._record.check_received_state(self.state_id, self.shared_weights, self.shared_optimizer_state)
