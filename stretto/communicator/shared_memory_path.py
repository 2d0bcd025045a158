"""All-reduce in shared memory by the training processes themselves, without their communicators.

Where all agents share memory, the training processes put their tensors into the world's
:class:`~stretto.transport.shared_memory.SharedMemoryAllReduce`, and no request is sent. But when the members change,
the communicator must report which round its training process is in and whether it has finished it, and the training
process must not finish it afterwards.

For this both share a :class:`RoundStatus`. When the training process has all results of a round, it writes that the
round is finished and *then* reads whether the world is frozen. When the communicator freezes the world, it writes that
and *then* reads which round is finished. There is a memory barrier between write and read, so at least one of them sees
what the other wrote. A training process that finds the world frozen asks the communicator. If the communicator did not
see the round as finished, the round does not count: the training process requests it from the communicator, from inputs
that nobody has overwritten.

:class:`SharedMemoryRound` is the training process's part, :class:`SharedMemoryService` the communicator's.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

import torch
from torch import Tensor

from stretto.communicator.session import TrainerProgress
from stretto.core import Member, World
from stretto.core.round import RoundResult
from stretto.errors import PeerLost
from stretto.membership.control_channel import process_state
from stretto.membership.next_view import WaitingPlace
from stretto.transport.shared_memory import ReduceHandle, SharedMemory, SharedMemoryAllReduce

MAX_BUCKETS: Final = 1024
"""Buckets of a round that a :class:`RoundStatus` has space for."""
_FROZEN, _AGENT_WAITING, _ROUND, _COUNT, _BARRIER, _FINISHED, _RECORDED, _RUN_ROUND, _OUTSIDE = range(9)
_HEADER: Final = 12
_COLUMNS: Final = 6
DTYPES: Final = (torch.float32, torch.float64, torch.float16, torch.bfloat16)


@dataclass(frozen=True, slots=True)
class RoundPosition:
    """Where a training process is.

    Attributes:
        round: the lowest round that it has not finished.
        started: it has started this round.
        count, barrier: number of buckets, and whether agents may join in the round.
        handles: one for each bucket that it has submitted.
    """

    round: int
    started: bool
    count: int
    barrier: bool
    handles: tuple[ReduceHandle, ...]

    @property
    def all_submitted(self) -> bool:
        return self.started and len(self.handles) == self.count


class RoundStatus:
    """Status of the current round, in memory shared by both processes. Create it before the communicator is forked."""

    def __init__(self, create_memory: Callable[[int], SharedMemory] = SharedMemory.create) -> None:
        self._memory = create_memory(8 * (_HEADER + MAX_BUCKETS * _COLUMNS))
        words = self._memory.bytes.view(torch.int64).numpy()
        self._header = words[:_HEADER]
        self._buckets = words[_HEADER : _HEADER + MAX_BUCKETS * _COLUMNS].reshape(MAX_BUCKETS, _COLUMNS)
        self._lock = threading.Lock()
        self._header[_FROZEN] = 1

    # Called by the training process

    def start_round(self, round: int, count: int, barrier: bool) -> bool:
        """Start a round in shared memory; return False if it must be requested from the communicator."""
        if self.frozen or count > MAX_BUCKETS or (barrier and self._header[_AGENT_WAITING]):
            return False
        header = self._header
        header[_RECORDED], header[_COUNT], header[_BARRIER] = 0, count, barrier
        header[_ROUND] = round
        return self._not_frozen()

    @property
    def agent_waiting_to_join(self) -> bool:
        """Whether an agent waits to join at the next barrier."""
        return bool(self._header[_AGENT_WAITING])

    @property
    def latest_round_of_run(self) -> int:
        """The latest round that any agent has begun, according to the heartbeats."""
        return int(self._header[_RUN_ROUND])

    @property
    def waiting_place(self) -> WaitingPlace:
        """The place of this agent beside the latest view without it; that of view 0 if there was none."""
        return WaitingPlace(*self._header[_OUTSIDE : _OUTSIDE + 3].tolist())

    def record_bucket(self, index: int, handle: ReduceHandle, x: Tensor) -> None:
        """Record that this process has submitted ``x`` as bucket ``index``."""
        place = handle.memory_index, handle.offset
        self._buckets[index] = (handle.large, handle.number, *place, x.numel(), DTYPES.index(x.dtype))
        self._header[_RECORDED] = index + 1

    def finish_round(self, round: int) -> bool:
        """Record that all results of the round are there; return whether the round counts."""
        self._header[_FINISHED] = round
        return self._not_frozen()

    def _not_frozen(self) -> bool:
        with self._lock:  # a memory barrier: the write above comes before the read below
            pass
        return not self._header[_FROZEN]

    # Called by the communicator

    @property
    def frozen(self) -> bool:
        return bool(self._header[_FROZEN])

    @property
    def latest_begun_round(self) -> int:
        """The latest round that the training process has started itself."""
        return int(self._header[_ROUND])

    def set_latest_round_of_run(self, round: int) -> None:
        self._header[_RUN_ROUND] = round

    def set_waiting_place(self, place: WaitingPlace) -> None:
        self._header[_OUTSIDE : _OUTSIDE + 3] = place

    def allow_rounds(self) -> None:
        """Let the training process do rounds itself."""
        self._header[_FINISHED] = self._header[_ROUND] = 0
        self._header[_FROZEN] = 0

    def announce_joining_agent(self) -> None:
        """Require that the next barrier is requested from the communicator, so that an agent can join there.

        One training process that stops there stops all, since no round ends without it.
        """
        self._header[_AGENT_WAITING] = 1

    def clear_joining_agent(self) -> None:
        """Allow barriers in shared memory again; called when a new world begins."""
        self._header[_AGENT_WAITING] = 0

    def freeze(self) -> None:
        self._header[_FROZEN] = 1
        with self._lock:
            pass

    def position(self) -> RoundPosition:
        """Return where the training process is. Call :meth:`freeze` first."""
        round, finished = int(self._header[_ROUND]), int(self._header[_FINISHED])
        if round == finished:
            return RoundPosition(finished + 1, False, 0, False, ())
        return RoundPosition(round, True, int(self._header[_COUNT]), bool(self._header[_BARRIER]), self.handles(round))

    def handles(self, round: int) -> tuple[ReduceHandle, ...]:
        """Return the handles of ``round``, the last one that was started, by bucket."""
        assert round == self._header[_ROUND]
        rows = self._buckets[: int(self._header[_RECORDED])].tolist()
        return tuple(ReduceHandle(bool(large), number, where, offset) for large, number, where, offset, *_ in rows)

    def empty_like_bucket(self, index: int) -> Tensor:
        """Return an empty tensor of the same size and dtype as that bucket."""
        *_, numel, dtype = self._buckets[index].tolist()
        return torch.empty(numel, dtype=DTYPES[dtype], device="cpu")


def is_complete(all_reduce: SharedMemoryAllReduce, position: RoundPosition) -> bool:
    """Return whether all agents have done their part of the round."""
    return (
        position.all_submitted
        and all_reduce.same_call_in(position.round)
        and all(all_reduce.is_finished(handle) for handle in position.handles)
    )


class SharedMemoryService:
    """The communicator's part: its share of each all-reduce, and the status of its training process."""

    def __init__(self, status: RoundStatus) -> None:
        self._status = status
        self._all_reduce: SharedMemoryAllReduce | None = None
        self._members: tuple[Member, ...] = ()
        self._last_finished = 0

    def round_counts(self, round: int) -> bool:
        """Return whether the training process had finished ``round`` when the world was frozen."""
        return round <= self._last_finished

    @property
    def latest_begun_round(self) -> int:
        """The latest round that the training process has started itself."""
        return self._status.latest_begun_round

    def serve(
        self, memory: SharedMemory, rank: int, members: tuple[Member, ...], failed: Callable[[Exception], object]
    ) -> None:
        """Serve all-reduce in shared memory for this world; see :meth:`SharedMemoryAllReduce.start_reducing`.

        If the world has ended already, the training process will not use it.
        """
        if self._all_reduce is not None:
            self._all_reduce.stop()
        self._all_reduce = SharedMemoryAllReduce(memory, rank, len(members), lambda: self._status.frozen)
        self._members = members
        self._status.allow_rounds()
        self._all_reduce.start_reducing(failed)

    def announce_joining_agent(self) -> None:
        self._status.announce_joining_agent()

    def stop_rounds(self) -> TrainerProgress | None:
        """End all-reduce in shared memory for this world, and return where the training process is.

        Returns None if the training process does no rounds itself.
        """
        if self._all_reduce is None or self._status.frozen:
            return None
        self._status.freeze()
        self._all_reduce.stop()
        at = self._status.position()
        self._last_finished = at.round - 1
        return TrainerProgress(at.round, at.started, at.count, at.barrier, is_complete(self._all_reduce, at))

    def results(self, round: int) -> dict[int, Tensor]:
        """Return the results of the current round, by bucket. All agents must have done their part."""
        assert self._all_reduce is not None
        return {
            index: self._all_reduce.result(handle, self._status.empty_like_bucket(index))
            for index, handle in enumerate(self._status.handles(round))
        }

    def enter_world(self, world: World) -> None:
        """Prepare for a new world."""
        self._kill_removed(world)
        self._status.clear_joining_agent()

    def _kill_removed(self, world: World) -> None:
        """Kill the communicators of removed agents, which could otherwise write into the memory of members.

        A training process that is stopped (SIGSTOP) is killed too: when it goes on, it could mistake an unfinished
        all-reduce for a result. Other training processes live on: they may have a model to save, or find that their
        communicator has ended.
        """
        for rank, member in enumerate(self._members):
            pid = (
                self._all_reduce.communicator_pid(rank)
                if self._all_reduce is not None and member.uid not in world.uids
                else 0
            )
            if pid:  # kill(0) would end this process group
                for process in (pid, member.pid) if process_state(member.pid) == "T" else (pid,):
                    with suppress(ProcessLookupError):
                        os.kill(process, signal.SIGKILL)
        self._members = ()


