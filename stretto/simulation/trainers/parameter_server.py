"""A simulated trainer for strategies with a parameter server. It uses the real
:class:`stretto.training.servers.synchronizer.ParameterServerSynchronizer` in virtual time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from stretto.core import Payload
from stretto.core.round import BucketLayout, RoundResult
from stretto.data import Ledger
from stretto.data.assignment import Ranges, subtract_ranges
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.options import ServerOptions
from stretto.parameter_server.partition import TrainingStatus
from stretto.parameter_server.partitioning import Partition, plan_partitions
from stretto.parameter_server.placement import ModelSpec
from stretto.parameter_server.samples import DataOptions
from stretto.simulation.checks import InvariantError
from stretto.simulation.toy_problem import MOMENTUM, RATE, Part, positions_in
from stretto.simulation.trainers.background import MEMORY, Pending
from stretto.simulation.trainers.base import BUCKETS, Trainer
from stretto.training.buckets.bucket import Requests
from stretto.training.buckets.parameters import parameter_infos, push_intervals
from stretto.training.interface import BucketExchange, status_tensors
from stretto.training.servers.gradients import ServerGradients
from stretto.training.servers.pseudo_gradients import ServerPseudoGradients
from stretto.training.servers.requests import MESSAGE_BYTES
from stretto.training.servers.synchronizer import ParameterServerSynchronizer


class ParameterServerTrainer(Trainer):
    """Trains with a parameter server. ``late`` tells whether this agent joined a run in progress.

    It saves checkpoints at the same points as :class:`stretto.agent.checkpointing.RunCheckpointer`.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._trained, self._checkpoint_requested = 0, False
        self.late = self._process.uid not in self.uids
        self._model = nn.ParameterList(self.weights.clone().split(self._job.sizes))
        uses_pseudo_gradients = self._strategy.signal == "pseudo_gradient"
        self._optimizer = torch.optim.SGD(
            self._model.parameters(), lr=RATE, momentum=0.0 if uses_pseudo_gradients else MOMENTUM
        )
        self._gradients: ServerGradients | ServerPseudoGradients
        if uses_pseudo_gradients:
            self._gradients = ServerPseudoGradients([self._model], self._strategy, MEMORY, max_bytes=1)
        else:
            every = push_intervals(self._strategy, [self._model])
            self._gradients = ServerGradients(
                [self._model], self._optimizer, MEMORY, MEMORY.allocate, max_bytes=1, every=every
            )
        history, exchange = self._record.history, self._strategy.exchange
        assert history is not None and isinstance(exchange, ServerOptions)
        self._history, self._server = history, exchange
        self._window: list[Lease] = []
        message = torch.zeros(MESSAGE_BYTES, dtype=torch.uint8)
        self._synchronizer = ParameterServerSynchronizer(
            self._gradients,
            status_tensors(MEMORY),
            message,
            self,
            self,
            joining=self.late,
            synchronous=exchange.staleness == 0,
        )
        self._ledger = Ledger.initial(self._job.samples, 0, shuffle=False)
        self.spec = ModelSpec(str(self._strategy), self._gradients.served_buckets, self._gradients.optimizer_spec)

    @property
    def layouts(self) -> Sequence[BucketLayout]:
        return [BucketLayout(0)]

    def start_serving(self) -> None:
        """Let the servers hold this agent's model."""
        layouts = self._gradients.layouts(parameter_infos([self._model]))
        values = [bucket.values for bucket in self._gradients.buckets]
        self._process.to_session("start_serving", self.spec, layouts, values)
        for partition in plan_partitions(self.spec.buckets, self._server.slot):
            self._history.element_indices[partition.number] = self._element_indices(partition)

    def _element_indices(self, partition: Partition) -> Tensor:
        """Return the indices of a partition's elements in the weights."""
        (parameter,) = self._gradients.buckets[partition.bucket].parameters
        at = next(at for at, p in enumerate(self._model) if p is parameter)
        first = sum(self._job.sizes[:at])
        return torch.arange(first + partition.start, first + partition.stop)

    async def _train(self) -> None:
        self.start_serving()
        for p, weights in zip(self._model, self.weights.split(self._job.sizes), strict=True):
            p.data.copy_(weights)
        await self._synchronizer.start()
        await self._start_epoch()
        while not self.leaving and (lease := await self._next_lease()) is not None:
            if self._checkpoint_requested:
                await self._save()
            await self._process.sleep(2 * self._step_seconds * self._random.random())
            self._synchronizer.batch_started(lease.number, lease.share)
            self._compute_gradient(lease)
            if self._strategy.signal == "pseudo_gradient":
                self._optimizer.step()
            await self._synchronizer.on_optimizer_step()
            self._gradients.restore_gradients()
            self._trained += 1
        if self.saves_checkpoints:
            await self._save()

    async def _start_epoch(self) -> None:
        terms = msgspec.json.encode(DataOptions(self._ledger, self._job.batch_size, self._job.epochs))
        await self._synchronizer.start_epoch(terms, self._job.batch_size)

    async def _next_lease(self) -> Lease | None:
        while (lease := await self._synchronizer.next_assignment()) is None and not self._synchronizer.finished:
            await self._start_epoch()  # this agent has just joined
        return lease

    async def _save(self) -> None:
        """Save the state at a barrier. Agents that have continued since the last one stop at another one first."""
        await self._synchronizer.local_state()
        self._trained, self._checkpoint_requested = 0, False
        if self._synchronizer.in_sync and not torch.equal(self.weights, self._current_weights):
            raise InvariantError("an agent saves other weights than it had at the barrier")

    @property
    def _current_weights(self) -> Tensor:
        return torch.cat([p.detach().flatten() for p in self._model])

    def _compute_gradient(self, lease: Lease) -> None:
        """Compute the gradient of the leased samples. For pseudo-gradients it is weighted, as by the backward hooks."""
        uses_pseudo_gradients = self._strategy.signal == "pseudo_gradient"
        self._window = [*(self._window if uses_pseudo_gradients and self._gradients.has_unpushed else ()), lease]
        self._history.leases[self._process.uid, lease.number] = tuple(self._window)
        gradient = self._job.gradient(self._current_weights, positions_in(lease.ranges))
        for p, piece in zip(self._model, gradient.split(self._job.sizes), strict=True):
            p.grad = piece * lease.share if uses_pseudo_gradients else piece

    # Methods for the synchronizer

    @property
    def size(self) -> int:
        return len(self.uids)

    @property
    def saves_checkpoints(self) -> bool:
        return self._job.checkpoint_after > 0

    @property
    def switch_pending(self) -> bool:
        return False

    def requests(self) -> Requests:
        due = self.saves_checkpoints and self.rank == 0 and self._trained >= self._job.checkpoint_after
        return Requests(checkpoint=due and not self._checkpoint_requested, join=self.join_requested)

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        (one,) = exchanges
        order = self._submit("all_reduce", one.flat, group=BUCKETS, barrier=barrier)
        return Pending(lambda: self._wait_for_result(order))

    async def _wait_for_result(self, order: int) -> RoundResult:
        result = await self._wait(order)
        assert result is not None
        return result

    def on_members_changed(self, result: RoundResult) -> None:
        self._move(result)

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Awaitable[bool]:
        self._number += 1
        number = self._number
        self._process.to_session("push", number, weights, lease, hyper, parts)
        return Pending(lambda: self._wait_for_answer(number))

    def ask_servers(self, operation: str, x: Tensor, clock: int = 0) -> Awaitable[bool]:
        self._number += 1
        number = self._number
        self._process.to_session("ask_servers", number, operation, x, clock)
        return Pending(lambda: self._wait_for_answer(number))

    async def _wait_for_answer(self, number: int) -> bool:
        return await self._wait(number) is None

    def on_servers_stopped(self, result: RoundResult, status: bytes, requests: Requests) -> None:
        self._checkpoint_requested |= requests.checkpoint
        self.weights.copy_(self._current_weights)
        if result.not_in_world:
            return  # this agent leaves, and the others have not stopped
        after = msgspec.json.decode(status, type=TrainingStatus).ledger
        assert after is not None
        parts = tuple(Part(0, epoch, ranges, 1.0) for epoch, ranges in _trained_between(self._ledger, after))
        self._ledger = after
        place = self._record.commit(self.state_id, parts, (), self.weights, torch.zeros(0))
        self._record_step(result, place)

    # State for joining agents

    def _shared(self) -> dict[str, Any]:
        return {
            "weights": self._current_weights,
            "outers": self._synchronizer.shared_state(),
            "ledger": msgspec.to_builtins(self._ledger),
        }

    def _adopt(self, tree: dict[str, Any]) -> None:
        self._synchronizer.load_shared_state(tree["outers"])
        self._ledger = msgspec.convert(tree["ledger"], Ledger)


def _trained_between(before: Ledger, after: Ledger) -> list[tuple[int, Ranges]]:
    """Return, by epoch, the samples that were trained between two ledgers."""
    found = []
    whole = ((0, before.samples or 0),)
    for epoch in range(before.epoch, after.epoch + 1 + len(after.left_in_later_epochs)):
        remaining = [(before.left, *before.left_in_later_epochs), (after.left, *after.left_in_later_epochs)]
        before_left, after_left = (
            x[epoch - ledger.epoch] if 0 <= epoch - ledger.epoch < len(x) else (() if epoch < ledger.epoch else whole)
            for x, ledger in zip(remaining, (before, after), strict=True)
        )
        done = subtract_ranges(before_left, after_left)
        if done:
            found.append((epoch, done))
    return found
