"""Connects a :class:`LeasedShard` to the synchronizer that requests its samples."""

from __future__ import annotations

from typing import Unpack

import msgspec

from stretto.data import LoaderOptions
from stretto.data.base import ShardOptions
from stretto.errors import UsageError
from stretto.parameter_server.leased_shard import LeasedShard
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.samples import DataOptions
from stretto.parameter_server.training.synchronizer import synchronizer_of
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
    **callbacks: Unpack[ShardOptions],
) -> LeasedShard:
    """Return a shard that requests its samples from the servers."""
    servers, before_pass, on_batch_drawn = synchronizer_of(prepared), callbacks["on_pass_start"], callbacks["on_batch"]

    def on_pass_start() -> None:
        if any(other.in_progress for other in position.data.shards if other is not shard):
            raise UsageError(
                "with parameter servers a script can loop over one agent.shard() at a time, and another loop has "
                "not ended yet: put the data into one dataset, or take a strategy without servers (allreduce)"
            )
        if any(other.has_looked for other in position.data.shards):  # (the servers would mix up their samples)
            raise UsageError(
                "with parameter servers a script cannot look at a batch of one agent.shard() and then draw from "
                "another: look at the dataset instead, as with dataset[0]"
            )
        before_pass()
        if not shard.closed:
            step.run(servers.before_epoch())

    def before_leasing() -> None:
        position.on_leasing_started(shard)
        data_options = DataOptions(shard.ledger, loader.part_size, shard.end_epoch, meet_every)
        step.run(servers.start_epoch(msgspec.json.encode(data_options), loader.part_size))

    def on_batch(share: float) -> None:
        assert on_batch_drawn is not None
        on_batch_drawn(share)
        servers.batch_started(shard.lease_number, share)

    def request_samples(ahead: bool) -> Lease | None:
        if step.skipped_batches.check_without_exchange():
            servers.skip_batch()
        return step.run(servers.next_assignment(ahead))

    callbacks["on_pass_start"], callbacks["on_batch"] = on_pass_start, on_batch
    shard: LeasedShard = LeasedShard(
        loader,
        ...,
        request_samples,
        before_leasing=before_leasing,
        return_lease=lambda number: step.run(servers.return_assignment(number)),
        epochs=epochs,
        rank=position.rank,
        size=position.size,
        **callbacks,
    )
    return shard
