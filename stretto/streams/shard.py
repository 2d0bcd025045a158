"""The shard of a stream of messages: the agents receive messages together, and divide them by the ledger.

It differs from the :class:`~stretto.data.Shard` of another stream in two ways. What follows is not known before it
arrives, so a batch is planned when it is due, and not ahead. And the stream has no epochs: a loop that is left, or that
has ended since nothing arrived, is continued by the next one, also after a restart.

The agents meet whenever all messages that they have are assigned. So all make the same number of steps, and wait
together while nothing arrives.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Mapping
from typing import Any, Final, Protocol

import msgspec

from stretto.data.assignment import Assignment, Ranges, clip_ranges, count_positions, slice_ranges
from stretto.data.base import parse_shard_state
from stretto.data.ledger import Ledger
from stretto.data.plan import PlannedBatch
from stretto.data.shard import Shard
from stretto.errors import DataError
from stretto.streams.buffer import MessageBuffer
from stretto.streams.findings import divide, examine_together
from stretto.streams.screening import MessageCounts


class AgentGroup(Protocol):
    """What the agents do together while they wait for messages. All of them make the same calls."""

    @property
    def place(self) -> tuple[int, int]:
        """The rank of this agent among the present ones, and their number."""
        ...

    def share(self, offer: Callable[[], bytes]) -> bytes | None:
        """Return on all agents what ``offer()`` returns on the first one. None: the members have changed."""
        ...

    def gather(self, own: bytes) -> list[bytes] | None:
        """Return the ``own`` of each agent, by rank. None: the members have changed.

        An agent that waits to join gets only its own.
        """
        ...

    def wants_checkpoint(self) -> bool:
        """Return whether something is trained that is in no checkpoint, and the last one is not very recent."""
        ...

    def request_checkpoint(self) -> None:
        """Write a checkpoint before the next batch."""
        ...


class NoGroup:
    """An agent that has no others, and writes no checkpoints."""

    place = (0, 1)

    def share(self, offer: Callable[[], bytes]) -> bytes | None:
        """See :class:`AgentGroup`."""
        return offer()

    def gather(self, own: bytes) -> list[bytes] | None:
        """See :class:`AgentGroup`."""
        return [own]

    def wants_checkpoint(self) -> bool:
        """See :class:`AgentGroup`."""
        return False

    def request_checkpoint(self) -> None:
        """See :class:`AgentGroup`."""


_NO_GROUP: Final = NoGroup()


class MessageShard(Shard):
    """One agent's batches of a :class:`~stretto.streams.stream.MessageStream`.

    Args:
        dataset: The loader's options, with the stream as dataset.
        group: Exchanges messages, and what is found out about them.
        options: See :class:`~stretto.data.Shard`.
    """

    def __init__(self, dataset: Any, *, group: AgentGroup = _NO_GROUP, **options: Any) -> None:
        super().__init__(dataset, **options)
        self._group = group
        self._buffer = MessageBuffer(self.dataset)
        self._planned: Ledger | None = None
        """The ledger as it will be when all batches that were handed out are trained."""
        self._stream_ended = False

    @property
    def counts(self) -> MessageCounts:
        """How many messages were malformed, repeated or late."""
        return self._buffer.counts

    def continue_from(self, other: Any) -> None:
        """Takes over the pass of ``other``, and the messages that it has read."""
        self._buffer = other._buffer
        super().continue_from(other)

    def state_dict(self) -> Any:
        """Returns the state of the shard, with the messages that are not trained."""
        return super().state_dict() | {"messages": msgspec.to_builtins(self._buffer.state(self._trained))}

    def load_state_dict(self, state: Any, *, join: bool = False, renamed: Mapping[int, int] | None = None) -> None:
        """Continues from the state of another agent, or of a checkpoint; see :meth:`Shard.load_state_dict`."""
        messages = parse_shard_state(state).messages
        if not messages:
            raise DataError("the state of a shard belongs to a dataset, and not to a stream of messages")
        super().load_state_dict(state, join=join, renamed=renamed)
        self._buffer.load(messages)
        self._stream_ended = False  # (that was found out without the others)

    @property
    def _trained(self) -> int:
        """The number of the first message that is not trained."""
        return self._stepped_ledger.left[0][0]

    def _abandon_pass(self, completed: int) -> None:
        """Does nothing: the next loop continues where this one was left."""

    allows_looks = False  # (the source is closed with each loop)

    def _iterate_pass(self) -> Generator[tuple[Any, bool]]:
        trained = self._trained
        self._stream_ended = False
        self._buffer.follow(self.dataset)
        try:
            while not self._is_over:
                self.listener.before_batch(self._stream_ended)
                trained = self._trained
                if self._stream_ended and not self._untrained:
                    self._pass_complete = True
                    return
                began = time.monotonic()
                batch = None if self._is_over else self._next_batch()
                self.read_seconds += time.monotonic() - began
                if batch is None:
                    continue
                self._on_handed_out(batch[0])
                yield batch[1], True
        finally:
            if not self.closed:
                # (An agent alone commits a batch before it is trained.)
                self._buffer.close(self._trained if self.manual_commit else trained)

    @property
    def _is_over(self) -> bool:
        """Whether another shard replaces this one, or the others have left the loop."""
        return self.closed or self._broken_off

    @property
    def _untrained(self) -> Ranges:
        """The messages that are here and not assigned; also those of an agent that died in the last exchange."""
        return clip_ranges(self._projected_ledger().left, self._buffer.end)

    def _next_batch(self) -> tuple[PlannedBatch, Any] | None:
        """Returns the next batch. None if the agents must first do what is due between two batches."""
        if self._planned is None or self._stale:
            self._planned, self._stale = self._projected_ledger(), False
        left = clip_ranges(self._planned.left, self._buffer.end)
        count, step_size = count_positions(left), len(self._options.members) * self._options.batch_size
        if not count or (count < step_size and not self._buffer.due):
            self._receive(count, step_size)
            return None
        left = slice_ranges(left, 0, step_size)
        options = self._options
        planned = PlannedBatch(
            Assignment(self._planned.epoch, left, options.shares, options.batch_size, bounded=True), 0, options.rank
        )
        samples = [self._buffer.sample(i) for start, stop in planned.positions_to_read for i in range(start, stop)]
        return planned, self.loader_options.merge_samples(samples)

    def _receive(self, waiting: int, step_size: int) -> None:
        """Wait for messages, together with the other agents.

        Args:
            waiting: The number of messages that are here and not assigned.
            step_size: The number of messages that all agents train in a step.
        """
        buffer, group = self._buffer, self._group
        buffer.commit(self._trained)
        data = group.share(lambda: buffer.offer(step_size, waiting, group.wants_checkpoint))
        if data is None:
            return
        window = buffer.open(data)
        rank, agents = group.place
        parts = divide(len(window.messages), waiting, step_size, agents)
        found = examine_together(self.dataset, window.messages, parts, rank, group.gather)
        if found is None:
            return
        buffer.add(window, parts, *found, self._trained)
        self._stream_ended = window.ended
        if window.quiet:
            group.request_checkpoint()

    def _on_handed_out(self, assignment: PlannedBatch) -> None:
        assert self._planned is not None
        self._planned = self._planned.after(assignment.assignment)  # (it has one step)
        super()._on_handed_out(assignment)
