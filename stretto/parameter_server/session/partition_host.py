"""The partitions of the model that one process holds: received, sent to others and served.

:mod:`stretto.parameter_server.placement` decides which process holds which partition. When this process receives a new
placement, it keeps the partitions that are still needed. When all members have the placement, the holders of the latest
version send it to those that lack it, and each chain of replicas serves its partition.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Protocol

import torch

from stretto.checkpoint import packing
from stretto.communicator.session.interfaces import SessionContext
from stretto.communicator.session.rounds import partition_number
from stretto.core import Link, Payload, World
from stretto.parameter_server.client import Client
from stretto.parameter_server.messages import STATE, STATE_RECEIVED, Request
from stretto.parameter_server.model import ServerModel
from stretto.parameter_server.partition import PartitionState
from stretto.parameter_server.partitioning import Partition
from stretto.parameter_server.placement import PartitionCopy, Placement
from stretto.parameter_server.recovery import merge_rows
from stretto.parameter_server.replica import Replica, serve


class Owner(Protocol):
    """The process whose partitions these are."""

    @property
    def client(self) -> Client | None: ...
    def run(self, work: Coroutine[Any, Any, Any], then: Callable[[Any], None] = ...) -> None:
        """Run ``work`` in this world. An error ends the world, or this process's part in the model."""
        ...

    def on_answer(self, number: int, payload: Payload, tag: int) -> None:
        """An answer to a request of this process's own agent has arrived."""
        ...

    def on_released(self) -> None:
        """This process no longer holds some partition."""
        ...


