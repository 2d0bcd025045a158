"""Memory shared by the processes of one machine, and an all-reduce in it.

Every agent keeps its gradients in :class:`SharedMemory`: anonymous memory that its communicator and the other agents
map through ``/proc/PID/fd``. One more such piece belongs to the :class:`SharedMemoryAllReduce`. It holds barriers: one
cell for each agent, which only that agent writes, and a futex by which the last one to arrive wakes all others. This
needs no atomic instructions, and costs one wake-up for each agent.

* A small tensor is copied to its agent's slot. Once all have arrived, each agent sums all slots itself. This takes one
  wake-up and no communicator.
* A large tensor stays where it is. Once all have arrived, each communicator sums its own share of all agents' tensors,
  scales it and writes it to everybody's result, in chunks that fit into the cache. Then all arrive once more.

Both sum in the order of ranks, so all agents get the same bits, and the same as from a star with agent 0 as its root.
Inputs are not written: if an agent dies in the middle, the others still have everything to repeat the exchange without
it. The object is used for one world. :meth:`SharedMemoryAllReduce.stop` ends its use; results that were finished by
then can still be read.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from stretto.core.linux import libc, memory_file
from stretto.errors import PeerLost, UsageError

SMALL_BYTES = 64 << 10
"""Tensors up to this size are copied to slots."""
CHUNK_BYTES = 512 << 10
"""Bytes of a large tensor that are summed at once. They stay in the cache until they are copied to all results."""
_CACHE_LINE = 64
_SLOTS = 8
_MAX_UNREAD = _SLOTS // 2
"""Small all-reduces that may be submitted before the first of them is read."""
_MAX_REQUESTS = 64
"""Length of the ring buffer for large all-reduces."""
_MAX_MEMORIES = 32
_CALL_SLOTS = 8
"""Rounds whose calls are kept to be compared."""
_RECHECK_SECONDS = 0.25
"""How often a waiting process checks whether the wait has become pointless."""

_DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16)


class SharedMemory:
    """Anonymous memory that other processes of this user can map, given its pid and descriptor."""

    def __init__(self, fd: int, nbytes: int) -> None:
        self.fd, self.nbytes = fd, nbytes
        self._map = mmap.mmap(fd, nbytes)
        self.bytes: Tensor = torch.frombuffer(self._map, dtype=torch.uint8)
        self.address = self.bytes.data_ptr()

    @staticmethod
    def round_to_pages(nbytes: int) -> int:
        return -(-max(nbytes, 1) // mmap.PAGESIZE) * mmap.PAGESIZE

    @classmethod
    def create(cls, nbytes: int) -> SharedMemory:
        """Allocate zeroed memory, rounded up to whole pages."""
        nbytes = cls.round_to_pages(nbytes)
        fd = memory_file("stretto")
        os.ftruncate(fd, nbytes)
        return cls(fd, nbytes)

    @classmethod
    def open(cls, pid: int, fd: int, nbytes: int, *, keep_descriptor: bool = False) -> SharedMemory:
        """Map memory that another process of this user has created.

        With ``keep_descriptor`` other processes can map it from this one until :meth:`close`.
        """
        try:
            descriptor = os.open(f"/proc/{pid}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
        except OSError as e:
            raise UsageError(
                f"cannot map the shared memory of process {pid}: {e}; agents that share memory "
                "need one user and one /proc: use --link tcp"
            ) from e
        memory = cls(descriptor, nbytes)
        if not keep_descriptor:
            memory.close()
        return memory

    def tensor(self, offset: int, numel: int, dtype: torch.dtype) -> Tensor:
        """Return ``numel`` elements at byte ``offset``; they share this memory."""
        return self.bytes[offset : offset + numel * dtype.itemsize].view(dtype)

    def close(self) -> None:
        """Close the descriptor; memory that tensors use remains."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def free_pages(self) -> None:
        """Give the pages back to the system, in all processes. The content is lost; the memory can be used again."""
        with suppress(OSError):  # (sandboxes that imitate Linux may keep them)
            self._map.madvise(mmap.MADV_REMOVE)

    def offset_of(self, x: Tensor) -> int | None:
        """Return the byte offset of ``x`` in this memory, or None if it is elsewhere."""
        at = x.data_ptr() - self.address
        return at if 0 <= at <= self.nbytes - x.numel() * x.element_size() else None


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


_FUTEX = {"x86_64": 202, "aarch64": 98}.get(platform.machine(), -1)
_WAIT, _WAKE = 0, 1
_recheck_timeout = _Timespec(int(_RECHECK_SECONDS), int(_RECHECK_SECONDS % 1 * 1e9))


