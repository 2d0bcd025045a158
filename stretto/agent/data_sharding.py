"""Creates the loaders that ``agent.shard()`` returns, and connects them to the rest of the agent.

Before each batch the agent does what is due between two steps. When a batch was drawn, the synchronizers learn its
weight, and the metrics how long it took to load.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from inspect import unwrap
from types import FrameType
from typing import Any, Protocol

import msgspec
from torch.optim import Optimizer
from torch.optim.swa_utils import update_bn

from stretto.agent.checkpointing import RunCheckpointer
from stretto.agent.message_exchange import MessageExchange
from stretto.agent.progress import Progress, SpeedMeter, SyncCallback
from stretto.agent.state import AgentState
from stretto.agent.synchronizers import Synchronizers
from stretto.checkpoint.state_dict import Stateful, load_local_state_dict, local_state_dict
from stretto.communicator import Communicator
from stretto.core import random_state
from stretto.data import LeasedShard, LoaderOptions, Shard, ShardedLoader, ShardHandle, describe_loader
from stretto.data.messages import MessageLoader, MessageShard, MessageStream
from stretto.errors import UsageError
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.samples import DataOptions
from stretto.training.servers.synchronizer import ParameterServerSynchronizer


@dataclass(frozen=True, slots=True)
class ShardOptions:
    """The arguments of ``agent.shard()``."""

    loader: LoaderOptions
    epochs: int
    balance: bool
    sync_callback: SyncCallback

    def matches(self, other: ShardOptions) -> bool:
        """Whether the other loader has the same data and options, so that it continues this one."""
        own, others = ((options.balance, options.sync_callback.every) for options in (self, other))
        return own == others and self.loader.matches(other.loader)


class LoadingMeter(Protocol):
    """Measures the time for loading data."""

    def on_batch_loaded(self, share: float, read_seconds: float) -> None:
        """A batch was loaded. ``share``: its size; ``read_seconds``: the time for all batches so far."""
        ...


class SkippedEpochs:
    """Undoes what a script does after epochs that were already trained.

    A script that is resumed runs through these epochs without batches. But it may still step a scheduler after each of
    them, which would then be ahead.
    """

    def __init__(self, state: AgentState) -> None:
        self._state = state
        self._saved_states: list[Any] | None = None
        self._saved_random_state: dict[str, Any] = {}

    def begin(self, whole: bool = True) -> None:
        """An epoch yields no batches. Save the state, to restore it before the next batch.

        Args:
            whole: whether the script had already finished what it does after that epoch. If not, its effect is kept.
        """
        if not whole:
            self.end()
        elif self._saved_states is None:
            self._saved_random_state = random_state.capture()
            self._saved_states = [_get_changeable_state(part) for part in self._state.stateful]
            self._state.catching_up = self._state.joined

    def end(self) -> None:
        """The next batch is about to be drawn: restore the saved state."""
        saved_states, self._saved_states = self._saved_states, None
        if saved_states is None:
            return
        self._state.catching_up = False
        for part, saved in zip(self._state.stateful, saved_states, strict=False):
            if isinstance(part, Optimizer):
                for group, values in zip(part.param_groups, saved, strict=False):
                    group.update(values)
            else:
                load_local_state_dict(part, saved)
        random_state.restore(self._saved_random_state)


def _get_changeable_state(part: Stateful) -> Any:
    """Return what a script can change without an optimizer step."""
    if isinstance(part, Optimizer):
        return [deepcopy({key: x for key, x in group.items() if key != "params"}) for group in part.param_groups]
    return deepcopy(local_state_dict(part))


def _is_called_by_update_bn() -> bool:
    """Whether :func:`torch.optim.swa_utils.update_bn` loops over the data."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("stretto."):
        frame = frame.f_back
    return frame is not None and frame.f_code is unwrap(update_bn).__code__


