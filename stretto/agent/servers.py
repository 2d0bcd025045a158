"""What an agent asks of parameter servers. :mod:`stretto.parameter_server.feature` provides it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from torch import Tensor, nn

from stretto.communicator import Communicator
from stretto.core import Strategy
from stretto.core.features import load_feature
from stretto.data import LoaderOptions
from stretto.data.listener import ShardListener
from stretto.data.shard_tracker import AnyShard
from stretto.training.buckets.bucket import BucketOptions
from stretto.training.exchanges import Exchanges
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.step import Step
from stretto.training.synchronizer import Handover


class Servers(Protocol):
    """The parts of parameter servers that run in a training process."""

    def check_models(self, strategy: Strategy, models: Sequence[nn.Module]) -> None:
        """Raise ``UsageError`` if ``strategy``, which uses servers, cannot train these models."""
        ...

    def check_switch(self, strategy: Strategy, prepared: PreparedModels, shards: Sequence[AnyShard]) -> None:
        """Raise ``UsageError`` if the agents cannot change to ``strategy`` now. It or the present one uses servers."""
        ...

    def start(
        self,
        prepared: PreparedModels,
        options: BucketOptions,
        bucket_bytes: int,
        communicator: Communicator,
        exchanges: Exchanges,
        step: Step,
        *,
        joining: bool,
    ) -> None:
        """Give ``prepared`` its synchronizer, and send the weights to the servers."""
        ...

    def create_shard(
        self,
        prepared: PreparedModels,
        position: Position,
        step: Step,
        loader: LoaderOptions,
        epochs: int,
        meet_every: int,
        listen: Callable[[AnyShard], ShardListener],
    ) -> AnyShard:
        """Return a shard that requests its samples from the servers. ``listen`` creates the agent's listener."""
        ...

    def fetch_state(self, prepared: PreparedModels, peers: Peers) -> tuple[Handover, dict[int, Tensor]]:
        """Copy the state of the servers to all agents, before another strategy begins.

        Returns:
            The outer momentum; and what compression has left out, by the ``id`` of parameters.
        """
        ...

    def send_state(
        self, prepared: PreparedModels, handover: Handover, residuals: dict[int, Tensor], peers: Peers
    ) -> None:
        """Send the state of the last strategy to the servers."""
        ...

    def send_earlier_state(self, prepared: PreparedModels, peers: Peers) -> None:
        """Send the states of optimizers that have made steps before ``prepare()`` to the servers.

        Raises:
            Disagreement: these states differ between agents.
        """
        ...

    def after_resume(self, state: TrainingState, partitions: Sequence[Any], peers: Peers) -> None:
        """Move optimizer states to where the strategy needs them. ``partitions``: those in the checkpoint."""
        ...


def load_servers() -> Servers:
    servers: Servers = load_feature("servers")
    return servers