def _futex(address: int, operation: int, value: int, timeout: _Timespec | None = None) -> None:
    if _FUTEX < 0:
        raise UsageError(f"shared memory is not supported on {platform.machine()}; use --link tcp")
    libc().syscall(
        _FUTEX, ctypes.c_void_p(address), operation, ctypes.c_uint(value), ctypes.byref(timeout) if timeout else None
    )


class Barrier:
    """A barrier that is used again and again, by increasing numbers.

    Args:
        words: shared memory (int64): a futex, then one cell for each agent, which only that agent writes.
        wait_error: returns the error that ends a wait early, or None.
    """

    def __init__(self, words: np.ndarray, rank: int, wait_error: Callable[[], PeerLost | None]) -> None:
        stride = _CACHE_LINE // 8
        self._futex_word = words[0:1]
        self._address = (
            self._futex_word.ctypes.data
        )  # a futex has 32 bits; on little-endian machines the lower ones come first
        self._cells = words[stride::stride]
        self._own_cell = self._cells[rank : rank + 1]
        self._memory_fence = threading.Lock()
        self._wait_error = wait_error

    @staticmethod
    def num_words(size: int) -> int:
        """Return how many 64-bit words a barrier of ``size`` agents needs."""
        return (size + 1) * _CACHE_LINE // 8

    def arrive(self, number: int) -> None:
        """Mark that this agent has reached ``number``; the last one to do so wakes the others."""
        self._own_cell[0] = number
        with self._memory_fence:  # orders our write before our reads, so at least one of two last arrivers sees all
            pass
        if int(self._cells.min()) >= number:
            self.release(number)

    def release(self, number: int) -> None:
        self._futex_word[0] = number
        _futex(self._address, _WAKE, 1 << 30)

    def wake_all(self) -> None:
        _futex(self._address, _WAKE, 1 << 30)

    def is_complete(self, number: int) -> bool:
        """Whether all agents have reached ``number``."""
        return int(self._cells.min()) >= number

    @property
    def position(self) -> int:
        """The number that this agent has reached."""
        return int(self._own_cell[0])

    def wait(self, number: int) -> None:
        """Block until all agents have reached ``number``.

        Raises:
            PeerLost: an agent left and will not arrive.
        """
        while (value := int(self._futex_word[0])) < number:
            error = self._wait_error()  # (read before the cells: an agent may arrive and then leave)
            if int(self._cells.min()) >= number:
                return
            if error is not None:
                try:
                    raise error
                finally:
                    del error  # else it and this frame would keep each other alive, and with them the memory
            _futex(self._address, _WAIT, value, _recheck_timeout)


@dataclass(frozen=True, slots=True)
class ReduceHandle:
    """An all-reduce in progress.

    Attributes:
        large: whether communicators do it.
        number: counts the large, or the small ones.
        memory_index, offset: registered memory that holds the result, and where; -1 if it is in none.
    """

    large: bool
    number: int
    memory_index: int
    offset: int


