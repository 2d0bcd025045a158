"""Simulated trainers that exchange in the background, with the real synchronizers in virtual time.

They draw batches from the real :class:`stretto.data.Shard`. The trainer itself is the synchronizer's
:class:`stretto.training.interface.Communication`.

* :class:`DelayedTrainer` applies gradients one step late
  (:class:`stretto.training.gradients.delayed.DelayedGradientSynchronizer`).
* :class:`LocalTrainer` trains locally between synchronizations
  (:class:`stretto.training.local.synchronizer.LocalTrainingSynchronizer`). Its own optimizer is plain SGD
  without state, so the run can be computed again from the record where all agents synchronize everything at once.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from typing import Any, Final, Generic, TypeVar

import msgspec
import torch
from torch import Tensor, nn

from stretto.core.round import BucketLayout, RoundResult
from stretto.data import Shard
from stretto.data.base import ShardState
from stretto.simulation.checks import InvariantError
from stretto.simulation.toy_problem import MOMENTUM, RATE, Part
from stretto.simulation.trainers.base import BUCKETS, Trainer
from stretto.training.buckets.bucket import Bucket, BucketOptions, Requests, bucket_layouts
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.gradients.delayed import DelayedGradientSynchronizer as Exchange
from stretto.training.interface import BucketExchange, status_tensors
from stretto.training.local.pseudo_gradients import PseudoGradients as Drift
from stretto.training.local.synchronizer import LocalTrainingSynchronizer

T = TypeVar("T")
MEMORY: Final = BucketOptions(lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8))


class Pending(Generic[T]):
    """An awaitable that starts to wait only when it is awaited."""

    def __init__(self, wait: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._wait = wait

    def __await__(self) -> Generator[Any, None, T]:
        return self._wait().__await__()


class BackgroundTrainer(Trainer):
    """Base class of trainers that use a real synchronizer.

    Attributes:
        model: one parameter for each bucket; together they are the weights.
        late: whether this agent joined a run in progress.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        job, size = self._job, len(self.uids)
        self._shard = Shard(
            torch.arange(job.samples),
            job.batch_size,
            epochs=job.epochs,
            rank=self.rank,
            size=size,
            shuffle=False,
            on_batch=self._set_weight,
            manual_commit=True,
            members=self.uids,
        )
        self._share = 1.0
        self.model = nn.ParameterList(self.weights.split(job.sizes))
        self.late = self._process.uid not in self.uids
        self._ended: tuple[RoundResult, tuple[Part, ...]] | None = None

    @property
    @abstractmethod
    def buckets(self) -> Sequence[Bucket]:
        """The buckets that are exchanged."""

    @property
    @abstractmethod
    def shared_weights(self) -> Tensor:
        """The weights that all agents share."""

    @property
    @abstractmethod
    def shared_optimizer_state(self) -> Tensor:
        """The optimizer state that all agents share, as one tensor."""

    @abstractmethod
    async def _begin(self) -> None:
        """Called when all agents have the weights of the first one."""

    @abstractmethod
    async def _wait_for_exchange(self) -> None:
        """Wait for the current exchange."""

    @abstractmethod
    async def _step(self, gradient: Tensor) -> None: ...

    @property
    def layouts(self) -> Sequence[BucketLayout]:
        return [*bucket_layouts(self.buckets, parameter_infos([self.model])), BucketLayout(0)]

    async def _train(self) -> None:
        await self._begin()
        batches = iter(self._shard)
        while not self.leaving:
            await self._average_number(now=self._job.draws_late)
            await self._between_steps()
            batch = next(batches, None)
            if batch is None:
                self._check_end()
                return
            await self._average_number(now=not self._job.draws_late)
            await self._process.sleep(2 * self._step_seconds * self._random.random())
            await self._step(self._job.gradient(self.weights, batch.tolist()))
            self._record_changes()

    async def _between_steps(self) -> None:
        """Called between two steps, when the exchanges of the last one are done."""

    def _check_end(self) -> None:
        if not torch.equal(self.weights, self.shared_weights):
            raise InvariantError("an agent's weights differ from the shared ones after the last synchronization")

    async def _average_number(self, *, now: bool) -> None:
        if now and self._job.averages_number(self._shard.batches_drawn - (not self._job.draws_late)):
            await self._wait_for_exchange()
            self._record_changes()
            await self._mean_of_number()

    def _set_weight(self, share: float) -> None:
        self._share = share

    # Methods for the synchronizer

    @property
    def size(self) -> int:
        return len(self.uids)

    @property
    def batches_drawn(self) -> int | None:
        return self._shard.batches_drawn

    @property
    def last_batch_drawn(self) -> bool:
        return self._shard.is_last_batch

    @property
    def switch_pending(self) -> bool:
        return False

    def requests(self) -> Requests:
        return Requests(join=self.join_requested)

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        self._record_changes()
        orders = [
            self._submit(
                "all_reduce",
                exchange.flat,
                group=BUCKETS,
                index=i,
                count=len(exchanges),
                barrier=barrier,
                bucket=exchange.bucket,
            )
            for i, exchange in enumerate(exchanges)
        ]
        return Pending(lambda: self._wait_for_all(orders))

    async def _wait_for_all(self, orders: Sequence[int]) -> RoundResult:
        closings = [await self._wait(order) for order in orders]
        return next(result for result in closings if result is not None)

    def average_with_peers(self, bucket: int, x: Tensor, clock: int) -> Awaitable[bool]:
        order = self._submit("average_with_peers", x, group=BUCKETS, bucket=bucket, clock=clock)
        return Pending(lambda: self._wait_for_average(order))

    async def _wait_for_average(self, order: int) -> bool:
        return await self._wait(order) is None

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None:
        batches = msgspec.convert(self._shard.state_dict(), ShardState).pending
        parts = tuple(
            Part(
                uid,
                batch.assignment.epoch,
                batch.assignment.part(batch.step, rank),
                batch.assignment.share(batch.step, rank),
            )
            for batch in batches[: len(batches) - pending]
            for rank, uid in enumerate(batch.members)
            if uid in result.contributors
        )
        self._shard.commit(result.contributors, keep_pending=pending)
        self._move(result)
        self._ended = result, parts

    # The record

    def _record_changes(self) -> None:
        """Record the exchange that ended, or the update that was applied, if any."""
        if self._ended is not None:
            (result, parts), self._ended = self._ended, None
            contributors = tuple({part.uid for part in parts})
            scheduled = self._strategy.schedule.due(self._shard.batches_drawn - 1)
            place = self._record.commit(
                self.state_id,
                parts,
                contributors,
                self.shared_weights,
                self.shared_optimizer_state,
                scheduled=scheduled,
            )
            self._record_step(result, place)
        elif self.state_id and not self._record.matches(
            self.state_id, self.shared_weights, self.shared_optimizer_state
        ):
            self.state_id = self._record.commit(self.state_id, (), (), self.shared_weights, self.shared_optimizer_state)

    def _move(self, result: RoundResult | None) -> None:
        super()._move(result)
        if result is not None and result.world is not None:
            self._shard.update_members(None, self.rank, len(self.uids), members=self.uids)


