"""Codecs, server partitions and models without data, for forecasts.

They work with fake tensors, which have a shape and a dtype but no values. Sizes, decisions and simulated times are
those of the real objects.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any, ClassVar, cast

import torch
from torch import Tensor, nn

from stretto.autotune.forecast.codec_timing import DECODING
from stretto.autotune.forecast.situation import Costs
from stretto.codecs import Feedback, Identity
from stretto.core import Codec, CodecState, Groups, ParameterInfo, Payload, Strategy, TensorInfo
from stretto.parameter_server.messages import Rows, Update
from stretto.parameter_server.optimizers import OptimizerSpec, ServerOptimizer
from stretto.parameter_server.partition import PartitionState
from stretto.parameter_server.partitioning import Partition
from stretto.strategies.server_options import ServerOptions
from stretto.training.buckets.bucket import BucketOptions
from stretto.transport.simulated.fake_tensor import ByteCounter, fake_tensor


class FakeCodec:
    """A codec whose payloads have the size of those of ``codec``.

    Instead of computing, it calls ``work`` with the seconds that the real codec takes.
    """

    kind: ClassVar[str] = "codec"

    def __init__(
        self, codec: Codec, costs: Costs, work: Callable[[float], object], memory_counter: ByteCounter
    ) -> None:
        self._codec, self._costs, self._work, self._memory_counter = codec, costs, work, memory_counter
        self._cost = dict(costs.codecs).get(str(codec), costs.codec)
        self.summable, self.unbiased, self.contracts = codec.summable, codec.unbiased, codec.contracts
        self.passes, self.exact, self.size, self.bound = codec.passes, codec.exact, codec.size, codec.bound

    def __str__(self) -> str:
        return str(self._codec)

    def groups(self, like: TensorInfo) -> Groups:
        return tuple((self._fake(codec), ranges) for codec, ranges in self._codec.groups(like))

    def _fake(self, codec: Codec) -> Codec:
        return codec if codec == Identity() else FakeCodec(codec, self._costs, self._work, self._memory_counter)

    def init(self, like: TensorInfo) -> CodecState:
        """Returns the state; the residual of error feedback is as large as the tensor."""
        return (
            fake_tensor((like.numel,), torch.float32, self._memory_counter)
            if isinstance(self._codec, Feedback)
            else None
        )

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        self._work(self._cost * like.numel * like.dtype.itemsize)
        return self._payload(like), state

    def next_pass(self, mean: Payload, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        return self._payload(like), state

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        self._work(DECODING * self._cost * like.numel * like.dtype.itemsize)
        return fake_tensor(like.shape, like.dtype, self._memory_counter), state

    def _payload(self, like: TensorInfo) -> Payload:
        """Returns the payload of one pass. Payloads that can be summed are floats."""
        nbytes = -(-self.size(like) // self.passes)
        if self.summable:
            return (fake_tensor((-(-nbytes // 4),), torch.float32, self._memory_counter),)
        return (fake_tensor((nbytes,), torch.uint8, self._memory_counter),)

    def residual(self, like: TensorInfo, state: CodecState) -> None: ...
    def subtract_sent(self, y: Tensor, payload: Payload, like: TensorInfo, state: CodecState) -> None: ...


def with_fake_codecs(
    strategy: Strategy, costs: Costs, work: Callable[[float], Any], memory_counter: ByteCounter
) -> Strategy:
    """Returns the strategy with a :class:`FakeCodec` in place of each codec."""

    def fake(codec: Codec) -> Codec:
        return codec if codec == Identity() else FakeCodec(codec, costs, work, memory_counter)

    exchange = strategy.exchange
    if isinstance(exchange, ServerOptions):
        exchange = replace(exchange, pull=fake(exchange.pull))
    return replace(strategy, codec=fake(strategy.codec), exchange=exchange)


class FakeOptimizer:
    """A :class:`stretto.parameter_server.optimizers.ServerOptimizer` that writes to ``values`` and has no state."""

    params: list[Tensor]
    ranges: list[tuple[int, int]]

    def __init__(self, values: Tensor) -> None:
        self.params, self.ranges, self._values = [], [], values

    @property
    def legacy_ranges(self) -> list[tuple[int, int]]:
        return []

    def step(self, update: Update, hyper: Sequence[float], scale: float, unused: Collection[int] = frozenset()) -> None:
        self._values.add_(update.values if isinstance(update, Rows) else update)

    def state_of(self, p: Tensor) -> dict[str, Any]:
        return {}

    def state(self) -> list[dict[str, Any]]:
        return []

    def load(self, state: list[dict[str, Any]], ranges: Sequence[Sequence[int]] | None = None) -> None: ...

    def move_values(self, values: Tensor) -> None:
        self._values = values


class FakeOptimizerSpec:
    """Has the parameter groups of a real :class:`OptimizerSpec`, and creates a :class:`FakeOptimizer`."""

    def __init__(self, rule: OptimizerSpec) -> None:
        self.groups, self.hyperparameters = rule.groups, rule.hyperparameters

    def create(self, slot: Partition, values: Tensor) -> ServerOptimizer:
        return FakeOptimizer(values)


def fake_partition(
    memory_counter: ByteCounter,
    slot: Partition,
    server: ServerOptions,
    rule: OptimizerSpec,
    codec: Codec,
    like: TensorInfo,
    values: Tensor,
) -> PartitionState:
    """Returns a server partition without data, whose memory is counted by ``memory_counter``."""
    steps = FakeOptimizerSpec(rule)
    held = fake_tensor((slot.elements,), like.dtype, memory_counter)
    return PartitionState(slot, server, steps, codec, like, held)  # type: ignore[arg-type]


class FakeModel:
    """A model without data. It has those methods of ``nn.Module`` that the synchronizers use.

    Attributes:
        named: the name and shape of each parameter, by the ``id`` of the parameter.
        room: allocates the memory of the buckets.
    """

    def __init__(self, parameters: Sequence[ParameterInfo], buffers: int, memory_counter: ByteCounter) -> None:
        self._parameters = [fake_tensor(piece.shape, counter=memory_counter) for piece in parameters]
        self._buffers = {"buffers": fake_tensor((buffers,), counter=memory_counter)} if buffers else {}
        self.named = {id(p): piece for p, piece in zip(self._parameters, parameters, strict=True)}
        self.room = BucketOptions(lambda nbytes: fake_tensor((nbytes,), torch.uint8, memory_counter))
        self._memory_counter = memory_counter

    def reserve(self, nbytes: int) -> Tensor:
        """Returns memory (uint8) that does not count as in use. Bytes that are written to it count."""
        return fake_tensor((0,), torch.uint8, self._memory_counter).view(nbytes, 1).flatten()

    @property
    def module(self) -> nn.Module:
        return cast(nn.Module, self)

    def parameters(self) -> Iterator[Tensor]:
        return iter(self._parameters)

    def buffers(self) -> Iterator[Tensor]:
        return iter(self._buffers.values())

    def modules(self) -> Iterator[nn.Module]:
        """Yields the model itself: it has one layer."""
        yield self.module

    def named_modules(self) -> Iterator[tuple[str, nn.Module]]:
        """Yields nothing: the model has no sparse embeddings."""
        return iter(())
