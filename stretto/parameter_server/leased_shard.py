"""A shard on demand: the agent requests leases of samples from a parameter server, one batch at a time.

The server knows what all agents train; the shard only knows its own batches. Its ledger is therefore the one that all
agents received at the latest full synchronization, and does not change in between.

With worker processes, leases are requested ahead of the batches that are handed out. If no lease is free at that
moment, the request returns None, and is repeated when this agent has trained all that it has. If it returns None then,
the pass has ended. Leases that were read and not handed out are returned, for instance when the loop is left early.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from types import EllipsisType
from typing import Any, Protocol, Unpack

import msgspec

from stretto.data.assignment import count_positions
from stretto.data.base import BaseShard, BatchAssignment, ShardOptions, ShardState, parse_shard_state
from stretto.data.ledger import Ledger
from stretto.data.plan import PlanOptions, count_planned_steps
from stretto.data.sources import SampleSource, open_sample_source
from stretto.errors import UsageError


class Lease(BatchAssignment, Protocol):
    """Samples that this agent is to train."""

    @property
    def number(self) -> int:
        """Identifies the lease among those of this agent. 0 if its gradient has weight 0."""
        ...


class LeasedShard(BaseShard[Lease]):
    """One agent's batches, leased from a server.

    Args:
        dataset, batch_size, epochs: See :class:`BaseShard`, also for the other options.
        request_lease: ``request_lease(ahead)`` returns the next lease or None. ``ahead`` is true while this agent has
            leases that it has not trained. None then means that no lease is free now, and otherwise that the pass has
            ended.
        rank: The rank of this agent.
        size: The number of agents.
        before_leasing: Called before the first lease of a pass is requested, and again if the agent has joined others
            since. It is not called for passes that were trained before.
        return_lease: Called with the number of each lease that will not be trained.

    Attributes:
        sample_progress: As in :class:`BaseShard`, but the first number is as of the previous batch.
        lease_number: The number of the latest batch's lease; 0 before the first one.

    Raises:
        UsageError: ``dataset`` is not a dataset, or is an ``IterableDataset``.
    """

    lockstep = False

    def __init__(
        self,
        dataset: Any,
        batch_size: int | EllipsisType | None,
        request_lease: Callable[[bool], Lease | None],
        *,
        epochs: int = 1,
        rank: int = 0,
        size: int = 1,
        before_leasing: Callable[[], object] = lambda: None,
        return_lease: Callable[[int], object] = lambda number: None,
        **options: Unpack[ShardOptions],
    ) -> None:
        super().__init__(dataset, batch_size, epochs=epochs, **options)
        if self._initial_ledger.samples is None:
            raise UsageError(
                f"{self.loader_options.missing_length}, and a parameter server assigns samples by their index: use a "
                "map-style dataset (with __getitem__ and __len__) and a sampler with __len__, or a strategy without a "
                "server, such as allreduce() or local_sgd()"
            )
        self.lease_number = 0
        self._request_lease, self._before_leasing, self._return_lease = request_lease, before_leasing, return_lease
        self._options = PlanOptions(rank, tuple(range(size)), (1,) * size, self.loader_options.part_size, epochs)
        self._leases: deque[Lease] = deque()
        """Leases that were read and not handed out."""
        self._no_more_leases = self._leasing_started = False
        self._has_paused = False
        self._joined_pass = False
        """Whether the current pass is one that the agents we joined are in."""
        self._drawn = self._drawn_at_sync = 0

    def __len__(self) -> int:
        """Approximate number of this agent's batches in a pass.

        Assumes that all agents draw equally many from the latest full synchronization on.
        """
        remaining = count_planned_steps(self.ledger, replace(self._options, epochs=self.end_epoch))
        return self._pass_length(max(self._drawn_at_sync + remaining, self._drawn), self._options)

    def __iter__(self) -> Iterator[Any]:
        for batch in super().__iter__():
            yield batch
            self._reset_sample_progress()

    @property
    def batches_drawn(self) -> int:
        """Number of batches that this agent has drawn, over all epochs.

        Of those before a state was loaded, an equal part of all agents' batches is counted.
        """
        return self._drawn

    def set_ledger(self, ledger: Ledger) -> None:
        super().set_ledger(ledger)
        self.sample_progress = (self.sample_progress[0], ledger.trained_samples)
        self._drawn_at_sync = self._drawn

    def discard_prefetched(self) -> None:
        """Drops the batches that were read ahead, and requests new leases."""
        self._stale = True

    def continue_after_pause(self) -> None:
        """Requests leases again, also if all samples are trained: only the servers end a pass."""
        self._stale = self._has_paused = True

    def close(self) -> None:
        """Ends the iteration. Leases are not returned, since the server that granted them is no longer used."""
        self._leases.clear()
        super().close()

    def update_members(
        self,
        ledger: Ledger | None,
        rank: int,
        size: int,
        shares: Sequence[int] | None = None,
        members: Sequence[int] | None = None,
    ) -> None:
        """Updates the number of agents, which only affects the length of a pass. ``shares`` are ignored."""
        self._options = replace(self._options, rank=rank, members=tuple(members or range(size)), shares=(1,) * size)
        self.set_ledger(ledger or self.ledger)

    def state_dict(self) -> Any:
        """Returns a :class:`ShardState` as dicts, lists and numbers. A :class:`~stretto.data.Shard` can load it too."""
        state = ShardState(self.ledger, (), self._options.batch_size, self.epochs, self._epochs_before_pass)
        return msgspec.to_builtins(state)

    def load_state_dict(self, state: Any, *, join: bool = False, renamed: Mapping[int, int] | None = None) -> None:
        """Continues from the state of another agent, or of a checkpoint. Pending batches in it are leased again.

        Args:
            state: The result of :meth:`state_dict`, also that of a :class:`~stretto.data.Shard`.
            join: Whether this agent joins the agents that the state comes from, and takes over their batch size and
                epochs.
            renamed: Ignored.

        Raises:
            Disagreement: The state belongs to other data.
            DataError: The state is damaged.
        """
        loaded = parse_shard_state(state)
        self._epochs_finished_by_others = loaded.epochs_before_pass
        if join and loaded.batch_size:
            self._options = replace(self._options, batch_size=loaded.batch_size)
            self._set_epochs_per_pass(loaded.epochs)
        ledger = self.ledger.require_same_data(loaded.ledger)
        options = replace(self._options, epochs=ledger.epoch + 1)
        self._drawn = count_planned_steps(self._initial_ledger, options) - count_planned_steps(ledger, options)
        self.set_ledger(ledger)
        self.epoch = self.ledger.epoch
        self._reset_sample_progress()
        self._leasing_started, self._joined_pass, self._batches_before_pass = False, join, self._drawn
        self._forget_peek()
        self.discard_prefetched()

    def continue_from(self, other: BaseShard[Any]) -> None:
        """Takes over the pass of ``other``, which is closed."""
        super().continue_from(other)
        self._joined_pass = False

    def _reset_sample_progress(self) -> None:
        self.sample_progress = (self.ledger.trained_samples, self.ledger.trained_samples)

    def _projected_ledger(self) -> Ledger:
        return self.ledger

    @property
    def _pass_already_trained(self) -> bool:
        # The agents that we joined determine when their current pass ends, so that all of them end it together.
        if self._joined_pass:
            return self._epochs_after_pass <= self._epochs_finished_by_others
        return not self._has_paused and super()._pass_already_trained

    def _abandon_pass(self, completed: int) -> None:
        self.set_ledger(self.ledger.abandon_epoch(completed))
        self._reset_sample_progress()

    def _open_reader(self) -> Callable[[], Generator[tuple[Lease, Any]]]:
        source = self._open_source(open_sample_source)
        self._leasing_started = False
        return lambda: self._read(source)

    def _read(self, source: SampleSource) -> Generator[tuple[Lease, Any]]:
        if not self._leasing_started:
            self._leasing_started, self._joined_pass = True, False
            self._before_leasing()
        self._no_more_leases = self._has_paused = False
        try:
            while not self._no_more_leases:
                yield from source.batches(iter(self._next_lease, None))
        finally:
            for lease in self._leases:
                self._return_lease(lease.number)
            self._leases.clear()

    def _next_lease(self) -> Lease | None:
        lease = self._request_lease(bool(self._leases))
        if lease is not None:
            self._leases.append(lease)
        else:
            self._no_more_leases = not self._leases
        return lease

    def _on_handed_out(self, assignment: Lease) -> None:
        self._leases.popleft()
        self._drawn += 1
        self.lease_number = assignment.number
        self.batch_samples = count_positions(assignment.positions_to_read) if assignment.number else 0
        super()._on_handed_out(assignment)