class PartitionHost:
    """Holds partitions for a process; none at first."""

    def __init__(self, process: Owner, context: SessionContext) -> None:
        self._process, self._context = process, context
        self._rank = 0
        self._states: dict[int, PartitionState] = {}
        self._chain_positions: dict[int, int] = {}
        self._missing: set[int] = set()
        self._replicas: dict[int, Replica] = {}
        self._early_requests: dict[int, list[tuple[Request, Payload]]] = {}

    def __bool__(self) -> bool:
        """Whether this process holds any partition."""
        return bool(self._states)

    @property
    def copies(self) -> dict[int, PartitionCopy]:
        """The copies that this process has, by partition, as it reports them to others."""
        return {
            number: PartitionCopy(state.version, state.change_count, self._chain_positions[number])
            for number, state in self._states.items()
        }

    @property
    def missing(self) -> tuple[int, ...]:
        """Partitions that this process must hold and has not received yet."""
        return tuple(sorted(self._missing))

    @property
    def pushed_clocks(self) -> dict[int, int]:
        """The latest clock of each agent, by uid, whose push is in any partition held here."""
        versions = [state.store.clocks for state in self._states.values()]
        return {uid: max(clocks.get(uid, 0) for clocks in versions) for uid in set().union(*versions)}

    def clear(self) -> None:
        """Forget all partitions."""
        self._states.clear()
        self._chain_positions.clear()
        self._missing.clear()

    def leave_world(self) -> None:
        """Stop serving, since the world has ended."""
        self._replicas.clear()
        self._early_requests.clear()

    def set_placement(self, model: ServerModel, placement: Placement, rank: int) -> None:
        """Keep what this process needs for a new placement, as rank ``rank``.

        Other members may not have the placement yet.
        """
        self._rank = rank
        for partition in model.partitions:
            number, sources = partition.number, placement.sources[partition.number]
            if rank in placement.chains[number] and not sources:
                self._states[number] = model.create_partition(partition)
            elif rank not in placement.valid[number] or placement.is_recovered(number):
                self._drop(number)
            if placement.is_recovered(number) and sources == (rank,) and not model.has_partial_rows(partition):
                self._recover(model, partition, placement)
            elif number in self._states:
                self._keep(number, placement)
        self._missing = {
            partition.number for partition in model.partitions if rank in placement.receivers(partition.number)
        }
        served = [number for number, position in sorted(self._chain_positions.items()) if position >= 0]
        self._context.event("slots", held=served, of=len(placement.chains))

    def apply_placement(self, model: ServerModel, placement: Placement, world: World) -> None:
        """Send, receive and serve partitions, since all members have the placement."""
        for partition in model.partitions:
            if placement.is_recovered(partition.number) and model.has_partial_rows(partition):
                self._receive_copies(model, partition, placement, world)
            else:
                self._start_partition(model, partition, placement, world)

    def receive(self, number: int, request: Request, body: Payload) -> None:
        """Handle a request of this process's own agent. It waits until the partition is here."""
        if number in self._replicas:
            self._replicas[number].receive(request, body)
        else:
            self._early_requests.setdefault(number, []).append((request, body))

    def _keep(self, number: int, placement: Placement) -> None:
        """Keep a partition in the new world, to serve it or to send it to others."""
        chain, sources = placement.chains[number], placement.sources[number]
        latest = self._rank in sources or not sources
        self._chain_positions[number] = chain.index(self._rank) if latest and self._rank in chain else -1
        if latest:
            self._states[number].enter_world(placement.members, placement.clock)

    def _drop(self, number: int) -> None:
        self._states.pop(number, None)
        self._chain_positions.pop(number, None)

    # Recovery of partitions that have no copy left

    def _recover(
        self, model: ServerModel, partition: Partition, placement: Placement, others: Sequence[Payload] = ()
    ) -> None:
        """Restore a partition from the values that agents have received, since no holder is left.

        This agent has the newest values. ``others`` are the rows that other agents have, for a sparse embedding.
        """
        client = self._process.client
        assert client is not None and placement.recovery is not None
        state, versions = (
            model.create_partition(partition, client.values.values_of(partition.number)),
            client.values.row_versions(partition.number),
        )
        for rows in others:
            merge_rows(state.store.values, versions, rows)
        state.resume_from(client.values.clocks(partition.number), placement.recovery, versions)
        self._states[partition.number] = state
        self._keep(partition.number, placement)

    def _receive_copies(self, model: ServerModel, partition: Partition, placement: Placement, world: World) -> None:
        """Restore a sparse embedding: one agent receives the rows of all others, and keeps the newest of each."""
        link, source = self._link(partition.number), placement.sources[partition.number][0]

        def on_received(copies: Sequence[Payload]) -> None:
            self._recover(model, partition, placement, copies)
            self._start_partition(model, partition, placement, world)

        if self._rank == source:
            agents = [member.rank for member in world.members if not member.serves and member.rank != source]
            self._process.run(_receive_all(link, agents, STATE), on_received)
            return
        client = self._process.client
        if client is not None:
            link.send(source, client.values.cached_rows(partition.number), STATE)
        self._start_partition(model, partition, placement, world)

    # Sending and serving

    def _start_partition(self, model: ServerModel, partition: Partition, placement: Placement, world: World) -> None:
        """Send a partition to those that lack it, and serve it if this process is in its chain."""
        self._send_copies(partition.number, placement)
        if self._rank in placement.chains[partition.number]:
            self._receive_and_serve(model, partition, placement, world)

    def _send_copies(self, number: int, placement: Placement) -> None:
        """Send a partition to those that lack it. If this process no longer holds it, forget it when they have it."""
        if self._rank not in placement.valid[number]:
            return
        link, waiting = self._link(number), {self._rank, *placement.receivers(number)} - {self._rank}
        if self._rank == placement.sources[number][0] and waiting:
            payload = (packing.pack_new(self._states[number].state()),)
            for peer in waiting:
                link.send(peer, payload, STATE)

        def on_received(peer: int, _: object = None) -> None:
            waiting.discard(peer)
            if not waiting and self._chain_positions.get(number) == -1 and number not in self._missing:
                self._drop(number)
                self._process.on_released()

        for peer in sorted(waiting):
            self._process.run(receive(link, peer, STATE_RECEIVED), partial(on_received, peer))
        on_received(self._rank)

    def _receive_and_serve(self, model: ServerModel, partition: Partition, placement: Placement, world: World) -> None:
        """Serve a partition, after receiving it if it is not here yet."""
        number = partition.number
        if number not in self._missing:
            self._serve(model, partition, placement, world)
            return
        link, holders = self._link(number), placement.valid[number]

        def on_received(payload: Payload) -> None:
            state = model.create_partition(partition)
            state.load(packing.unpack(payload[0]))
            state.enter_world(placement.members, None)
            self._states[number] = state
            self._missing.discard(number)
            for peer in holders:
                if peer != self._rank:
                    link.send(peer, (torch.zeros(1),), STATE_RECEIVED)
            self._context.event("slot", held=[number], version=state.version)
            self._serve(model, partition, placement, world)

        self._process.run(receive(link, placement.sources[number][0], STATE), on_received)

    def _serve(self, model: ServerModel, partition: Partition, placement: Placement, world: World) -> None:
        number, link, chain = partition.number, self._link(partition.number), placement.chains[partition.number]
        self._chain_positions[number] = chain.index(self._rank)
        replica = self._replicas[number] = Replica(
            self._states[number],
            model.pull,
            model.tensor_info(partition),
            chain,
            world.uids,
            self._rank,
            lambda rank, payload, tag: self._send(number, rank, payload, tag),
            lambda: link.idle,
            self._context.open_shared_tensor,
            forwards_mean=model.forwards_mean(partition, self._context.shares_memory),
            count_shared=self._context.count_shared,
        )
        for request, body in self._early_requests.pop(number, ()):
            replica.receive(request, body)
        if world.size > 1:
            self._process.run(serve(link, replica))

    def _send(self, number: int, rank: int, payload: Payload, tag: int) -> None:
        if rank != self._rank:
            self._link(number).send(rank, payload, tag)
        else:
            self._process.on_answer(number, payload, tag)

    def _link(self, number: int) -> Link:
        return self._context.link(partition_number(number), whole=True)


async def receive(link: Link, peer: int, tag: int) -> Payload:
    """Return the next payload from ``peer`` with that tag."""
    return (await link.recv(peer, tag)).payload


async def _receive_all(link: Link, peers: Sequence[int], tag: int) -> Sequence[Payload]:
    return [await receive(link, peer, tag) for peer in peers]