Wait = Callable[[], RoundResult | None]


class CommunicatorClient(Protocol):
    """The methods of :class:`~stretto.communicator.client.Communicator` that a round in shared memory needs."""

    def request_all_reduce(
        self,
        group: int,
        x: Tensor,
        out: Tensor,
        *,
        index: int,
        count: int,
        barrier: bool,
        bucket: int,
        step_report: bytes,
    ) -> Wait: ...
    def finish_round(self, round: int) -> None: ...
    def round_counts(self, round: int) -> bool: ...
    def is_alive(self) -> bool: ...


class SharedMemoryRound:
    """One round that the training process does itself, and requests from the communicator if the world ends first.

    If agents do different things in this round, each sees that in shared memory and requests the round from its
    communicator, which finds out how they differ.

    Args:
        count: number of buckets.
        barrier: agents may join in the round.
        members: uids of the agents that take part.
        step_report: what this agent does in the round.
    """

    def __init__(
        self,
        all_reduce: SharedMemoryAllReduce,
        status: RoundStatus,
        round: int,
        count: int,
        barrier: bool,
        members: tuple[int, ...],
        communicator: CommunicatorClient,
        step_report: bytes,
    ) -> None:
        self._all_reduce, self._status, self._communicator = all_reduce, status, communicator
        self._round, self._count, self._barrier, self._members, self._step_report = (
            round,
            count,
            barrier,
            members,
            step_report,
        )
        self._requests: list[tuple[int, Tensor, Tensor, int]] = []
        self._handles: list[ReduceHandle] = []
        self._interrupted = False
        self._requested = False

    def submit(self, group: int, index: int, x: Tensor, out: Tensor, bucket: int) -> Wait:
        self._requests.append((group, x, out, bucket))
        if not self._interrupted:
            try:
                self._handles.append(self._all_reduce.submit(x, out, 1.0 / self._all_reduce.size))
                self._status.record_bucket(index, self._handles[-1], x)
            except PeerLost:
                self._interrupted = True
        return lambda: self._wait(index)

    def _wait(self, index: int) -> RoundResult | None:
        if self._requested:
            return None
        if not self._interrupted:
            try:
                self._all_reduce.wait(self._handles[index])
            except PeerLost:
                self._interrupted = True
        if self._interrupted:
            return self._request_all()
        if index < self._count - 1:
            return None
        if not self._all_reduce.calls_match:
            return self._request_all()
        # The communicator of a removed agent is killed, so the round counts only if ours is alive.
        counts = self._status.finish_round(self._round) and self._communicator.is_alive()
        if not counts and not self._communicator.round_counts(self._round):
            return self._request_all()
        self._communicator.finish_round(self._round)
        return RoundResult(self._round, self._members)

    def _request_all(self) -> RoundResult | None:
        """Request all buckets from the communicator, which knows whether the world and this round have ended."""
        self._requested = True
        waits = [
            self._communicator.request_all_reduce(
                group,
                x,
                out,
                index=index,
                count=self._count,
                barrier=self._barrier,
                bucket=bucket,
                step_report=b"" if index else self._step_report,
            )
            for index, (group, x, out, bucket) in enumerate(self._requests)
        ]
        results = [wait() for wait in waits]
        return next((c for c in results if c is not None), None)
