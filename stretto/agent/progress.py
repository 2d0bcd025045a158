"""How far the training is, which agents take part, and what follows when an exchange has ended.

When agents have exchanged gradients or weights, all of them know which batches are trained. Each agent then commits
these batches to its shards, and adopts the new members if agents have joined or left.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from statistics import median
from typing import Any, Final, TypeVar

import msgspec
import torch

from stretto.agent.checkpointing import RunCheckpointer
from stretto.agent.communication import run_blocking
from stretto.agent.end_of_run import EndOfRun
from stretto.agent.state import AgentState
from stretto.communicator import Communicator
from stretto.core import World
from stretto.core.event_log import EventLog
from stretto.core.logging import logger
from stretto.core.round import RoundResult
from stretto.data import Ledger, Shard, shares_from_speeds, unsharded_loader_warning
from stretto.errors import Diverged
from stretto.parameter_server.partition import TrainingStatus
from stretto.training.buckets.bucket import Requests

_WINDOW: Final = 64
"""The number of batches over which the speed is measured."""


class SpeedMeter:
    """Measures how fast this agent computes, without the time in which it waits for others.

    The speed is the median over the last batches, so an evaluation between two batches does not matter.
    """

    def __init__(self) -> None:
        self._speeds: deque[float] = deque(maxlen=_WINDOW)
        self._share = self._batch_start = self._waited_before = 0.0

    def batch_started(self, share: float, waited: float) -> None:
        """Call this when a batch begins.

        Args:
            share: the size of the batch, relative to an equal part of the step.
            waited: seconds in which this agent has waited for others so far.
        """
        now = time.monotonic()
        busy = now - self._batch_start - (waited - self._waited_before)
        if self._batch_start and self._share and busy > 0:
            self._speeds.append(self._share / busy)
        self._share, self._batch_start, self._waited_before = share, now, waited

    @property
    def speed(self) -> float:
        """Shares of a step per second; 0 before anything was measured."""
        return median(self._speeds) if self._speeds else 0.0


T = TypeVar("T")
_MAX_SHARE: Final = 16
"""The share of the fastest agent. Differences in speed of less than a sixteenth are regarded as noise."""


@dataclass(frozen=True, slots=True)
class SyncCallback:
    """A function that all agents call together each time ``every`` more samples are trained; never if 0."""

    every: int = 0
    callback: Callable[[], object] = lambda: None

    def call_if_due(self, before: int, after: int) -> None:
        """Call it if due, given how many samples were trained at the last synchronization and are now."""
        if self.every and after // self.every > before // self.every:
            self.callback()


class Progress:
    """The progress of the run, as this agent knows it.

    Attributes:
        world: the agents that take part. It changes between two steps, when agents join or leave.
        rank: the rank of this agent.
        speed_meters: the speed of this agent, by the ``id`` of the shard; for shards whose batches depend on the speed.
        sync_callback: with parameter servers: called when the agents synchronize.
        staleness: with parameter servers: how many pushes arrived how many pushes late, until the last synchronization.
        end_of_run: ends the data if the others have finished without this agent.
        last_join_step: the step after which an agent joined last; -1 if none has.
    """

    def __init__(
        self,
        world: World,
        rank: int,
        communicator: Communicator | None,
        state: AgentState,
        checkpointer: RunCheckpointer,
        event_log: EventLog,
    ) -> None:
        self.world, self.rank = world, rank
        self._communicator, self._state, self._checkpointer, self._event_log = (
            communicator,
            state,
            checkpointer,
            event_log,
        )
        self.speed_meters: dict[int, SpeedMeter] = {}
        self.sync_callback = SyncCallback()
        self.staleness: dict[int, int] = {}
        self.end_of_run = EndOfRun(state, checkpointer)
        self.last_join_step = -1
        self._checked_sharding = False

    @property
    def size(self) -> int:
        return self.world.size

    @property
    def members(self) -> tuple[int, ...]:
        return self.world.uids

    @property
    def steps(self) -> int:
        """The steps of the run, of all agents together."""
        return self._state.steps

    @property
    def samples(self) -> int:
        """The samples trained by all agents; without ``agent.shard()`` the steps of all agents."""
        return self._state.data.samples_trained if self.batches_drawn is not None else self.steps * self.size

    @property
    def batches_drawn(self) -> int | None:
        """How many batches each agent has drawn; None if the data does not come from ``agent.shard()``."""
        return self._state.batches_drawn

    @property
    def last_batch_drawn(self) -> bool:
        """Whether the last batch of the data was drawn, as far as that is known."""
        shard = self._state.data.training_shard
        return self.batches_drawn is not None and shard is not None and shard.is_last_batch

    @property
    def saves_checkpoints(self) -> bool:
        """Whether this run writes checkpoints."""
        return self._checkpointer.is_enabled

    @property
    def switch_pending(self) -> bool:
        """Whether the strategy is about to change, or this agent has missed a change."""
        return self._state.switch_request.announced or bool(self._state.switch_request.others_use)

    def requests(self) -> Requests:
        """Return what this agent asks of the others in the next exchange."""
        skipped = self._state.skipped_batches
        batch_skipped = skipped.samples > 0 or skipped.current_skipped()
        return Requests(
            checkpoint=self._checkpointer.is_due,
            join=self._communicator is not None and self._communicator.agent_waiting_to_join,
            switch=self._state.switch_request.needed,
            batch_skipped=batch_skipped,
        )

    # After an exchange

    def on_gradients_exchanged(self, result: RoundResult, requests: Requests, *, first: bool) -> None:
        """The gradients of a backward pass were exchanged.

        Args:
            first: whether it was the first exchange since a batch was drawn. Only that one commits the batch.
        """
        if result.not_in_world:
            if result.others_finished:
                self.end_of_run.on_loop_ended()
            return
        if result.others_finished:
            self.end_of_run.on_others_finished(trains=True)
        self._record_requests(requests)
        if first:
            self._commit_batches(result, steps=1, pending=0)
        else:
            self.on_members_changed(result)

    def on_others_finished(self) -> None:
        """The others have left the run. Weights that this exchange has averaged are not used yet."""
        synchronizer = self._state.synchronizer
        self.end_of_run.on_others_finished(trains=synchronizer is not None and synchronizer.trains_locally)

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None:
        """Weights, pseudo-gradients or delayed gradients were exchanged.

        All batches drawn before are trained now by the agents that took part, except the last ``pending`` ones.
        """
        if result.not_in_world:
            return
        self._record_requests(requests)
        drawn = self.batches_drawn
        self._commit_batches(result, steps=1 if drawn is None else drawn - pending - self.steps, pending=pending)

    def on_servers_stopped(self, result: RoundResult, status: bytes, requests: Requests) -> None:
        """All agents have stopped at a synchronization with the parameter servers, which report what is trained."""
        self._record_requests(requests)
        training_status = msgspec.json.decode(status, type=TrainingStatus)
        self.staleness = training_status.staleness
        before = after = 0
        data = self._state.data
        if data.ledger is not None:
            assert training_status.ledger is not None
            before, after = data.ledger.trained_samples, training_status.ledger.trained_samples
            data.set_ledger(training_status.ledger)
            self._state.steps = training_status.ledger.steps
            if requests.batch_skipped:
                self._exclude_skipped_samples(training_status.ledger)
        self.on_members_changed(result)
        self.sync_callback.call_if_due(before, after)

    def _exclude_skipped_samples(self, ledger: Ledger) -> None:
        """Record in the ledger how many samples the scripts of all agents have skipped."""
        assert self._communicator is not None
        skipped = self._state.skipped_batches
        (mean, share), result = self._communicator.average_numbers(
            [skipped.samples, 1], "the report of skipped batches"
        )
        if result is not None and not result.not_in_world:
            skipped.samples, skipped.reported = 0, False
            samples = round(mean / share * len(result.contributors))
            if samples:
                self._state.data.set_ledger(ledger.add_skipped(samples))

    def on_members_changed(self, result: RoundResult) -> None:
        """Adopt the new members and ranks if the exchange has ended with other ones."""
        if result.world is None:
            return
        if result.others_finished:
            self.on_others_finished()
        if set(result.world.uids) - set(self.world.uids):
            self.last_join_step = self.steps
        self.world, self.rank = result.world, result.rank
        for shard in self._state.shards:
            shard.update_members(None, self.rank, self.size, members=self.members)
        self.enter_world()

    def enter_world(self) -> None:
        """Set up the communication among new members. All of them call it before anything else."""
        assert self._communicator is not None
        result = self._communicator.enter_world(self.world, self.rank)
        if result is not None:
            self.on_members_changed(result)

    def run_exchange(self, exchange: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine of a synchronizer to its end.

        Raises:
            Diverged: weights are not finite. The message names the last checkpoint.
        """
        try:
            return run_blocking(exchange)
        except Diverged as e:
            raise self._checkpointer.add_last_checkpoint(e) from None

    def _record_requests(self, requests: Requests) -> None:
        """Record what any agent has asked for. All agents learn it in the same exchange."""
        if requests.checkpoint:
            self._checkpointer.on_requested()
        if requests.switch:
            self._state.switch_request.announce()
        self._state.skipped_batches.reported |= requests.batch_skipped

    def _warn_if_unsharded(self) -> None:
        """After the first step: warn if the script seems to give the same samples to all agents."""
        checked, self._checked_sharding = self._checked_sharding, True
        if not checked and self.batches_drawn is None and self.rank == 0 and self.size > 1:
            warning = unsharded_loader_warning(self.size)
            if warning:
                logger.info(warning)

    def _commit_batches(self, result: RoundResult, *, steps: int, pending: int) -> None:
        """Record that batches are trained.

        Args:
            steps: how many steps of the run this completes.
            pending: how many of the last batches are not exchanged yet.
        """
        self._warn_if_unsharded()
        state = self._state
        epochs = [shard.ledger.epoch for shard in state.shards]
        state.steps += steps
        state.data.commit_future(result.contributors)
        shards = [shard for shard in state.shards if isinstance(shard, Shard)]
        for shard in shards:
            shard.commit(result.contributors, keep_pending=pending if shard is state.data.training_shard else 0)
        self.on_members_changed(result)
        for shard, epoch_before in zip(shards, epochs, strict=True):
            if shard.ledger.epoch > epoch_before and id(shard) in self.speed_meters:
                self._rebalance_shares(shard, self.speed_meters[id(shard)])

    def _rebalance_shares(self, shard: Shard, speed_meter: SpeedMeter) -> None:
        """At the end of an epoch: compare the speeds of all agents, and divide the next epoch accordingly."""
        assert self._communicator is not None
        x, mean = self._communicator.scratch[: 16 * self.size].view(torch.float64).view(2, self.size)
        x.zero_()
        x[self.rank] = speed_meter.speed * self.size
        result = self._communicator.average(x, mean)
        if result is not None and result.world is not None:
            return  # the members have changed: equal shares until the next epoch
        shares = shares_from_speeds(mean.tolist(), _MAX_SHARE)
        shard.update_members(None, self.rank, self.size, shares, members=self.members)
        self._event_log.event("shares", shares=shares)