class DelayedTrainer(BackgroundTrainer):
    """Applies gradients one step late. Weights and momentum are always equal on all agents."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.momentum = torch.zeros_like(self.weights)
        self._synchronizer = Exchange(
            [self.model],
            MEMORY,
            status_tensors(MEMORY),
            self,
            self,
            joining=self.late,
            on_backward_end=lambda exchange: None,
            max_bytes=1,
        )

    @property
    def buckets(self) -> Sequence[Bucket]:
        return self._synchronizer.buckets

    @property
    def shared_weights(self) -> Tensor:
        return self.weights

    @property
    def shared_optimizer_state(self) -> Tensor:
        return self.momentum

    async def _begin(self) -> None:
        """There is nothing to do."""

    async def _wait_for_exchange(self) -> None:
        await self._synchronizer.wait_for_exchange()

    async def _step(self, gradient: Tensor) -> None:
        self._synchronizer.weight = self._share
        parameters = list(self.model.parameters())
        for p, piece in zip(parameters, gradient.split(self._job.sizes), strict=True):
            p.grad = piece.clone()
        await self._synchronizer.exchange()
        landed = torch.cat([torch.zeros_like(p) if p.grad is None else p.grad for p in parameters])
        self.momentum.mul_(MOMENTUM).add_(landed)
        self.weights.add_(self.momentum, alpha=-RATE)

    def _shared(self) -> dict[str, Any]:
        return {"weights": self.weights, "momentum": self.momentum, "shard": self._shard.state_dict()}

    def _adopt(self, tree: dict[str, Any]) -> None:
        self.weights.copy_(tree["weights"])
        self.momentum.copy_(tree["momentum"])
        self._shard.load_state_dict(tree["shard"], join=True)
        self._synchronizer.load_shared_state([])
        self._record.check_received_state(self.state_id, self.weights, self.momentum)


class LocalTrainer(BackgroundTrainer):
    """Trains locally. Agents share the last synchronised weights; between synchronizations their own differ."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._pseudo_gradients = Drift([self.model], self._strategy, MEMORY, max_bytes=1)

    @property
    def buckets(self) -> Sequence[Bucket]:
        return self._pseudo_gradients.buckets

    @property
    def shared_weights(self) -> Tensor:
        shared = self._pseudo_gradients.shared_tensors()
        return torch.cat([shared[id(p)].flatten() for p in self.model.parameters()])

    @property
    def shared_optimizer_state(self) -> Tensor:
        states = zip(self._pseudo_gradients.optimizer_states(), self.buckets, strict=True)
        return torch.cat([torch.zeros_like(bucket.mean_elements) if x is None else x.flatten() for x, bucket in states])

    async def _begin(self) -> None:
        self._pseudo_gradients.load_shared(self._pseudo_gradients.optimizer_states())
        self._synchronizer = LocalTrainingSynchronizer(
            self._strategy, self._pseudo_gradients, status_tensors(MEMORY), self, self, joining=self.late
        )

    async def _wait_for_exchange(self) -> None:
        await self._synchronizer.wait_for_exchange()

    async def _step(self, gradient: Tensor) -> None:
        self.weights.sub_(gradient, alpha=RATE * self._share)
        await self._synchronizer.on_optimizer_step()

    def _shared(self) -> dict[str, Any]:
        return {
            "anchor": self.shared_weights,
            "outers": self._synchronizer.shared_state(),
            "shard": self._shard.state_dict(),
        }

    def _adopt(self, tree: dict[str, Any]) -> None:
        self.weights.copy_(tree["anchor"])
        self._shard.load_state_dict(tree["shard"], join=True)
        self._synchronizer.load_shared_state(tree["outers"])
        self._record.check_received_state(self.state_id, self.shared_weights, self.shared_optimizer_state)
