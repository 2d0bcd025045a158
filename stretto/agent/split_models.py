"""What an agent asks of split models. :mod:`stretto.parallel.feature` provides it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from torch import nn
from torch.optim import Optimizer

from stretto.core import Strategy
from stretto.core.features import load_feature
from stretto.core.round import RoundResult
from stretto.data import ShardedLoader
from stretto.training.interface import BucketExchange
from stretto.training.state import TrainingState


class Replica(Protocol):
    """Keeps one process in step with the other processes of its agent."""

    @property
    def leads(self) -> bool:
        """Whether this is the first process of the agent, which has the data and decides."""
        ...

    @property
    def size(self) -> int:
        """The number of processes."""
        ...

    def before_prepare(self, models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> None: ...
    def adapt_strategy(self, strategy: Strategy) -> Strategy: ...
    def track_copies(self, models: Sequence[nn.Module], *, differ: bool) -> None: ...
    def on_prepared(self, strategy: Strategy, models: Sequence[nn.Module]) -> None: ...
    def broadcast_text(self, text: str) -> str: ...
    def shard(self, dataset: Any, create: Callable[[], ShardedLoader]) -> ShardedLoader: ...
    def epochs(self, count: int) -> Iterator[int]: ...
    def parallelize(
        self, model: nn.Module, plan: Mapping[str, str] | None, example: Any, schedule: str
    ) -> nn.Module: ...
    def pipeline(self, stage: nn.Module, loss: Any, microbatches: int) -> Any: ...


class WholeRounds(Protocol):
    """Exchanges buckets so that a round counts for all parts of the model, or for none."""

    def all_reduce(
        self, group: int, exchanges: Sequence[BucketExchange], *, barrier: bool
    ) -> Callable[[], RoundResult]: ...
    def all_reduce_bucket(
        self, group: int, count: int, exchange: BucketExchange, *, barrier: bool
    ) -> Callable[[], RoundResult | None]: ...


class UndividedLayers(Protocol):
    """The layers that an earlier release has saved whole, and that are split now."""

    def with_former_shapes(self, shared: Mapping[str, Any]) -> dict[str, Any]: ...
    def drop_names(self, shared: dict[str, Any]) -> None: ...
    def divide(self, state: TrainingState, shared: dict[str, Any], own_states: Sequence[dict[str, Any]]) -> None: ...


class SplitModels(Protocol):
    """Starts agents of several processes, and reads their models."""

    def join(self, link: str | None, replica: str, environ: Mapping[str, str], *, spread: bool, gpus: bool) -> Any:
        """Return the ``Agent`` of this process. The arguments are those of ``stretto.join()``."""
        ...

    def with_local_parameters(self, model: nn.Module) -> nn.Module:
        """Return the model with the parts of its parameters that this process holds."""
        ...

    def undivided_layers(self, models: Sequence[nn.Module]) -> UndividedLayers: ...


def load_split_models() -> SplitModels:
    split_models: SplitModels = load_feature("split models")
    return split_models
