"""Partitions and clients of the parameter server that record what they do in the history of a simulated run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from stretto.core import Payload
from stretto.parameter_server.client import Client
from stretto.parameter_server.messages import LOAD, PARTITION_COPY, PAUSE, PUSH, STEP, Request
from stretto.parameter_server.model import Factories
from stretto.parameter_server.partition import PartitionState, decode_step
from stretto.parameter_server.partitioning import Partition
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.received_values import BufferLookup
from stretto.parameter_server.recovery import Recovery
from stretto.parameter_server.samples import Reply
from stretto.simulation.checks import InvariantError
from stretto.simulation.server_history import History
from stretto.strategies.server_options import ServerOptions


def recording_factories(history: History | None) -> Factories:
    """Return the factories of a session; they create recorded partitions and clients if there is a history."""
    if history is None:
        return Factories()
    return Factories(partial(RecordedPartition, history), partial(RecordedClient, history))


class RecordedPartition(PartitionState):
    """A partition that records its steps. Its recorded state is also sent to new replicas."""

    def __init__(self, history: History, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._history = history
        self._at = history.record_initial(self.partition.number, self.version, self.store.values)
        self._arrived: dict[int, tuple[int, int]] = {}
        self._idle: set[int] = set()
        self._is_new = False

    def enter_world(self, members: tuple[int, ...], clock: int | None) -> None:
        new = set(members) - self.store.clocks.keys()
        if self._is_new:
            self._is_new = False
            self._history.record_resumed(self.partition.number, members)
        super().enter_world(members, clock)
        self._arrived = {uid: x for uid, x in self._arrived.items() if uid in members and clock is None}
        self._idle = (self._idle & set(members)) | (new if self._history.server.staleness != 0 else set())
        self._record_change()

    def apply(self, request: Request, body: Payload) -> list[Reply]:
        clock, version = self.store.clocks.get(request.uid), self.version
        replies = super().apply(request, body)
        if request.kind == LOAD:
            self._at = self._history.record_initial(self.partition.number, self.version, self.store.values)
            self._idle = set(self.store.members) if self._history.server.staleness != 0 else set()
        elif request.kind == PUSH and (self.store.clocks[request.uid], self.version) != (clock, version):
            self._arrived[request.uid] = request.clock, version - request.version
            self._idle.discard(request.uid)
        elif request.kind == STEP:
            self._arrived |= {push.uid: (push.clock, 0) for push in decode_step(request, self._hyperparameter_count)}
        elif request.kind == PAUSE:
            (self._idle.discard if request.weight else self._idle.add)(request.uid)
        self._record_change()
        active = {uid: clock for uid, clock in self.store.clocks.items() if uid not in self._idle}
        for reply in replies:
            if reply.request.kind == PUSH and reply.answer is None:
                self._history.record_answer(self._at, (reply.uid, reply.request.clock), active)
        return replies

    def resume_from(self, clocks: Mapping[int, int], recovery: Recovery, versions: Tensor | None = None) -> None:
        super().resume_from(clocks, recovery, versions)
        self._at = self._history.record_recovery(self.partition.number, self.version, self.store.values, clocks)
        self._is_new = True

    def state(self) -> dict[str, Any]:
        return super().state() | {"at": id(self._at), "arrived": dict(self._arrived), "idle": sorted(self._idle)}

    def load(self, state: dict[str, Any]) -> None:
        super().load(state)
        self._at = next(recorded for recorded in self._history.states.values() if id(recorded) == state["at"])
        self._arrived = {uid: tuple(x) for uid, x in state["arrived"].items()}
        self._idle = set(state["idle"])
        if not torch.equal(self._at.values, self.store.values):
            raise InvariantError(f"partition {self.partition.number} was sent with other values than its source had")

    def _record_change(self) -> None:
        """Record the step that was taken or undone, if any."""
        if self.version == self._at.version - 1 and self._at.previous is not None:
            self._at = self._at.previous
        elif self.version == self._at.version + 1:
            members = self.store.members
            pushed = [uid for uid in members if uid in self._arrived]
            pushes = tuple((uid, self._arrived[uid][0]) for uid in pushed)
            staleness = self._arrived[pushed[0]][1]
            self._at = self._history.record_step(self._at, pushes, len(members), staleness, self.store.values)
            self._arrived.clear()
        if self.version != self._at.version or not torch.equal(self._at.values, self.store.values):
            raise InvariantError(
                f"partition {self.partition.number} is at version {self.version}, but {self._at.version} was recorded"
            )


class RecordedClient(Client):
    """A client that records what it reads and when its orders are complete, before it tells its trainer."""

    def __init__(
        self,
        history: History,
        uid: int,
        partitions: Sequence[Partition],
        options: ServerOptions,
        codec: PushCodec,
        buffers: BufferLookup,
        on_done: Callable[[int, Tensor | None], None],
        share_memory: Callable[[Tensor], Tensor | None],
    ) -> None:
        super().__init__(uid, partitions, options, codec, buffers, self._record_done, share_memory)
        self._history, self._uid, self._told = history, uid, on_done
        self._orders: dict[int, tuple[int, int] | None] = {}
        self._reads: tuple[int, int] | None = None

    def push(self, number: int, weights: Sequence[float], lease: int, hyperparameters: tuple[float, ...]) -> None:
        self._orders[number] = self._uid, self._clock + 1
        by_slot = {partition.number: weights[partition.bucket] for partition in self._partitions}
        self._history.record_push(self._uid, self._clock + 1, lease, by_slot)
        super().push(number, weights, lease, hyperparameters)

    def drop_out(self) -> list[int]:
        self._history.discard_unpushed(self._uid)
        return super().drop_out()

    def pull(self, number: int) -> None:
        self._orders[number] = None
        super().pull(number)

    def handle_answer(self, partition: int, payload: Payload) -> None:
        kind, version = (int(x) for x in payload[0][:2].tolist())
        self._reads = (partition, version) if kind != PARTITION_COPY else None
        super().handle_answer(partition, payload)
        self._record_read()

    def _record_read(self) -> None:
        if self._reads is not None:
            (partition, version), self._reads = self._reads, None
            self._history.record_read(self._uid, partition, version, self.values.values_of(partition))

    def _record_done(self, number: int, about: Tensor | None) -> None:
        self._record_read()
        if number in self._orders:
            self._history.record_continue(self._uid, self._orders.pop(number))
        self._told(number, about)