class ShardFactory:
    """Creates the loaders of one agent.

    Args:
        before_batch: called before each batch, when the previous one is trained.

    Attributes:
        skipped_epochs: undoes what the script does after epochs that were already trained.
        meters: measure the time for loading data.
    """

    def __init__(
        self,
        progress: Progress,
        state: AgentState,
        synchronizers: Synchronizers,
        checkpointer: RunCheckpointer,
        communicator: Communicator | None,
        before_batch: Callable[[], None],
        before_pass: Callable[[], None],
    ) -> None:
        self._progress, self._state, self._synchronizers, self._checkpointer = (
            progress,
            state,
            synchronizers,
            checkpointer,
        )
        self._communicator, self._before_batch, self._before_pass = communicator, before_batch, before_pass
        self._handles: list[tuple[ShardOptions, ShardHandle]] = []
        self.skipped_epochs = SkippedEpochs(state)
        self.meters: list[LoadingMeter] = []

    def shard(self, options: ShardOptions) -> ShardedLoader:
        """Return a loader. See :meth:`stretto.agent.Agent.shard`."""
        if self._synchronizers.parameter_server is not None and options.balance:
            raise UsageError(
                "agent.shard(): with parameter servers faster agents get more samples anyway: leave balance out"
            )
        if options.balance and options.loader.whole_batches:
            raise UsageError(
                "agent.shard(): balance=True gives faster agents more samples of each batch, but batch_sampler, "
                "drop_last, batch_size=None, and workers that read a stream keep batches whole: leave balance out"
            )
        return ShardedLoader(
            lambda: self._find_or_create_handle(options),
            options.loader,
            options.epochs,
            lambda: self._iterate_without_training(options),
        )

    def stream(
        self,
        stream: MessageStream,
        batch_size: int,
        collate_fn: Callable[[list[Any]], Any] | None,
        observe: Callable[[Any], None],
    ) -> MessageLoader:
        """Return a loader of messages. See :meth:`stretto.agent.Agent.stream`."""
        loader_options = describe_loader(stream, batch_size, collate_fn=collate_fn)
        options = ShardOptions(replace(loader_options, shuffle=False), 1, False, SyncCallback())
        return MessageLoader(
            lambda: self._find_or_create_handle(options), options.loader, 1, lambda: iter(stream), observe=observe
        )

    def _find_or_create_handle(self, options: ShardOptions) -> ShardHandle:
        """Return the shard for a loader.

        A script may create a loader for each epoch. If it has the same options as an earlier one that is not in use, it
        continues that one.
        """
        for other, handle in self._handles:
            if handle.loader is None and options.matches(other) and handle.shard.has_length_of(options.loader):
                self._progress.sync_callback = options.sync_callback
                return handle
        handle = ShardHandle(self._create_shard(options, len(self._handles)))
        self._handles.append((options, handle))
        self._state.data.add(handle.shard)
        self._synchronizers.on_shard_created()
        return handle

    def _iterate_without_training(self, options: ShardOptions) -> Iterator[Any]:
        """Yield this agent's part of the data, for loops under ``torch.no_grad()``. It does not affect the training.

        ``update_bn()`` gets all data, so that the statistics that it computes are the same on all agents.
        """
        shares: list[float] = []
        rank, size = (0, 1) if _is_called_by_update_bn() else (self._progress.rank, self._progress.size)
        shard = Shard(options.loader, epochs=options.epochs, rank=rank, size=size, on_batch=shares.append)
        return (batch for batch in shard if shares[-1])

    def rebuild(self) -> None:
        """Replace the shards if the new strategy assigns samples in another way."""
        for index, (options, handle) in enumerate(self._handles):
            shard = handle.shard
            if (
                isinstance(shard, LeasedShard)
                or self._synchronizers.parameter_server is not None
                or shard.manual_commit != self._commits_after_exchange
            ):
                handle.replace_shard(self._create_shard(options, index))
                self._state.data.replace_shard(index, handle.shard)

    @property
    def _commits_after_exchange(self) -> bool:
        """Whether an exchange decides which batches are trained. An agent alone without exchanges commits them
        itself.
        """
        return self._communicator is not None or self._state.synchronizer is not None

    def _create_shard(self, options: ShardOptions, index: int) -> Shard | LeasedShard:
        """Create the shard for a loader. ``index``: the number of the loader."""
        parameter_server = self._synchronizers.parameter_server
        if parameter_server is not None:
            self._progress.sync_callback = options.sync_callback
            return self._create_leased_shard(parameter_server, options, index)
        speed_meter = SpeedMeter() if options.balance and self._communicator is not None else None
        shard = self._create_synchronous_shard(options, speed_meter, index)
        if speed_meter is not None:
            self._progress.speed_meters[id(shard)] = speed_meter
        return shard

    def _create_synchronous_shard(self, options: ShardOptions, speed_meter: SpeedMeter | None, index: int) -> Shard:
        """Create a shard for agents that train step by step together."""
        state, progress = self._state, self._progress

        def on_batch(share: float) -> None:
            self._on_batch_drawn(share, shard)
            self._synchronizers.set_weight(share)
            if speed_meter is not None and self._communicator is not None:
                speed_meter.batch_started(share, self._communicator.waiting_seconds)

        def before_next_batch(end: bool) -> None:
            self.skipped_epochs.end()
            if not state.data.continues_step(shard, end=end):
                if state.synchronizer is not None:
                    progress.run_exchange(state.synchronizer.before_batch(end and shard is state.data.training_shard))
                self._before_batch()
            if end:
                self._synchronizers.gradient_weight.end_pass()
                state.data.repeats_samples = False
                state.recorded_means.on_epoch_end(f"{index}.{shard.epochs_after_pass}")

        kind: Callable[..., Shard] = Shard
        if isinstance(options.loader.dataset, MessageStream):
            group = MessageExchange(progress, state, self._communicator, self._checkpointer)
            kind = partial(MessageShard, group=group)
        shard: Shard = kind(
            options.loader,
            epochs=options.epochs,
            rank=progress.rank,
            size=progress.size,
            on_batch=on_batch,
            on_pass_start=self._before_pass,
            before_batch=before_next_batch,
            on_empty_pass=lambda whole: self._on_epoch_skipped(f"{index}.{shard.epochs_after_pass}", whole),
            on_left=lambda: self._on_loop_left(shard),
            manual_commit=self._commits_after_exchange,
            members=progress.members,
        )
        return shard

    def _on_loop_left(self, shard: Shard) -> None:
        """The script has left its loop early. Only agents that have returned to the run need to know that."""
        if shard is self._state.data.training_shard and self._progress.last_join_step >= 0:
            self._progress.end_of_run.on_loop_left()

    def _on_epoch_skipped(self, name: str, whole: bool) -> None:
        """An epoch yields no batches, because it is already trained."""
        self.skipped_epochs.begin(whole)
        self._state.recorded_means.on_epoch_skipped(name, whole=whole)

    def _on_batch_drawn(self, share: float, shard: Shard | LeasedShard) -> None:
        """A batch was drawn. ``share``: its size, relative to an equal part of the step."""
        self._state.recorded_means.on_batch_drawn()
        self._state.data.on_batch_drawn(shard)
        self._synchronizers.on_batch_drawn()
        # (With parameter servers it would include the time for requesting samples, which counts as waiting.)
        read_seconds = sum(shard.read_seconds for shard in self._state.shards if isinstance(shard, Shard))
        for meter in self.meters:
            meter.on_batch_loaded(share, read_seconds)

    def _create_leased_shard(
        self, parameter_server: ParameterServerSynchronizer, options: ShardOptions, index: int
    ) -> LeasedShard:
        """Create a shard whose samples are requested from the parameter servers."""
        run = self._progress.run_exchange

        def on_pass_start() -> None:
            if any(other.in_progress for other in self._state.shards if other is not shard):
                raise UsageError(
                    "with parameter servers a script can loop over one agent.shard() at a time, and another loop has "
                    "not ended yet: put the data into one dataset, or take a strategy without servers (allreduce)"
                )
            self._checkpointer.resume()
            if not shard.closed:
                run(parameter_server.before_epoch())

        def before_leasing() -> None:
            self._state.data.set_training_shard(shard)
            batch_size, interval = options.loader.part_size, options.sync_callback.every
            data_options = DataOptions(shard.ledger, batch_size, shard.end_epoch, interval)
            run(parameter_server.start_epoch(msgspec.json.encode(data_options), batch_size))

        def before_next_batch(end: bool) -> None:
            self.skipped_epochs.end()
            self._before_batch()
            if end:
                self._state.recorded_means.on_epoch_end(f"{index}.{shard.epochs_after_pass}")

        def on_batch(share: float) -> None:
            self._on_batch_drawn(share, shard)
            parameter_server.batch_started(shard.lease_number, share)

        def request_samples(ahead: bool) -> Lease | None:
            if self._state.skipped_batches.check_last():
                parameter_server.skip_batch()
            return run(parameter_server.next_assignment(ahead))

        shard = LeasedShard(
            options.loader,
            ...,
            request_samples,
            before_leasing=before_leasing,
            return_lease=lambda number: run(parameter_server.return_assignment(number)),
            epochs=options.epochs,
            rank=self._progress.rank,
            size=self._progress.size,
            on_batch=on_batch,
            on_pass_start=on_pass_start,
            before_batch=before_next_batch,
            on_empty_pass=lambda whole: self._on_epoch_skipped(f"{index}.{shard.epochs_after_pass}", whole),
        )
        return shard
