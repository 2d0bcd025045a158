"""Refuses what parameter servers cannot train."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from stretto.core import Strategy
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.parameter_server.optimizers import OptimizerSpec
from stretto.parameter_server.sparse_embeddings import sparse_parameters
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.traits import uses_servers
from stretto.training.prepared_models import PreparedModels


def check_models(strategy: Strategy, models: Sequence[nn.Module]) -> None:
    """Raise UsageError if the embeddings with sparse gradients do not fit the strategy."""
    assert isinstance(strategy.exchange, ServerOptions)
    tables = sparse_parameters(models)
    if strategy.exchange.lazy and not tables:
        raise UsageError(
            f"{strategy}: no embedding here has sparse=True, so there are no rows to fetch: leave out lazy"
        )
    for table in tables:
        if not table.is_cpu:
            raise UsageError(
                f"{strategy}: an embedding with sparse=True is on {table.device}, and servers write its rows in CPU "
                "memory: leave that layer on the CPU and move its output, or use sparse=False"
            )


def check_switch(strategy: Strategy, prepared: PreparedModels, shards: Sequence[AnyShard]) -> None:
    """Raise UsageError if the agents cannot change to or from parameter servers now."""
    to_servers = uses_servers(strategy)
    if to_servers and strategy.signal == "gradient":
        if len(prepared.optimizers) != 1:
            raise UsageError(
                f"{strategy}: parameter servers can use one optimizer, and prepare() was given "
                f"{len(prepared.optimizers)}"
            )
        OptimizerSpec.from_optimizer(prepared.optimizers[0])
    if (to_servers or prepared.parameter_server is not None) and not shards:
        raise UsageError(
            f"{strategy}: parameter servers can be used only if the data comes from agent.shard(): call it before "
            "you change the strategy"
        )
    if to_servers and any(shard.ledger.samples is None for shard in shards):
        raise UsageError(
            f"{strategy}: parameter servers cannot be used with an iterable dataset: use a map-style dataset"
        )
