"""Runs the collectives of one process group in the event loop, in the order of their numbers.

All members number their collectives alike, and each has a channel of its own, so several run at the same time. Before
every :data:`STAGE`-th one all earlier ones must have ended, and all members must have called it. So no member gets
further ahead of the others than their channels last.

What takes longer than its timeout fails. Then nothing is sent or received any more, because the members might not agree
which messages belong to what.
"""

from __future__ import annotations

import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch

from stretto.collectives import gather_scatter
from stretto.core import Link
from stretto.errors import PeerLost
from stretto.transport import event_loop
from stretto.transport.event_loop import EventLoop
from stretto.transport.mesh import Mesh

type LinkCoroutine = Callable[[Link], Coroutine[Any, Any, Any]]
STAGE: Final = 1024
_LONGEST_SLEEP: Final = 1e6
"""In seconds; epoll waits for 24 days at most."""


@dataclass(eq=False, slots=True)
class Operation:
    """A collective, or a message between two members.

    Attributes:
        channel: the number of its channel. Collectives are counted from 1; 0 is for single messages, and stays open.
        on_end: called once, with the result or the error.
        timeout: in seconds.
    """

    channel: int
    coroutine: LinkCoroutine
    on_end: Callable[[Any], object]
    timeout: float
    deadline: float = 0.0
    task: event_loop.Task | None = None


class Schedule:
    """The operations of one member that have not ended. Used in the thread of the event loop.

    Args:
        on_failure: called with the error that ends the group: an operation took too long, or :meth:`fail` was called.
    """

    def __init__(self, loop: EventLoop, mesh: Mesh, on_failure: Callable[[Exception], object]) -> None:
        self._loop, self._mesh, self._on_failure = loop, mesh, on_failure
        self._pending: dict[Operation, None] = {}
        self._num_collectives = 0
        self._held: deque[Operation] = deque()
        self._stage_begins = False
        self._next_check = float("inf")
        self._failure: Exception | None = None

    def start(self, operation: Operation, *, in_order: bool = True) -> None:
        """Start an operation, or let it wait for the next stage.

        Args:
            in_order: whether it is a collective that all members start in the same order.
        """
        if self._failure is not None:
            operation.on_end(self._failure)
            return
        operation.deadline = time.monotonic() + operation.timeout
        self._pending[operation] = None
        if operation.deadline < self._next_check:
            self._check_at(operation.deadline)
        if in_order and (self._held or operation.channel % STAGE == 0):
            self._held.append(operation)
            self._begin_stage()
        else:
            self._run(operation, in_order)

    def fail(self, error: Exception) -> None:
        """End all operations with an error, and those that are started later."""
        if self._failure is not None:
            return
        self._failure, pending = error, list(self._pending)
        self._pending.clear()
        self._held.clear()
        for operation in pending:
            if operation.task is not None:
                operation.task.cancel()
            operation.on_end(error)
        for uid in self._mesh.uids:
            if uid != self._mesh.uids[self._mesh.rank]:
                self._mesh.peer_lost(uid, str(error))
        self._on_failure(error)

    def _run(self, operation: Operation, in_order: bool) -> None:
        self._num_collectives += in_order

        def end(task: event_loop.Future) -> None:
            self._num_collectives -= in_order
            if operation.channel:
                self._mesh.close_channel(operation.channel)
            if operation in self._pending:
                del self._pending[operation]
                operation.on_end(task.value if task.error is None else task.error)
            if self._held:
                self._begin_stage()

        operation.task = self._loop.spawn(operation.coroutine(self._mesh.open_channel(operation.channel)))
        operation.task.add_done_callback(end)

    def _begin_stage(self) -> None:
        """Wait for the other members if all earlier collectives have ended."""
        if self._num_collectives or self._stage_begins:
            return
        self._stage_begins = True
        link = self._mesh.open_channel(self._held[0].channel)
        self._loop.spawn(_wait_for_all(link)).add_done_callback(self._release)

    def _release(self, waited: event_loop.Future) -> None:
        self._stage_begins = False
        if waited.error is not None:
            self.fail(waited.error if isinstance(waited.error, Exception) else PeerLost(str(waited.error)))
            return
        held, self._held = self._held, deque()
        if held:
            self._run(held.popleft(), in_order=True)
        while held:
            if held[0].channel % STAGE == 0:
                self._held = held
                self._begin_stage()
                return
            self._run(held.popleft(), in_order=True)

    def _check_at(self, deadline: float) -> None:
        """Look for operations that take too long at this time. The timer does not keep a group alive."""
        now, check = time.monotonic(), weakref.WeakMethod(self._check)
        self._next_check = min(deadline, now + _LONGEST_SLEEP)

        def call(_: event_loop.Future) -> None:
            method = check()
            if method is not None:
                method()

        self._loop.sleep(self._next_check - now).add_done_callback(call)

    def _check(self) -> None:
        now = time.monotonic()
        late = next((operation for operation in self._pending if operation.deadline <= now), None)
        if late is not None:
            awaited = self._mesh.open_channel(late.channel).awaited_ranks
            self.fail(PeerLost(describe_timeout(self._mesh.rank, late.timeout, awaited)))
        elif self._pending and self._next_check <= now:
            self._check_at(min(operation.deadline for operation in self._pending))
        elif self._next_check <= now:
            self._next_check = float("inf")


def describe_timeout(rank: int, seconds: float, awaited: Sequence[int]) -> str:
    """Return the message of a timeout.

    Args:
        awaited: the ranks that this one waits for, if they are known.
    """
    others = f"rank {', '.join(map(str, awaited))}" if awaited else "the others"
    return (
        f"rank {rank} had a timeout after {seconds:g} s of waiting for {others}; all members must call the same "
        "collectives. The group cannot be used any more"
    )


async def _wait_for_all(link: Link) -> None:
    sent, received = torch.zeros(1, dtype=torch.uint8), torch.zeros(link.size, dtype=torch.uint8)
    await gather_scatter.all_to_all(link, [sent] * link.size, received.split(1))
