"""A transport over torch.distributed: Gloo carries the frames, and its all-reduce is the native one.

For clusters where only torch.distributed gets through. Its rendezvous and its traffic are neither authenticated nor
encrypted (see PyTorch's SECURITY.md): use it only on networks that you trust. Sending and receiving block, so each peer
needs two threads, and messages are copied once more than over sockets.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from stretto.core import World
from stretto.core.torch_internals import create_gloo_group
from stretto.errors import PeerLost
from stretto.transport.addresses import is_loopback, split
from stretto.transport.channel import Channel
from stretto.transport.connection import BaseConnection, FrameSender
from stretto.transport.event_loop import EventLoop, Future
from stretto.transport.mesh import Mesh
from stretto.transport.tcp_info import TcpStats

GLOO_TIMEOUT: Final = timedelta(days=30)
"""Gloo requires a timeout; dead peers are noticed by their connections instead."""
_GOODBYE: Final = 0
_POLL_SECONDS, _MAX_POLLS = 0.05, 40

type Lost = Callable[[int, str, bool], None]
type Gloo = Any
"""A ``ProcessGroupGloo`` or a store; torch has no types for them."""


class GlooGroups:
    """Two Gloo groups of all agents: one for messages and one for all-reduces, so that neither waits for the other."""

    def __init__(self, rank: int, world: World, listener: int) -> None:
        host, port = store_address(world)
        store = dist.TCPStore(  # type: ignore[attr-defined]
            host,
            port,
            world.size,
            is_master=rank == 0,
            wait_for_workers=False,
            master_listen_fd=os.dup(listener) if rank == 0 else None,
        )
        ip = "127.0.0.1" if len(set(world.hosts)) == 1 else external_addresses(world, rank)[0][0]
        self.messages, self.all_reduces = (
            create_gloo_group(dist.PrefixStore(name, store), rank, world.size, ip, GLOO_TIMEOUT)  # type: ignore[attr-defined]
            for name in ("messages", "sums")
        )
        self.store = store


def external_addresses(world: World, rank: int) -> list[tuple[str, int]]:
    """Return an agent's (host, port) pairs, those that other machines can reach first."""
    tcp = [split(a) for a in world.members[rank].addresses if not a.startswith(("unix:", "memory:"))]
    return sorted(tcp, key=lambda a: is_loopback(a[0]))


def store_address(world: World) -> tuple[str, int]:
    """Return where agent 0's store listens."""
    host, port = external_addresses(world, 0)[0]
    return ("127.0.0.1", port) if len(set(world.hosts)) == 1 else (host, port)


class GlooMesh(Mesh):
    """A mesh whose peers are the ranks of a process group; nobody is dialled."""

    def __init__(
        self, loop: EventLoop, rank: int, world: World, groups: GlooGroups, lost: Lost = lambda uid, reason, left: None
    ) -> None:
        super().__init__(loop, rank, world, lambda uid: None, lost)
        self.groups = groups
        self.channel_type = GlooChannel
        self._all_reduces: queue.SimpleQueue[tuple[Tensor, float, Future]] = queue.SimpleQueue()
        threading.Thread(target=self._run_all_reduces, daemon=True).start()
        for uid in world.uids:
            if uid != world.uids[rank]:
                self.connection_to(uid)

    def _connect(self, uid: int) -> BaseConnection:
        return GlooConnection(self, uid, self.groups.messages)

    def all_reduce(self, x: Tensor, scale: float) -> Future:
        """Start an all-reduce; all agents must call this in the same order."""
        done = Future()
        self._all_reduces.put((x, scale, done))
        return done

    def _run_all_reduces(self) -> None:
        while True:
            x, scale, done = self._all_reduces.get()
            try:
                self.groups.all_reduces.allreduce([x]).wait()
                x.mul_(scale)
            except Exception as e:  # (report any error, because an exchange waits)
                self.loop.call_soon(partial(self.loop.spawn, self._fail_all_reduce(done, str(e))))
                return
            self.loop.call_soon(done.complete)

    async def _fail_all_reduce(self, done: Future, reason: str) -> None:
        """Fail the all-reduce once the peer that left is known, because Gloo does not say which one it was."""
        for _ in range(_MAX_POLLS):
            if self._lost_peers:
                break
            await self.loop.sleep(_POLL_SECONDS)
        unknown = PeerLost(f"another agent left during an all-reduce of {self.name}; Gloo reports: {reason}")
        done.complete(error=next(iter(self._lost_peers.values()), unknown))


class GlooChannel(Channel):
    """A channel whose all-reduce is that of the backend (see :class:`stretto.core.HasAllReduce`)."""

    mesh: GlooMesh

    def all_reduce(self, x: Tensor, scale: float) -> Future:
        return self.mesh.all_reduce(x, scale)


class GlooConnection(BaseConnection):
    """The connection to one rank of the group: one thread sends, one receives."""

    def __init__(self, mesh: GlooMesh, peer: int, group: Gloo) -> None:
        super().__init__(mesh, peer)
        self._rank = mesh.ranks[peer]
        self._group = group
        self._outgoing: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._open = True
        for work in (self._send, self._receive):
            threading.Thread(target=work, daemon=True).start()

    @property
    def is_open(self) -> bool:
        return self._open

    def queue(self, views: list[memoryview], channel: FrameSender | None) -> None:
        data = b"".join(views)
        self.sent += len(data)
        self._outgoing.put(data)
        if channel is not None:
            channel.pending_writes += len(views)
            for _ in views:
                self.mesh.loop.call_soon(channel.write_done)

    def send_goodbye(self) -> None:
        self._outgoing.put(b"")

    def tcp_stats(self) -> TcpStats:
        return TcpStats()

    def close(self, error: PeerLost | None = None) -> None:
        until = time.monotonic() + _POLL_SECONDS * _MAX_POLLS
        while error is None and self._open and not self._outgoing.empty() and time.monotonic() < until:
            time.sleep(0.001)  # send what is queued, as the buffer of a socket is sent
        self._open = False
        super().close(error)

    def _send(self) -> None:
        try:
            while self._open:
                data = self._outgoing.get()
                self._group.send([torch.tensor([len(data)])], self._rank, 0).wait()
                if not data:
                    return
                self._group.send([torch.frombuffer(bytearray(data), dtype=torch.uint8)], self._rank, 0).wait()
        except RuntimeError as e:
            self.mesh.loop.call_soon(partial(self.mesh.peer_lost, self.peer, f"sending to it failed: {e}"))

    def _receive(self) -> None:
        length = torch.zeros(1, dtype=torch.int64)
        try:
            while self._open:
                self._group.recv([length], self._rank, 0).wait()
                if int(length) == _GOODBYE:
                    self.said_goodbye = True
                    self.mesh.loop.call_soon(self.end_of_stream)
                    return
                data = torch.empty(int(length), dtype=torch.uint8)
                self._group.recv([data], self._rank, 0).wait()
                self.mesh.loop.call_soon(partial(self._read_frames, data))
        except RuntimeError:
            self.mesh.loop.call_soon(self.end_of_stream)

    def _read_frames(self, data: Tensor) -> None:
        self.received += len(data)
        left = data.numpy().data
        while left:
            space = self.reader.space()
            count = min(len(space), len(left))
            space[:count] = left[:count]
            left = left[count:]
            for frame, body in self.reader.advance(count):
                self.handle_frame(frame, body)
