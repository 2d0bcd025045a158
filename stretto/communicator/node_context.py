"""Connects a session to its process: to connections, the event loop, shared memory and the membership service."""

from __future__ import annotations

import gc
import socket
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.session import TrainerProgress, world_of
from stretto.communicator.shared_memory_path import SharedMemoryService
from stretto.core import Link, Member, Network, World
from stretto.core.user_messages import CannotConnect, UserMessage
from stretto.errors import ProtocolError, UsageError
from stretto.membership.messages import Report
from stretto.transport.connector import Connector
from stretto.transport.event_loop import EventLoop
from stretto.transport.mesh import Mesh
from stretto.transport.relay import Relay
from stretto.transport.shared_memory import SharedMemory
from stretto.transport.streams import SealedSocket
from stretto.transport.tls import make_certificate
from stretto.transport.tunnel import Tunnel

_LOCATION_NUMEL = 5
"""Elements of a tensor that says where another tensor is: pid, file descriptor, bytes of the memory, offset, numel."""


class SharedTensors:
    """Shared memory of this agent's training process, and of other processes for as long as a world lasts."""

    def __init__(self) -> None:
        self._own: dict[int, tuple[int, int, SharedMemory]] = {}
        self._others: dict[tuple[int, int], SharedMemory] = {}

    def register(self, number: int, pid: int, fd: int, memory: SharedMemory) -> None:
        """Add memory ``number``, which process ``pid`` has open as file descriptor ``fd``."""
        self._own[number] = pid, fd, memory

    def share(self, x: Tensor) -> Tensor | None:
        """Return the location of ``x`` (int64), or None if it is not in shared memory."""
        for pid, fd, memory in self._own.values():
            offset = memory.offset_of(x)
            if offset is not None:
                return torch.tensor([pid, fd, memory.nbytes, offset, x.numel()])
        return None

    def open(self, location: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the tensor at a location that another process has shared.

        Raises:
            ProtocolError: the location is not valid.
        """
        if location.dtype != torch.int64 or location.numel() != _LOCATION_NUMEL:
            raise ProtocolError(
                f"the location of a shared tensor has {location.numel()} elements of {location.dtype}, not "
                f"{_LOCATION_NUMEL} of torch.int64"
            )
        pid, fd, nbytes, offset, numel = location.tolist()
        if not 0 <= offset <= nbytes - numel * dtype.itemsize:
            raise ProtocolError(f"{numel} elements at byte {offset} are not in memory of {nbytes} bytes")
        memory = self._others.get((pid, fd))
        if memory is None or memory.nbytes < nbytes:
            memory = self._others[pid, fd] = SharedMemory.open(pid, fd, nbytes)
        return memory.tensor(offset, numel, dtype)

    def clear(self) -> None:
        """Close the memory of other processes, since a process of the new world may have the pid of an old one."""
        self._others.clear()


class MembershipCalls(Protocol):
    """The methods of :class:`~stretto.membership.MembershipClient` that a session needs."""

    def request_to_join(self, setup_checksum: str) -> None: ...
    def waiting_at_barrier(self, round: int) -> None: ...
    def request_new_view(self, reason: str) -> None: ...
    def report_frozen(self, view_number: int, report: Report) -> None: ...
    def report_lost_peer(self, uid: int, reason: str) -> None: ...
    def request_connection(self, uid: int, meeting_point: int) -> None: ...
    def gateways(self) -> Sequence[str]: ...


class NodeContext:
    """The :class:`~stretto.communicator.session.SessionContext` of a real process.

    Attributes:
        membership: set this before the event loop runs.
        leaving: this process leaves, so lost members are no longer reported.
    """

    membership: MembershipCalls

    def __init__(
        self,
        loop: EventLoop,
        options: CommunicatorOptions,
        shared_memory: SharedMemoryService,
        event: Callable[..., None],
        say: Callable[[UserMessage | str], None],
    ) -> None:
        self._loop, self._shared_memory, self.event, self.log_message = loop, shared_memory, event, say
        self._label = options.participant.label
        self.leaving = False
        self.shared_tensors, self.shares_memory = SharedTensors(), options.link == "shm"
        self.shared_bytes = 0
        self._departed: dict[int, str] = {}
        participant = options.participant
        empty_world = World(
            0,
            (
                Member(
                    0,
                    participant.host,
                    participant.pid,
                    participant.addresses,
                    participant.uid,
                    participant.label,
                    True,
                    participant.is_server,
                ),
            ),
        )
        self._connector = Connector(
            self._loop,
            empty_world.members[0],
            empty_world.members,
            options.secret,
            make_certificate(),
            unix=False,
            on_connected=self._on_connected,
            on_failed=self._on_connection_lost,
            tunnel=self._create_tunnel(options),
            request_dial=self._request_dial,
            gateways=lambda: self.membership.gateways(),  # noqa: PLW0108  (it is set later)
            on_lane=lambda *lane: self.mesh.add_lane(*lane),  # noqa: PLW0108
        )
        self.mesh = Mesh(
            self._loop,
            0,
            empty_world,
            self._connector.dial,
            self._on_peer_lost,
            self._connector.disconnected,
            self._connector.dial_lanes,
        )
        if options.link == "c10d":
            self.mesh = self._create_c10d_mesh(options)
        elif options.link not in ("grpc", "mpi"):
            for listener in options.data_sockets:
                self._connector.accept_connections(listener)

    def _create_tunnel(self, options: CommunicatorOptions) -> Tunnel | None:
        """Return the tunnel of links that do not use plain sockets. Their libraries are imported only if needed."""
        match options.link:
            case "grpc":
                from stretto.transport.grpc import GrpcTunnel  # noqa: PLC0415

                return GrpcTunnel(options.data_sockets[0].getsockname()[1])
            case "mpi":
                from stretto.transport.mpi import MpiTunnel  # noqa: PLC0415

                return MpiTunnel()
        return None

    def _create_c10d_mesh(self, options: CommunicatorOptions) -> Mesh:
        from stretto.transport import c10d  # noqa: PLC0415  (imports torch.distributed only if needed)

        world = world_of(options.view)
        if options.participant.uid not in world.uids:
            raise UsageError(
                f"agent {options.participant.label} cannot join: with link c10d no agent can join later; use link tcp"
            )
        rank = world.uids.index(options.participant.uid)
        groups = c10d.GlooGroups(rank, world, options.data_sockets[0].fileno())
        return c10d.GlooMesh(self._loop, rank, world, groups, self._on_peer_lost)

    def close(self) -> None:
        self._connector.stop()
        self.mesh.close()
        self._connector.close()

    def dial_back(self, uid: int, at: int) -> None:
        """Connect to ``uid``, which cannot connect to this process. May be called in any thread."""
        self._connector.dial_back(uid, at)

    def accept_call(self, sock: socket.socket) -> None:
        """Accept a connection that a gateway has put through. May be called in any thread."""
        self._connector.accept_call(sock)

    def _request_dial(self, uid: int, at: int) -> None:
        self.membership.request_connection(uid, at)

    @property
    def relay(self) -> Relay:
        """Forwards data between processes that cannot connect to each other."""
        return self._connector.relay

    def link(self, exchange: int, *, whole: bool = False) -> Link:
        channel = self.mesh.open_channel(exchange, include_servers=whole)
        channel.host_memory = self.shared_tensors
        return channel

    def forget(self, exchange: int) -> None:
        self.mesh.close_channel(exchange)

    def spawn(
        self, coroutine: Coroutine[Any, Any, Any], on_done: Callable[[Any, BaseException | None], None]
    ) -> Callable[[], None]:
        task = self._loop.spawn(coroutine)
        task.add_done_callback(lambda waiter: on_done(waiter.value, waiter.error))
        return task.cancel

    def cpu_seconds(self) -> float:
        return time.thread_time()

    def announce_joining_agent(self) -> None:
        self._shared_memory.announce_joining_agent()

    def stop_shared_memory_rounds(self) -> TrainerProgress | None:
        return self._shared_memory.stop_rounds()

    def shared_memory_results(self, round: int) -> dict[int, Tensor]:
        return self._shared_memory.results(round)

    def enter_world(self, world: World, rank: int) -> None:
        self._shared_memory.enter_world(world)
        self.shared_tensors.clear()
        self._connector.set_members(world.members)
        self.mesh.enter_world(world, rank)
        # Closed connections and canceled exchanges hold tensors in reference cycles, which Python collects only after
        # many faults. This is quick, since the objects from before the start are frozen.
        gc.collect()

    def disconnect_all(self) -> None:
        self.mesh.disconnect_all()

    def drop_channels(self) -> None:
        self.mesh.drop_channels()

    def drop_exchanges(self, exchanges: range) -> None:
        self.mesh.drop_exchanges(exchanges)

    def share_tensor(self, x: Tensor) -> Tensor | None:
        return self.shared_tensors.share(x) if self.shares_memory else None

    def count_shared(self, nbytes: int) -> None:
        self.shared_bytes += nbytes

    def open_shared_tensor(self, location: Tensor, dtype: torch.dtype) -> Tensor:
        return self.shared_tensors.open(location, dtype)

    def set_network(self, network: Network) -> None:
        self.mesh.network = network

    def request_to_join(self, checksum: str) -> None:
        self.membership.request_to_join(checksum)

    def waiting_at_barrier(self, round: int) -> None:
        self.membership.waiting_at_barrier(round)

    def request_new_view(self, why: str) -> None:
        self.membership.request_new_view(why)

    def update_report(self, report: Report) -> None:
        self.membership.report_frozen(self.mesh.world.number, report)

    def _on_connection_lost(self, uid: int, why: str) -> None:
        if uid in self.mesh.ranks and not self.leaving:
            peer = self.mesh.world.members[self.mesh.ranks[uid]]
            self.log_message(CannotConnect(self._label, peer.label, why))
        self.mesh.peer_lost(uid, why)

    def _on_connected(self, uid: int, sock: socket.socket) -> None:
        self.event("connect", peer=uid, family=sock.family.name, tls=isinstance(sock, SealedSocket))
        self.mesh.add_connection(uid, sock)

    def _on_peer_lost(self, uid: int, why: str, left: bool) -> None:
        """Report a lost member. One that left on purpose is only reported when an exchange needs it."""
        if left:
            self._departed[uid] = why
        elif not self.leaving:
            self.membership.report_lost_peer(uid, why)

    @property
    def departed(self) -> frozenset[int]:
        """The uids of members that have told this process that they leave."""
        return frozenset(self._departed)

    def report_missing_peer(self, peer: int) -> None:
        uid = self.mesh.uids[peer] if peer >= 0 else 0
        if uid in self._departed and not self.leaving:
            self.membership.report_lost_peer(uid, self._departed[uid])
