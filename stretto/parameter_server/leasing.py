"""Connects a :class:`LeasedShard` to the synchronizer that requests its samples."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from stretto.data import LoaderOptions
from stretto.data.listener import ShardListener
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.parameter_server.leased_shard import LeasedShard
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.samples import DataOptions
from stretto.parameter_server.training.synchronizer import ParameterServerSynchronizer, synchronizer_of
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.step import Step


def create_shard(
    prepared: PreparedModels,
    position: Position,
    step: Step,
    loader: LoaderOptions,
    epochs: int,
    meet_every: int,
    listen: Callable[[AnyShard], ShardListener],
) -> LeasedShard:
    """Return a shard that requests its samples from the servers."""
    servers = synchronizer_of(prepared)

    def before_leasing() -> None:
        position.on_leasing_started(shard)
        data_options = DataOptions(shard.ledger, loader.part_size, shard.end_epoch, meet_every)
        step.run(servers.start_epoch(msgspec.json.encode(data_options), loader.part_size))

    def request_samples(ahead: bool) -> Lease | None:
        if step.skipped_batches.check_without_exchange():
            servers.skip_batch()
        return step.run(servers.next_assignment(ahead))

    shard: LeasedShard = LeasedShard(
        loader,
        ...,
        request_samples,
        before_leasing=before_leasing,
        return_lease=lambda number: step.run(servers.return_assignment(number)),
        epochs=epochs,
        rank=position.rank,
        size=position.size,
    )
    shard.listener = _Listener(listen(shard), shard, servers, position, step)
    return shard


class _Listener(ShardListener):
    """Tells the servers of passes and batches, besides the agent's listener, which does not get ``on_left()``."""

    def __init__(
        self,
        agent: ShardListener,
        shard: LeasedShard,
        servers: ParameterServerSynchronizer,
        position: Position,
        step: Step,
    ) -> None:
        self._agent, self._shard, self._servers = agent, shard, servers
        self._position, self._step = position, step

    def on_pass_start(self) -> None:
        shards = self._position.data.shards
        if any(other.in_progress for other in shards if other is not self._shard):
            raise UsageError(
                "with parameter servers a script can loop over one agent.shard() at a time, and another loop has "
                "not ended yet: put the data into one dataset, or take a strategy without servers (allreduce)"
            )
        if any(other.has_looked for other in shards):  # (the servers would mix up their samples)
            raise UsageError(
                "with parameter servers a script cannot look at a batch of one agent.shard() and then draw from "
                "another: look at the dataset instead, as with dataset[0]"
            )
        self._agent.on_pass_start()
        if not self._shard.closed:
            self._step.run(self._servers.before_epoch())

    def before_batch(self, end: bool) -> None:
        is_pause, self._servers.pauses_to_save = self._servers.pauses_to_save, False
        self._agent.before_batch(end and not is_pause)
        if end and is_pause:
            self._shard.continue_after_pause()

    def on_batch(self, share: float) -> None:
        self._agent.on_batch(share)
        self._servers.batch_started(self._shard.lease_number, share)

    def on_empty_pass(self, whole: bool) -> None:
        self._agent.on_empty_pass(whole)

    def is_unused(self) -> bool:
        return self._agent.is_unused()

    def is_overtaken(self) -> bool:
        return self._agent.is_overtaken()

    def is_behind(self) -> bool:
        return self._agent.is_behind()

    def look_at(self) -> list[Any]:
        return self._agent.look_at()
