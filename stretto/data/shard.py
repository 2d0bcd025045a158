"""The deterministic shard: every agent computes its own batches, and the division adapts when agents join or leave.

A batch that was handed out is *pending* until the agent reports who took part in the exchange round that trained it
(:meth:`Shard.commit`). Only then does the ledger change. While all agents take part, batches follow the plan. If an
agent is missing, or the members change (:meth:`Shard.update_members`), the remaining samples are assigned again from
the next batch on, and batches that were read ahead are dropped. All agents commit the same batches and change members
after the same round, so they compute the same assignment without communication.

New members never affect pending batches. They are remembered, and take effect after the next commit. Batches that are
still pending then belong to the agents that received them, and new assignments begin after them. Only a loaded state
replaces pending batches: those of a joining agent do not count and are forgotten.

Batches that are not committed stay pending, also across passes, and are committed with the next ones. If no more
follow, they stay uncommitted, and :meth:`Shard.proof` reports them.

A batch is *open* until the optimizer step that contains it. An exchange of gradients commits open batches, and so does
an agent that trains alone. If the script ends before that step, they are taken back (:meth:`Shard.take_back`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import replace
from types import EllipsisType
from typing import Any, Unpack

import msgspec

from stretto.data.assignment import count_positions
from stretto.data.base import BaseShard, PendingBatch, ShardOptions, ShardState, parse_shard_state
from stretto.data.ledger import Ledger, assign
from stretto.data.plan import PlannedBatch, PlanOptions, check_enough_samples, count_planned_steps
from stretto.data.sources import open_batch_source
from stretto.errors import DataError, UsageError


class Shard(BaseShard[PlannedBatch]):
    """One agent's batches, computed locally. All agents compute the same division.

    Args:
        dataset, batch_size, epochs: See :class:`BaseShard`, also for the other options.
        rank: The rank of this agent.
        size: The number of agents.
        manual_commit: Whether the caller calls :meth:`commit`. Otherwise a batch counts as trained by all agents as
            soon as it is handed out.
        members: Ids of the agents, by rank, as used in :meth:`commit`; by default the ranks.
        ledger: What was trained before. The first pass continues from there.
        allows_idle_agents: Whether there may be fewer samples than agents, as in a small set for evaluation.

    Raises:
        UsageError: ``dataset`` is not a dataset, or has fewer samples than there are agents.
        Disagreement: The ledger belongs to other data.
    """

    lockstep = True

    def __init__(
        self,
        dataset: Any,
        batch_size: int | EllipsisType | None = ...,
        *,
        epochs: int = 1,
        rank: int = 0,
        size: int = 1,
        manual_commit: bool = False,
        members: Sequence[int] | None = None,
        ledger: Ledger | None = None,
        allows_idle_agents: bool = False,
        **options: Unpack[ShardOptions],
    ) -> None:
        super().__init__(dataset, batch_size, epochs=epochs, **options)
        self._options = _make_options(rank, size, None, members, self.loader_options.part_size, epochs)
        self._next_options: PlanOptions | None = None
        """The options that apply after the next commit."""
        self._pending: list[PendingBatch] = []
        self._abandoned_at: int | None = None
        """If the epoch was abandoned since the latest batch, the number of completed epochs."""
        self._order = (-1, 0)
        """See :attr:`ShardState.order`."""
        self._latest: PlannedBatch | None = None
        self.open_batches = 0
        self._ledger_before_step: Ledger | None = None
        """The ledger without the open batches, if any of them is committed."""
        self.manual_commit = manual_commit
        check_enough_samples(self.ledger, 1 if allows_idle_agents else size)
        if ledger is not None:
            self._load(ShardState(ledger))

    def __len__(self) -> int:
        """Number of steps in a pass, including those that are trained, if no agent joins or leaves from now on."""
        if self.ledger.samples is None:
            count = self.loader_options.estimate_positions()
            if count is None:
                raise TypeError(f"{self.loader_options.missing_length}: the number of steps is not known")
            return self.epochs * -(-count // (len(self._options.members) * self._options.batch_size))
        remaining = count_planned_steps(self._projected_ledger(), replace(self._options, epochs=self.end_epoch))
        return self._pass_length(self.batches_drawn + remaining, self._options)

    def steps_per_epoch(self, agents: int) -> int | None:
        """Returns the number of steps in a whole epoch with ``agents`` agents. None if an epoch has no known length."""
        if self.ledger.samples is None:
            return None
        return assign(self._initial_ledger, (1,) * agents, self._options.batch_size).num_steps

    def steps_until(self, epochs: int) -> int:
        """Returns the number of steps until ``epochs`` epochs are trained, if no agent joins or leaves from now on."""
        ledger = self._projected_ledger()
        return count_planned_steps(ledger, replace(self._options, epochs=epochs + ledger.abandoned_epochs))

    @property
    def is_between_epochs(self) -> bool:
        """Whether all batches of an epoch were handed out, and none of the next."""
        ledger = self._projected_ledger()
        return ledger.samples is not None and ledger.trained % ledger.samples == 0

    @property
    def completed_epochs(self) -> int:
        """Number of epochs of which all batches were handed out."""
        return self._projected_ledger().completed_epochs

    @property
    def batches_drawn(self) -> int:
        """Number of committed and pending batches, over all epochs. Equal at all agents."""
        return self.ledger.steps + len(self._pending)

    @property
    def part_size(self) -> int:
        """Positions per agent and step, with equal shares. An agent that has joined has that of the others."""
        return self._options.batch_size

    @property
    def latest_shares(self) -> tuple[float, ...] | None:
        """:meth:`Assignment.all_shares` of the latest batch."""
        return None if self._latest is None else self._latest.assignment.all_shares(self._latest.step)

    @property
    def latest_length(self) -> int:
        """How many samples the latest batch has, also if it only repeats those of another agent."""
        positions = 0 if self._latest is None else count_positions(self._latest.positions_to_read)
        return positions * max(1, self.ledger.samples_per_batch)

    def commit(self, contributors: Collection[int] | None = None, *, keep_pending: int = 0) -> None:
        """Records that the pending batches are trained.

        Args:
            contributors: The ids of the members that took part; None means all. Members to which nothing was assigned
                are ignored.
            keep_pending: The number of latest batches that stay pending.

        Raises:
            Disagreement: Some of the samples are not left in the ledger.
        """
        members = None if contributors is None else frozenset(contributors)
        num_committed = max(0, len(self._pending) - keep_pending)
        for index, batch in enumerate(self._pending[:num_committed]):
            if len(self._pending) - index == self.open_batches:
                self._ledger_before_step = self.ledger
            self.ledger = batch.commit(self.ledger, members)
            self._stale |= members is not None and not members.issuperset(batch.members)
        self.sample_progress = (self.sample_progress[0], self.ledger.trained_samples)
        self._drop_pending(num_committed)

    def open_batch(self) -> None:
        """Records that the latest batch belongs to an optimizer step that is still to come."""
        self.open_batches += 1

    def close_batches(self) -> None:
        """Records that the script has made that step, or has left it out."""
        self.open_batches, self._ledger_before_step = 0, None

    def take_back(self) -> None:
        """Forgets the open batches, so that they are handed out again."""
        if self.open_batches:
            self.ledger, self._stale = self._stepped_ledger, True
            del self._pending[-self.open_batches :]
            self.close_batches()

    @property
    def _stepped_ledger(self) -> Ledger:
        """The ledger without the open batches."""
        return self._ledger_before_step or self.ledger

    def update_members(
        self,
        ledger: Ledger | None,
        rank: int,
        size: int,
        shares: Sequence[int] | None = None,
        members: Sequence[int] | None = None,
    ) -> None:
        """Divides the samples among other agents; see :meth:`BaseShard.update_members`.

        If batches are pending, this takes effect with the first batch after the next commit. With a ``ledger``, the
        pending batches are forgotten.

        Raises:
            Disagreement: The ledger belongs to other data.
        """
        self._next_options = _make_options(rank, size, shares, members, self._options.batch_size, self._options.epochs)
        if ledger is not None:
            self._load(ShardState(ledger))
        if not self._pending:
            self._drop_pending(0)

    def state_dict(self) -> Any:
        """Returns a :class:`ShardState` as dicts, lists and numbers. Equal at all agents between the same two steps."""
        state = ShardState(
            self.ledger,
            tuple(self._pending),
            self._options.batch_size,
            self.epochs,
            self._epochs_before_pass,
            self._order,
        )
        return msgspec.to_builtins(state)

    def load_state_dict(self, state: Any, *, join: bool = False, renamed: Mapping[int, int] | None = None) -> None:
        """Continues from the state of another agent, or of a checkpoint. Pending batches of this shard are forgotten.

        Args:
            state: The result of :meth:`state_dict`.
            join: Whether this agent joins the agents that the state comes from. Then it also takes over their pending
                batches, batch size and epochs. Its rank stays the same until :meth:`update_members`. Otherwise, as when
                a run is resumed, pending batches are handed out again.
            renamed: For a run that is resumed with the same number of agents, the new id of each former member. Then
                pending batches stay pending.

        Raises:
            Disagreement: The state belongs to other data.
            DataError: The state is damaged.
        """
        loaded = parse_shard_state(state)
        self._epochs_finished_by_others = loaded.epochs_before_pass
        if join and loaded.batch_size:
            self._options = replace(self._options, batch_size=loaded.batch_size)
            self._set_epochs_per_pass(loaded.epochs)
        pending = loaded.pending if join else ()
        if renamed is not None:
            pending = tuple(
                msgspec.structs.replace(batch, members=tuple(renamed.get(m, -1) for m in batch.members))
                for batch in loaded.pending
            )
        self._load(ShardState(loaded.ledger, pending, order=loaded.order))

    def proof(self) -> str:
        """Returns what the ledger proves, and the number of batches that were not trained."""
        count = self.batches_drawn - self._stepped_ledger.steps
        pending = f"; {count} batches were handed out and not trained" if count else ""
        return self._describe(self._stepped_ledger) + pending

    def _abandon_pass(self, completed: int) -> None:
        self._abandoned_at = completed

    def _open_reader(self) -> Callable[[], Generator[tuple[PlannedBatch, Any]]]:
        source = self._open_source(open_batch_source)

        def read() -> Generator[tuple[PlannedBatch, Any]]:
            return source.batches(self._projected_ledger(), replace(self._options, epochs=self.end_epoch))

        return read

    def _projected_ledger(self) -> Ledger:
        ledger = self.ledger
        for batch in self._pending:
            ledger = batch.commit(ledger)
        return ledger if self._abandoned_at is None else ledger.abandon_epoch(self._abandoned_at)

    def _on_handed_out(self, assignment: PlannedBatch) -> None:
        order = assignment.epoch, assignment.order_checksum
        if order[0] == self._order[0] and order != self._order:
            raise DataError(
                f"{self.loader_options.order_name} has another order than before in epoch {order[0]}, so some "
                "samples would be trained twice and others never: shuffle by a random generator with a fixed seed, or "
                "by the global one of torch, numpy or Python, which is seeded at the start of each epoch, and read "
                "streams with as many workers as before"
            )
        self._order, self._latest = order, assignment
        self._pending.append(
            PendingBatch(assignment.assignment, assignment.step, self._options.members, self._abandoned_at)
        )
        self._abandoned_at = None
        self.sample_progress = (self.ledger.trained_samples, self.ledger.trained_samples)
        self.batch_checksum = assignment.checksum
        self.batch_samples = count_positions(assignment.assignment.part(assignment.step, assignment.rank))
        super()._on_handed_out(assignment)
        if not self.manual_commit:
            self.commit()

    def _load(self, state: ShardState) -> None:
        self.ledger = self.ledger.require_same_data(state.ledger)
        self.epoch = self.ledger.epoch
        self.sample_progress = (self.ledger.trained_samples, self.ledger.trained_samples)
        self._pending, self._order = list(state.pending), state.order
        self._abandoned_at, self._batches_before_pass = None, self.batches_drawn
        self._forget_peek()
        self.close_batches()
        self._stale = True

    def _drop_pending(self, count: int) -> None:
        """Removes the oldest pending batches, and applies new options. The plan stays valid if these are the same."""
        del self._pending[:count]
        if self._next_options is not None:
            before, after = self._options, self._next_options
            self._stale |= (after.rank, after.shares) != (before.rank, before.shares)
            self._options, self._next_options = after, None


def _make_options(
    rank: int, size: int, shares: Sequence[int] | None, members: Sequence[int] | None, batch_size: int, epochs: int
) -> PlanOptions:
    if not 0 <= rank < size:
        raise UsageError(f"agent {rank} of {size}: the rank must be from 0 to {size - 1}")
    shares = (1,) * size if shares is None else tuple(shares)
    members = range(size) if members is None else members
    if not len(shares) == len(members) == size:
        raise UsageError(
            f"{len(shares)} shares and {len(members)} members for {size} agents: pass one of each per agent, or None"
        )
    return PlanOptions(rank, tuple(members), shares, batch_size, epochs)
