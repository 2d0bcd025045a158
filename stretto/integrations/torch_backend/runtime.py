"""Connects the members of a process group, and runs collectives on the connections.

Each member writes its addresses into the ``Store`` that PyTorch's launcher or the user has created, and reads those of
the others. The first member also writes a secret with which they authenticate each other. So a group is as safe as its
store: whoever can read it can join. A group that starts by the variables of a run also needs the run's secret.

A store may exist longer than a group, as that of torchrun does, and PyTorch may give the next group the same name in
it. So each group uses keys of its own (:func:`own_key_prefix`).

One thread per process runs the event loop for all groups. A collective is a coroutine on its own channel
(:mod:`~stretto.integrations.torch_backend.schedule`). Results are handed over in other threads
(:class:`FutureCompleter`), because a callback may start the next collective and wait for it.
"""

from __future__ import annotations

import atexit
import itertools
import os
import queue
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import lru_cache
from typing import Any, Final

import msgspec
import torch
import torch.distributed as dist
from torch.futures import Future

from stretto.collectives import measure
from stretto.core import Member, World
from stretto.core.decoding import decode_json
from stretto.errors import UsageError
from stretto.integrations.torch_backend.rendezvous import Store, run_secret
from stretto.integrations.torch_backend.schedule import LinkCoroutine, Operation, Schedule
from stretto.transport import addresses
from stretto.transport.connector import Connector
from stretto.transport.event_loop import EventLoop
from stretto.transport.mesh import Mesh
from stretto.transport.sockets import listen_tcp, listen_unix
from stretto.transport.tls import make_certificate

POINT_TO_POINT: Final = 0
"""The number of the channel for single messages. Collectives have higher numbers."""
_LONGEST_WAIT_AT_EXIT: Final = 1.0
"""In seconds; callbacks may block."""
_MONITORED: Final = 1 << 39
"""Monitored barriers have channels from here on. So members still agree on the numbers of collectives if one was not
there.
"""


def own_key_prefix(store: Store, rank: int, size: int) -> Store:
    """Return the part of ``store`` for a new group, so that it does not read the keys of an earlier one.

    Each member counts the groups that it has created. All members create the same groups, so their counts are equal.
    """
    group_number = store.add(f"groups of {size} that {rank} made", 1)
    return dist.PrefixStore(f"{group_number} of {size}", store)  # type: ignore[attr-defined]


