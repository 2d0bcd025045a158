"""Simulated training loops: computing only takes virtual time, and communication runs the real code.

Local training, delayed gradients and parameter servers use their real synchronizers of
:mod:`stretto.training` with fake tensors. For gradients at every step this module repeats what
:mod:`stretto.training.gradients.allreduce` does: a bucket is sent when the backward pass has computed all of its
gradients. Each parameter is taken to need the same time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, cast

import msgspec
import torch
from torch import Tensor

from stretto.autotune.forecast.fake_parts import FakeModel
from stretto.autotune.forecast.simulated_communicator import SimulatedCommunicator
from stretto.core import Strategy
from stretto.core.round import BucketLayout
from stretto.data import Ledger
from stretto.parameter_server.placement import ModelSpec
from stretto.parameter_server.samples import DataOptions
from stretto.parameter_server.training.gradients import ServerGradients
from stretto.parameter_server.training.pseudo_gradients import ServerPseudoGradients
from stretto.parameter_server.training.requests import MESSAGE_BYTES
from stretto.parameter_server.training.synchronizer import ParameterServerSynchronizer
from stretto.strategies import allreduce
from stretto.strategies.schedules import PerLayer
from stretto.strategies.server_options import ServerOptions
from stretto.training.buckets.bucket import (
    MIN_ROUND_BYTES,
    Bucket,
    BucketOptions,
    bucket_layouts,
    exchanged_parameters,
    make_buckets,
)
from stretto.training.buckets.model_buffers import ModelBuffers
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.interface import status_tensors
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.transport.simulated import SimulatedLink
from stretto.transport.simulated.fake_tensor import ByteCounter

FORWARD: Final = 1 / 3
"""Part of the forward pass in the computing time of a step; the backward pass takes about twice as long."""
_CPU_MEMORY: Final = BucketOptions(lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8))


class ComputeTime:
    """The time that the training process spends on its own work.

    Args:
        seconds: computing time of a step.
        per_byte: seconds for each byte that is written to the tensors of ``memory_counter``.
    """

    def __init__(self, link: SimulatedLink, seconds: float, per_byte: float, memory_counter: ByteCounter) -> None:
        self._link, self._seconds, self._per_byte, self._memory_counter = link, seconds, per_byte, memory_counter
        self._counted = 0

    async def compute(self, part: float = 1.0) -> None:
        """Takes the time of a part of a step."""
        await self._link.sleep(part * self._seconds)

    async def write(self) -> None:
        """Takes the time of all bytes written since the last call."""
        before, self._counted = self._counted, self._memory_counter.written
        await self._link.sleep(self._per_byte * (self._counted - before))


class Trainer(ABC):
    """A training loop that synchronizes ``model`` with ``strategy``."""

    def __init__(
        self, strategy: Strategy, model: FakeModel, compute_time: ComputeTime, communicator: SimulatedCommunicator
    ) -> None:
        self._strategy, self._model, self._compute_time, self._communicator = (
            strategy,
            model,
            compute_time,
            communicator,
        )

    @abstractmethod
    async def begin(self) -> None:
        """Prepares the model before the first step."""

    async def train_batch(self) -> None:
        """Trains one batch."""
        await self.step()
        await self._compute_time.write()

    @abstractmethod
    async def step(self) -> None: ...

    def _configure_session(self, buckets: Sequence[Bucket], *more: BucketLayout) -> None:
        self._communicator.session.configure_group(
            0, self._strategy, [*bucket_layouts(buckets, self._model.named), *more]
        )


class GradientTrainer(Trainer):
    """Averages the gradients at every step."""

    async def begin(self) -> None:
        models, room = [self._model.module], self._model.room
        self._model_buffers = ModelBuffers(models, room)
        self._buckets = make_buckets(
            exchanged_parameters(models), self._model_buffers.numel, room, buffer_dtype=self._model_buffers.dtype
        )
        self._configure_session(self._buckets)

    async def step(self) -> None:
        communicator, buckets, compute_time = self._communicator, self._buckets, self._compute_time
        each = (1 - FORWARD) / sum(len(bucket.parameters) for bucket in buckets)
        await compute_time.compute(FORWARD)
        results = []
        communicator.next_round()
        for number, bucket in enumerate(buckets):
            await compute_time.compute(each * len(bucket.parameters))
            for place in range(len(bucket.parameters)):
                bucket.copy_gradient(place)
            bucket.prepare_to_send(1.0)
            results.append(
                communicator.all_reduce_bucket(bucket.flat, number, len(buckets), barrier=True, bucket=number)
            )
        for result in results:
            await result
        for bucket in buckets:
            self._model_buffers.copy_out(bucket.finish()[0])


class DelayedTrainer(Trainer):
    """Averages the gradients at every step and applies them one step later."""

    async def begin(self) -> None:
        self._synchronizer = DelayedGradientSynchronizer(
            [self._model.module],
            self._model.room,
            status_tensors(_CPU_MEMORY),
            self._communicator,
            self._communicator,
            joining=False,
            on_backward_end=lambda one: None,
        )
        self._configure_session(self._synchronizer.buckets, BucketLayout(0))

    async def step(self) -> None:
        await self._compute_time.compute()
        await self._synchronizer.exchange()


class LocalTrainer(Trainer):
    """Trains locally, and exchanges pseudo-gradients or averages with peers."""

    async def begin(self) -> None:
        model, network = self._model, self._communicator.network
        room = replace(model.room, allocate=model.reserve, min_round_bytes=MIN_ROUND_BYTES, network=lambda: network)
        pseudo_gradients = PseudoGradients([model.module], self._strategy, room)
        transfers = pseudo_gradients.transfers
        self._in_use = model.room.allocate(
            transfers.used_bytes if transfers.is_streamed else sum(bucket.flat.nbytes for bucket in transfers.buckets)
        )
        self._synchronizer = LocalTrainingSynchronizer(
            self._strategy,
            pseudo_gradients,
            status_tensors(_CPU_MEMORY),
            self._communicator,
            self._communicator,
            joining=False,
        )
        self._configure_session(pseudo_gradients.buckets, BucketLayout(0))

    async def step(self) -> None:
        await self._compute_time.compute()
        await self._synchronizer.on_optimizer_step()


class ParameterServerTrainer(Trainer):
    """Pushes gradients or pseudo-gradients to parameter servers."""

    async def begin(self) -> None:
        exchange, models, model = cast(ServerOptions, self._strategy.exchange), [self._model.module], self._model
        pushed: ServerGradients | ServerPseudoGradients
        if self._strategy.signal == "pseudo_gradient":
            pushed = ServerPseudoGradients(models, self._strategy, model.room)
        else:
            schedule = self._strategy.schedule
            every = {key: schedule.every(p) for key, p in model.named.items()} if isinstance(schedule, PerLayer) else {}
            pushed = ServerGradients(models, _optimizer(model), model.room, model.room.allocate, every=every)
            for p in model.module.parameters():
                p.grad = p
        words = torch.empty(MESSAGE_BYTES, dtype=torch.uint8)
        self._synchronizer = ParameterServerSynchronizer(
            pushed,
            status_tensors(_CPU_MEMORY),
            words,
            self._communicator,
            self._communicator,
            joining=False,
            synchronous=exchange.staleness == 0,
        )
        self._communicator.session.configure_group(0, allreduce(), [BucketLayout(0)])
        spec = ModelSpec(str(self._strategy), pushed.served_buckets, pushed.optimizer_spec)
        values = [bucket.values for bucket in pushed.buckets]
        self._communicator.session.start_serving(msgspec.msgpack.encode(spec), pushed.layouts(model.named), values)
        await self._synchronizer.start()
        data_options = DataOptions(Ledger.initial(1 << 40, 0, shuffle=False), 1, 1)
        await self._synchronizer.start_epoch(msgspec.json.encode(data_options), 1)

    async def step(self) -> None:
        lease = await self._synchronizer.next_assignment()
        assert lease is not None
        self._synchronizer.batch_started(lease.number, lease.share)
        await self._compute_time.compute()
        await self._synchronizer.before_optimizer_step()
        self._synchronizer.restore_gradients()
        await self._synchronizer.on_optimizer_step()


def trainer_class(strategy: Strategy) -> Callable[..., Trainer]:
    """Returns the training loop for a strategy."""
    if isinstance(strategy.exchange, ServerOptions):
        return ParameterServerTrainer
    if strategy.signal == "pseudo_gradient":
        return LocalTrainer
    return DelayedTrainer if strategy.landing.behind else GradientTrainer


def _optimizer(model: FakeModel) -> torch.optim.Optimizer:
    """Returns an optimizer of the fake parameters; its settings are sent to the servers."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1, momentum=0.9)
    optimizer.param_groups[0]["params"] = cast(list[Tensor], list(model.parameters()))
    return optimizer
