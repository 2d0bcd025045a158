"""All-reduce among the processes of one machine, through shared memory.

Tensors are copied into shared memory, added there by all processes together
(:mod:`stretto.transport.shared_memory`), and copied out. One thread does this, in the order of the calls.
Large tensors are processed in pieces, so that one piece is copied while another is added.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import msgspec
import torch
from torch import Tensor
from torch.futures import Future

from stretto.core.decoding import decode_json
from stretto.errors import PeerLost
from stretto.integrations.torch_backend.runtime import GroupRuntime, future_completer
from stretto.integrations.torch_backend.schedule import describe_timeout
from stretto.membership.control_channel import process_state
from stretto.transport.shared_memory import SMALL_BYTES, ReduceHandle, SharedMemory, SharedMemoryAllReduce

PIECE: Final = 2 << 20
_PIECES_IN_PROGRESS: Final = 4
_CHECK_INTERVAL: Final = 0.2
"""Seconds between two checks whether all members are alive."""
DTYPES: Final = (torch.float32, torch.float64, torch.float16, torch.bfloat16)


@dataclass(frozen=True, slots=True)
class _Request:
    x: Tensor
    scale: float
    blocking: bool
    timeout: float
    done: Future[Any]


class SharedMemorySum:
    """One member. All members of the group create one, with the same ``store``."""

    def __init__(self, store: Any, rank: int, runtime: GroupRuntime) -> None:
        self._runtime, self._next_check, self._deadline = runtime, 0.0, float("inf")
        self.num_sums = 0
        self._rank, self._world = rank, runtime.world
        world = runtime.world
        runtime.add_failure_callback(lambda error: self._leave())
        if rank == 0:
            memory = SharedMemory.create(SharedMemoryAllReduce.nbytes(world.size))
            store.set("board", msgspec.json.encode([os.getpid(), memory.fd, memory.nbytes]))
        else:
            memory = SharedMemory.open(*decode_json(store.get("board"), tuple[int, int, int]))
        self._allreduce, self._buffers = (
            SharedMemoryAllReduce(memory, rank, world.size, self._member_died),
            SharedMemory.create(2 * _PIECES_IN_PROGRESS * PIECE),
        )
        self._memories = (memory, self._buffers)
        self._allreduce.register([self._buffers], os.getpid())
        store.set(f"maps {rank}", b"")
        for other in range(world.size):
            store.get(f"maps {other}")
        self._allreduce.start_reducing(lambda error: self._leave())
        self._queue: queue.SimpleQueue[_Request | None] = queue.SimpleQueue()
        threading.Thread(target=self._work, daemon=True, name="stretto sums").start()

    def sum(
        self,
        x: Tensor,
        scale: float,
        *,
        blocking: bool = False,
        timeout: timedelta | None = None,
        devices: Iterable[torch.device] = (),
    ) -> Future[Any]:
        """Replace ``x`` (1-d) by ``scale`` times the sum over all members. See :meth:`GroupRuntime.run_collective`."""
        done: Future[Any] = Future(devices=list(devices))
        if self._runtime.closed_error is not None:
            done.set_result(self._runtime.closed_error)
            return done
        self.num_sums += 1
        seconds = self._runtime.timeout if timeout is None or timeout <= timedelta(0) else timeout.total_seconds()
        self._queue.put(_Request(x, scale, blocking, seconds, done))
        return done

    def close(self) -> None:
        """Finish the sums that were requested, and tell members that wait for this one that it has left."""
        self._queue.put(None)

    def _leave(self) -> None:
        """Tell members that wait for this one that it has left."""
        allreduce = getattr(self, "_allreduce", None)  # (deleted at the end)
        if allreduce is not None:
            allreduce.register((), 0)

    def _work(self) -> None:
        torch.set_grad_enabled(False)
        completer = future_completer(os.getpid())
        while (request := self._queue.get()) is not None:
            error: Exception | None = None
            try:
                if self._runtime.failure is not None:  # (an earlier sum may be incomplete, and would mix with this one)
                    raise self._runtime.failure
                self._deadline = time.monotonic() + request.timeout
                self._sum(request.x, request.scale)
            except PeerLost:
                error = self._make_error(request.timeout)
            except Exception as e:
                error = e
                self._runtime.fail(e)
                self._leave()
            self._deadline = float("inf")
            with completer.busy():
                completer.complete(request.done, error, blocking=request.blocking)
                del request  # (free the tensor before waiting for the next one)
        self._leave()
        self._allreduce.stop()
        for memory in self._memories:  # (all sums have ended, so nobody has to map it any more)
            memory.close()
        del memory, self._memories, self._buffers, self._allreduce  # (scripts may keep the group)

    def _sum(self, x: Tensor, scale: float) -> None:
        allreduce = self._allreduce
        if x.nbytes <= SMALL_BYTES:
            allreduce.wait(allreduce.submit(x, x, scale))
            return
        in_progress: deque[tuple[ReduceHandle, Tensor, Tensor]] = deque()
        for number, piece in enumerate(x.split(PIECE // x.element_size())):
            if number >= _PIECES_IN_PROGRESS:
                self._finish_piece(*in_progress.popleft())
            piece_in, out = (
                self._buffers.tensor((number % _PIECES_IN_PROGRESS + side) * PIECE, piece.numel(), x.dtype)
                for side in (0, _PIECES_IN_PROGRESS)
            )
            in_progress.append((allreduce.submit(piece_in.copy_(piece), out, scale), out, piece))
        for one in in_progress:
            self._finish_piece(*one)

    def _finish_piece(self, handle: ReduceHandle, out: Tensor, piece: Tensor) -> None:
        self._allreduce.wait(handle)
        piece.copy_(out)

    def _find_dead(self) -> int | None:
        """Return the rank of a member that has left or died, if any."""
        for rank, member in enumerate(self._world.members):
            if not self._allreduce.communicator_pid(rank) or process_state(member.pid) in ("Z", "X"):
                return rank
        return None

    def _member_died(self) -> bool:
        """Called while this member waits for others. It only looks from time to time."""
        now = time.monotonic()
        if now < self._next_check:
            return False
        self._next_check = now + _CHECK_INTERVAL
        return now > self._deadline or self._find_dead() is not None

    def _make_error(self, timeout: float) -> Exception:
        """Return why a sum has ended early."""
        if self._runtime.failure is not None:
            return self._runtime.failure
        rank = self._find_dead()
        if rank is not None:
            pid = self._world.members[rank].pid
            return PeerLost(
                f"rank {rank} (process {pid}) of the group has ended, and the others wait for it: see its last output"
            )
        error = PeerLost(describe_timeout(self._rank, timeout, ()))
        self._runtime.fail(error)
        self._leave()
        return error