class FutureCompleter:
    """Sets the values of futures, each in a thread that does nothing else, so that callbacks may block.

    There are as many threads as callbacks have ever run at the same time.
    """

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[tuple[Future[Any], Any]] = queue.SimpleQueue()
        self._idle_threads, self._lock = 0, threading.Lock()
        self._num_busy = 0
        atexit.register(self.wait_at_exit, os.getpid())

    def complete(self, future: Future[Any], value: Any, *, blocking: bool = False) -> None:
        """Set the value of a future.

        Args:
            blocking: whether the caller only waits for it, and there are no callbacks. Then no other thread is needed.
        """
        if blocking:
            with self.busy():
                future.set_result(value)
            return
        with self._lock:
            needs_thread = self._idle_threads == 0
            self._idle_threads -= not needs_thread
        self._queue.put((future, value))
        if needs_thread:
            threading.Thread(target=self._work, daemon=True, name="stretto answers").start()

    def _work(self) -> None:
        torch.set_grad_enabled(False)
        while True:
            future, value = self._queue.get()
            with self.busy():
                future.set_result(value)
                del future, value  # (free the tensors before waiting for the next one)
            with self._lock:
                self._idle_threads += 1

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Let the process end only after this block.

        The script goes on as soon as a future has its value, and may end before the thread that has set it returns from
        PyTorch's C++ code. Python stops such a thread in a way that aborts the process.
        """
        with self._lock:
            self._num_busy += 1
        try:
            yield
        finally:
            with self._lock:
                self._num_busy -= 1

    def wait_at_exit(self, pid: int) -> None:
        """Wait until no thread of process ``pid`` is busy, or for a second."""
        deadline = time.monotonic() + _LONGEST_WAIT_AT_EXIT
        while self._num_busy and os.getpid() == pid and time.monotonic() < deadline:
            time.sleep(0.001)


@lru_cache(maxsize=1)
def future_completer(pid: int) -> FutureCompleter:
    """Return the completer of this process."""
    return FutureCompleter()


class LoopThread:
    """A thread that runs an event loop until the process ends.

    Attributes:
        loop: the event loop.
    """

    loop: EventLoop

    def __init__(self) -> None:
        self._started, self._is_ending = threading.Event(), False
        self._thread = threading.Thread(target=self._run, daemon=True, name="stretto")
        self._thread.start()
        self._started.wait()
        atexit.register(self._end, os.getpid())

    @property
    def has_ended(self) -> bool:
        return not self._thread.is_alive()

    def _run(self) -> None:
        torch.set_grad_enabled(False)
        self.loop = EventLoop()
        self._started.set()
        while not self._is_ending:
            self.loop.run_once()

    def _end(self, pid: int) -> None:
        """End the thread, for the reason that :meth:`FutureCompleter.busy` gives."""

        def end() -> None:
            self._is_ending = True

        if os.getpid() == pid:
            self.loop.call_soon(end)
            self._thread.join(_LONGEST_WAIT_AT_EXIT)


@lru_cache(maxsize=1)
def loop_thread(pid: int) -> LoopThread:
    """Return the thread of this process that runs the event loop for all groups."""
    return LoopThread()


class GroupRuntime:
    """One member of a process group.

    Attributes:
        world: the members and their addresses.
        one_machine: whether all members are on the same machine.
        mesh: the connections to the other members.
        timeout: what takes longer fails, unless it has a timeout of its own. In seconds.
        num_collectives: how many were started.
        closed_error: the error of everything that is started after :meth:`close`.

    Raises:
        PeerLost: a member died while the group was created.
    """

    def __init__(self, store: Store, rank: int, size: int, timeout: timedelta) -> None:
        self._thread, self.timeout = loop_thread(os.getpid()), timeout.total_seconds()
        self._loop = self._thread.loop
        self.num_collectives, self._monitored_numbers = 0, itertools.count(_MONITORED)
        self._lock, self._completer = threading.Lock(), future_completer(os.getpid())
        self.failure: Exception | None = None
        self.closed_error: Exception | None = None
        self._on_failure: list[Callable[[Exception], object]] = []
        self.world = world = self._exchange_addresses(store, rank, size)
        self.one_machine = len(set(world.hosts)) == 1
        secret = store.get("secret").decode() + run_secret()
        ready: Future[None] = Future()

        def connect() -> None:
            self._connector = Connector(
                self._loop,
                world.members[rank],
                world.members,
                secret,
                make_certificate(),
                unix=self.one_machine,
                on_connected=lambda uid, sock: self.mesh.add_connection(uid, sock),  # noqa: PLW0108  (created below)
                on_failed=lambda uid, why: self.mesh.peer_lost(uid, why),  # noqa: PLW0108
                on_lane=lambda *lane: self.mesh.add_lane(*lane),  # noqa: PLW0108
            )
            self.mesh = Mesh(
                self._loop,
                rank,
                world,
                self._connector.dial,
                on_disconnected=self._connector.disconnected,
                dial_lanes=self._connector.dial_lanes,
            )
            self._schedule = Schedule(self._loop, self.mesh, self._on_schedule_failed)
            for listener in self._listeners:
                self._connector.accept_connections(listener)
            ready.set_result(None)

        self._loop.call_soon(connect)
        ready.wait()
        if size > 1 and not self.one_machine:
            self.mesh.network = result(self.run_collective(measure))

    def _exchange_addresses(self, store: Store, rank: int, size: int) -> World:
        """Return all members with their addresses. On one machine they connect through Unix sockets."""
        tcp = listen_tcp()
        unix, unix_address = listen_unix()
        self._listeners = (tcp, unix)
        ips = addresses.reachable_addresses()
        own_addresses = (unix_address, *(addresses.join(ip, tcp.getsockname()[1]) for ip in ips))
        if rank == 0:
            store.set("secret", secrets.token_hex(32))
        store.set(f"member {rank}", msgspec.json.encode([addresses.machine_id(), os.getpid(), own_addresses]))
        members = []
        for peer in range(size):
            host, pid, peer_addresses = decode_json(store.get(f"member {peer}"), tuple[str, int, tuple[str, ...]])
            members.append(Member(peer, host, pid, peer_addresses))
        return World(1, tuple(members))

    def run_collective(
        self,
        coroutine: LinkCoroutine,
        *,
        blocking: bool = False,
        timeout: timedelta | None = None,
        devices: Iterable[torch.device] = (),
    ) -> Future[Any]:
        """Run a collective. All members run the same ones in the same order.

        Args:
            blocking: whether the caller waits for the result at once, and there are no callbacks. That saves a change
                of threads.
            timeout: by default, and if it is not above 0, that of the group.
            devices: those whose tensors will be in the value of a future that is made from this one.

        Returns:
            A future for the result, or for the error, which :func:`result` raises.
        """
        with self._lock:
            self.num_collectives += 1
            return self._run(self.num_collectives, coroutine, timeout, devices, blocking=blocking)

    def run_point_to_point(self, coroutine: LinkCoroutine, devices: Iterable[torch.device] = ()) -> Future[Any]:
        """Send or receive a message between two members."""
        return self._run(POINT_TO_POINT, coroutine, None, devices, in_order=False)

    def run_monitored(self, coroutine: LinkCoroutine) -> Future[Any]:
        """Run a monitored barrier. It has its own timeout."""
        return self._run(next(self._monitored_numbers), coroutine, timedelta.max, (), in_order=False)

    def _run(
        self,
        channel: int,
        coroutine: LinkCoroutine,
        timeout: timedelta | None,
        devices: Iterable[torch.device],
        *,
        blocking: bool = False,
        in_order: bool = True,
    ) -> Future[Any]:
        done: Future[Any] = Future(devices=list(devices))
        if self.closed_error is None and self._thread.has_ended:
            self.closed_error = UsageError("the process ends: call collectives before")
        if self.closed_error is not None:
            done.set_result(self.closed_error)
            return done
        seconds = self.timeout if timeout is None or timeout <= timedelta(0) else timeout.total_seconds()
        operation = Operation(
            channel, coroutine, lambda value: self._completer.complete(done, value, blocking=blocking), seconds
        )
        self._loop.call_soon(lambda: self._schedule.start(operation, in_order=in_order))
        return done

    def _on_schedule_failed(self, error: Exception) -> None:
        self.failure = self.failure or error
        for callback in self._on_failure:
            callback(error)

    def add_failure_callback(self, callback: Callable[[Exception], object]) -> None:
        """Call ``callback(error)`` in the thread of the event loop when the group cannot be used any more."""
        self._on_failure.append(callback)

    def fail(self, error: Exception) -> None:
        """End everything that is in progress with an error, here and in the other members."""
        self.failure = self.failure or error
        self._loop.call_soon(lambda: self._schedule.fail(error))

    def close(self) -> None:
        """Leave the group. Messages that are being sent still arrive."""
        closed = threading.Event()
        self.closed_error = UsageError("this process group was destroyed: create a new one")

        def leave() -> None:
            self._connector.stop()
            self.mesh.send_goodbye()
            for listener in self._listeners:
                self._loop.unwatch(listener.fileno())
                listener.close()
            closed.set()

        self._loop.call_soon(leave)
        while not closed.wait(_LONGEST_WAIT_AT_EXIT) and not self._thread.has_ended:
            pass


def result(done: Future[Any]) -> Any:
    """Wait for the value of a future, and return it, or raise it if it is an error."""
    value = done.wait()
    if isinstance(value, BaseException):
        raise value
    return value
