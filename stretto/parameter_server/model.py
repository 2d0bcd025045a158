"""Objects that a process creates from a :class:`ModelSpec`: partitions, codecs and the strategy's server options."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from stretto.codecs import Identity
from stretto.codecs.metered import CodecMeter, MeteredCodec
from stretto.core import Codec, Payload, Strategy, TensorInfo
from stretto.core.registry import parse
from stretto.core.round import BucketLayout
from stretto.core.tensor_info import derive_seed
from stretto.errors import UsageError
from stretto.parameter_server.client import Client
from stretto.parameter_server.partition import PartitionState
from stretto.parameter_server.partitioning import Partition, plan_partitions
from stretto.parameter_server.placement import ModelSpec
from stretto.strategies.server_options import ServerOptions

_SEED: Final = 6


def _parse_strategy(text: str) -> Strategy:
    strategy: Strategy = parse(text, "strategy")
    return strategy


@dataclass(frozen=True, slots=True)
class Factories:
    """Functions that create partitions, clients and strategies. The simulator replaces some of them."""

    partition: Callable[..., PartitionState] = PartitionState
    client: Callable[..., Client] = Client
    strategy: Callable[[str], Strategy] = _parse_strategy


DEFAULT_FACTORIES: Final = Factories()


class AgentBuffers:
    """An agent's gradients and values in memory; a :class:`stretto.parameter_server.received_values.BufferLookup`.

    Args:
        values: the values, by bucket.

    Attributes:
        gradients: what is pushed next, by bucket: all elements, or, of an embedding table, row indices (int64,
            ascending) and the elements of these rows.
    """

    def __init__(self, values: Sequence[Tensor]) -> None:
        self._values = values
        self._by_partition: dict[int, Tensor] = {}
        self.gradients: Sequence[Payload] = ()

    def gradient(self, partition: Partition) -> Payload:
        gradient = self.gradients[partition.bucket]
        if not partition.width:
            return (gradient[0][partition.start : partition.stop],)
        if not gradient:
            return ()
        rows, elements = gradient
        width = partition.width
        first, last = partition.rows_within(rows)
        return rows[first:last] - partition.start // width, elements[first * width : last * width]

    def values(self, partition: Partition) -> Tensor:
        view = self._by_partition.get(partition.number)
        if view is None:
            view = self._values[partition.bucket][partition.start : partition.stop]
            self._by_partition[partition.number] = view
        return view


class ServerModel:
    """The partitions of a model, and how they are trained.

    Args:
        spec: the description that all processes share.
        meter: counts the time of the codecs.
        factories: functions that create the parts.

    Raises:
        UsageError: the strategy has no parameter server.
    """

    def __init__(self, spec: ModelSpec, meter: CodecMeter, factories: Factories = DEFAULT_FACTORIES) -> None:
        strategy = factories.strategy(spec.strategy)
        if not isinstance(strategy.exchange, ServerOptions):
            raise UsageError(f"{spec.strategy} has no parameter server; use bsp, ssp or asp")
        self.spec, self.options, self._create = spec, strategy.exchange, factories.partition
        self.codec, self.pull = _metered(strategy.codec, meter), _metered(self.options.pull, meter)
        self.partitions = plan_partitions(spec.buckets, self.options.slot)

    @property
    def placement_options(self) -> tuple[Sequence[Partition], int | None, int]:
        """What a placement depends on: the partitions, the staleness limit and the number of replicas."""
        return self.partitions, self.options.staleness, self.options.replicas

    def forwards_mean(self, partition: Partition, shared_memory: bool) -> bool:
        """Whether a replica sends the next one the mean of all pushes instead of each push, as that is less.

        With compression each push is sent. So it is if all replicas read pushes from ``shared_memory``.
        """
        if self.options.staleness != 0:
            return False
        return partition.width > 0 or (self.codec == Identity() and not shared_memory)

    def has_partial_rows(self, partition: Partition) -> bool:
        """Whether agents have only the rows that they looked up, each in its own version."""
        return partition.width > 0 and self.options.lazy

    def tensor_info(self, partition: Partition, layouts: Sequence[BucketLayout] = (), uid: int = 0) -> TensorInfo:
        """Describe the elements of a partition for a codec.

        Args:
            layouts: by bucket, the parameters in it.
            uid: the agent, which has random numbers of its own.
        """
        dtype, seed = getattr(torch, partition.dtype), derive_seed(_SEED, partition.number)
        if not layouts:
            return TensorInfo((partition.elements,), dtype, seed=seed)
        layout = layouts[partition.bucket]
        bucket = TensorInfo((layout.num_gradients,), dtype, layout.parameters, seed, derive_seed(seed, uid))
        return bucket.part(partition.start, partition.stop, partition.number)

    def create_partition(self, partition: Partition, values: Tensor | None = None) -> PartitionState:
        """Create the state of a partition that starts with a copy of ``values``, by default zeros."""
        info = self.tensor_info(partition)
        start = torch.zeros(partition.elements, dtype=info.dtype) if values is None else values.clone()
        return self._create(partition, self.options, self.spec.optimizer, self.codec, info, start)


def _metered(codec: Codec, meter: CodecMeter) -> Codec:
    return codec if codec == Identity() else MeteredCodec(codec, meter)