class SharedMemoryAllReduce:
    """All-reduce among the agents of one machine, through memory that they share.

    The first agent creates the memory, the others map it. An agent's training process calls ``submit`` and ``wait``,
    its communicator ``start_reducing``.

    Args:
        memory: :meth:`nbytes` of shared memory.
        is_stopped: whether another process of this agent has stopped the exchange.
    """

    def __init__(
        self, memory: SharedMemory, rank: int, size: int, is_stopped: Callable[[], bool] = lambda: False
    ) -> None:
        self.memory, self.rank, self.size = memory, rank, size
        at = 0

        def take(nbytes: int, dtype: type[np.generic]) -> np.ndarray:
            nonlocal at
            start, at = at, at + -(-nbytes // _CACHE_LINE) * _CACHE_LINE
            return memory.bytes[start : start + nbytes].numpy().view(dtype)

        words = Barrier.num_words(size)
        stopped = self._stopped = threading.Event()

        def wait_error() -> PeerLost | None:
            """Return why waits end early. (Without a reference to ``self``, so that the memory can be freed.)"""
            return PeerLost(f"the membership of agent {rank} has changed") if stopped.is_set() or is_stopped() else None

        self._small, self._large, self._done = (Barrier(take(words * 8, np.int64), rank, wait_error) for _ in range(3))
        self._pids = take(size * 8, np.int64)
        self._calls = take(size * _CALL_SLOTS * 16, np.int64).reshape(size, _CALL_SLOTS, 2)
        self._own_call = (0, 0)
        self._table = take(size * _MAX_MEMORIES * 24, np.int64).reshape(size, _MAX_MEMORIES, 3)
        self._requests = take(size * _MAX_REQUESTS * 56, np.int64).reshape(size, _MAX_REQUESTS, 7)
        self._slots = torch.from_numpy(take(size * _SLOTS * SMALL_BYTES, np.uint8)).view(size, _SLOTS, SMALL_BYTES)
        self._memories: list[SharedMemory] = []
        self._opened: dict[int, list[SharedMemory]] = {}
        self._own: dict[int, SharedMemory] = {}
        self._numbers = [0, 0]
        self._unread: dict[int, tuple[Tensor, float]] = {}
        self._reducer: threading.Thread | None = None

    @staticmethod
    def nbytes(size: int) -> int:
        """Return the size of the shared memory for ``size`` agents."""
        return (
            3 * Barrier.num_words(size) * 8
            + size * (_MAX_MEMORIES * 24 + _MAX_REQUESTS * 56 + _SLOTS * SMALL_BYTES + _CALL_SLOTS * 16 + 8)
            + 11 * _CACHE_LINE
        )

    def stop(self) -> None:
        """Start no further all-reduce: waits fail now, and this agent's share of others is not computed."""
        self._stopped.set()
        for barrier in (self._small, self._large, self._done):
            barrier.wake_all()
        if self._reducer is not None and self._reducer is not threading.current_thread():
            self._reducer.join()

    def communicator_pid(self, rank: int) -> int:
        """Return the process that writes into all agents' memory for this agent; 0 until it may."""
        return int(self._pids[rank])

    def register(self, memories: Sequence[SharedMemory], communicator: int = 0) -> None:
        """Make this agent's memory known before it is used; all agents register theirs in the same order.

        Args:
            communicator: the process that will reduce this agent's share.

        Raises:
            UsageError: there are more pieces of memory than can be registered.
        """
        self._pids[self.rank] = communicator
        if len(memories) > _MAX_MEMORIES:
            raise UsageError(f"more than {_MAX_MEMORIES} models in one run; pass them to one call of prepare()")
        for number, memory in enumerate(memories):
            self._table[self.rank, number] = (os.getpid(), memory.fd, memory.nbytes)
        self._memories = list(memories)

    def announce_call(self, round: int, call: int) -> None:
        """Record which call this agent makes in ``round``; it must be the same for all agents."""
        row = self._calls[self.rank, round % _CALL_SLOTS]
        row[1] = call
        row[0] = round  # (written last: whoever reads this number also reads its call)
        self._own_call = (round, call)

    @property
    def calls_match(self) -> bool:
        """Whether no agent has announced another call than this one for its latest round."""
        round, own = self._own_call
        return all(call == own or number != round for number, call in self._calls[:, round % _CALL_SLOTS].tolist())

    def same_call_in(self, round: int) -> bool:
        """Whether all agents have announced the same call for ``round``. Else its results mean nothing."""
        return len({tuple(row) for row in self._calls[:, round % _CALL_SLOTS].tolist()}) == 1

    def submit(self, x: Tensor, out: Tensor, scale: float) -> ReduceHandle:
        """Start ``out = scale * sum over agents of x`` (1-d, in registered memory); all agents submit in the same
        order.
        """
        nbytes = x.numel() * x.element_size()
        large = nbytes > SMALL_BYTES
        number = self._numbers[large] = self._numbers[large] + 1
        place = self._locate(out)
        if large and self.size == 1:
            torch.mul(x, scale, out=out)
            self._done.arrive(number)
        elif large:
            if number > _MAX_REQUESTS - 8:
                self._done.wait(number - (_MAX_REQUESTS - 8))
            self._requests[self.rank, number % _MAX_REQUESTS] = (
                *_check_registered(self._locate(x)),
                x.numel(),
                _DTYPES.index(x.dtype),
                np.float64(scale).view(np.int64),
                *_check_registered(place),
            )
            self._large.arrive(number)
        else:
            self._read(number - _MAX_UNREAD)
            self._slots[self.rank, number % _SLOTS, :nbytes] = x.view(torch.uint8)
            self._unread[number] = (out, scale)
            self._small.arrive(number)
        return ReduceHandle(large, number, *place)

    def wait(self, handle: ReduceHandle) -> None:
        """Block until the result is available.

        Raises:
            PeerLost: the membership changed before.
        """
        if handle.large:
            self._done.wait(handle.number)
        else:
            self._read(handle.number)

    def is_finished(self, handle: ReduceHandle) -> bool:
        """Whether all agents have done their part."""
        return (self._done if handle.large else self._small).is_complete(handle.number)

    def result(self, handle: ReduceHandle, like: Tensor) -> Tensor:
        """Return the mean of a finished all-reduce after :meth:`stop`, either where it was written or in ``like``.

        A small result is written only when :data:`_MAX_UNREAD` others were submitted after it; until then it is
        computed here from the slots.
        """
        if not handle.large and handle.number > self._small.position - _MAX_UNREAD:
            self._sum(handle.number, like, 1.0 / self.size)
            return like
        index, offset = _check_registered((handle.memory_index, handle.offset))
        if index not in self._own:
            self._own[index] = SharedMemory.open(*self._table[self.rank, index].tolist())
        return self._own[index].tensor(offset, like.numel(), like.dtype)

    def _read(self, number: int) -> None:
        waiting = self._unread.pop(number, None)
        if waiting is not None:
            self._small.wait(number)
            self._sum(number, *waiting)

    def _sum(self, number: int, out: Tensor, scale: float) -> None:
        slots = self._slots[:, number % _SLOTS, : out.numel() * out.element_size()]
        _scaled_sum([s.view(out.dtype) for s in slots.unbind()], scale, out)

    def _locate(self, x: Tensor) -> tuple[int, int]:
        """Return the index of the registered memory that holds ``x``, and the offset in it; (-1, 0) if none does."""
        for i, memory in enumerate(self._memories):
            offset = memory.offset_of(x)
            if offset is not None:
                return i, offset
        return -1, 0

    def start_reducing(self, failed: Callable[[Exception], object] = lambda error: None) -> None:
        """Reduce this agent's share of every large tensor in a thread, until :meth:`stop`; called by the communicator.

        Args:
            failed: called in that thread if an unexpected error has ended it, while the others wait for this share.
        """
        self._reducer = threading.Thread(target=self._reduce_all, args=(failed,), daemon=True)
        self._reducer.start()

    def _reduce_all(self, failed: Callable[[Exception], object]) -> None:
        number = 0
        while True:
            number += 1
            try:
                self._large.wait(number)
                self._reduce(number)
            except PeerLost:
                return
            except Exception as e:
                traceback.print_exc()
                failed(e)
                return
            self._done.arrive(number)

    def _reduce(self, number: int) -> None:
        rows = self._requests[:, number % _MAX_REQUESTS]
        if (rows[:, 2:4] != rows[self.rank, 2:4]).any():  # (different calls; the training processes report them)
            raise PeerLost("agents passed tensors of different sizes to the same all-reduce")
        index, offset, numel, code, scale, out_index, out_offset = rows[self.rank].tolist()
        dtype = _DTYPES[code]
        inputs = [a.tensor(offset, numel, dtype) for a in self._memories_of_all(index)]
        results = [a.tensor(out_offset, numel, dtype) for a in self._memories_of_all(out_index)]
        factor = float(np.int64(scale).view(np.float64))
        share = -(-numel // self.size)
        first, last = min(self.rank * share, numel), min((self.rank + 1) * share, numel)
        piece = CHUNK_BYTES // dtype.itemsize
        for a in range(first, last, piece):
            if self._stopped.is_set():
                raise PeerLost(f"the membership of agent {self.rank} has changed")
            b = min(a + piece, last)
            _sum_to_all([x[a:b] for x in inputs], factor, [y[a:b] for y in results])

    def _memories_of_all(self, index: int) -> list[SharedMemory]:
        """Return this piece of memory of all agents. All could map them before, so an agent whose memory is gone has
        ended.
        """
        if index not in self._opened:
            try:
                self._opened[index] = [
                    SharedMemory.open(*(int(v) for v in self._table[r, index])) for r in range(self.size)
                ]
            except UsageError as e:
                raise PeerLost(f"an agent on this machine has ended ({e})") from e
        return self._opened[index]


def _scaled_sum(parts: Sequence[Tensor], scale: float, out: Tensor) -> None:
    """Write the sum of ``parts``, in their order, times ``scale`` into ``out``."""
    if out.dtype == torch.float16:  # (scaled first, because the sum may overflow)
        parts = [part * scale for part in parts]
        scale = 1.0
    if len(parts) == 1:
        torch.mul(parts[0], scale, out=out)
        return
    torch.add(parts[0], parts[1], out=out)
    for part in parts[2:]:
        out.add_(part)
    out.mul_(scale)


def _sum_to_all(parts: Sequence[Tensor], scale: float, outputs: Sequence[Tensor]) -> None:
    """Write that sum into each output. NumPy copies it with ``memmove()``, which is faster than ``copy_()``."""
    _scaled_sum(parts, scale, outputs[0])
    first, *others = (out.view(torch.uint8).numpy() for out in outputs)
    for other in others:
        np.copyto(other, first)


def _check_registered(place: tuple[int, int]) -> tuple[int, int]:
    if place[0] < 0:
        raise UsageError(
            "an all-reduce in shared memory needs tensors in registered shared memory; allocate them there"
        )
    return place
