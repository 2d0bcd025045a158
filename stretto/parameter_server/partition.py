"""One partition at one replica: its values, and in partition 0 also the sample dispatcher.

:class:`PartitionState` is a state machine without I/O: the same requests in the same order lead to the same state at
every replica. Partition 0 also assigns samples to agents and decides when all stop at a barrier.

Requests that cannot be answered yet (the staleness limit is reached, or no samples are free) are not part of the state.
Agents send them again when the members of the run change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from stretto.checkpoint import packing
from stretto.core import Codec, Payload, TensorInfo
from stretto.errors import ProtocolError
from stretto.parameter_server.consistency import PartitionStore
from stretto.parameter_server.messages import (
    LEASE,
    LOAD,
    LOOK_UP,
    PAUSE,
    PULL,
    PUSH,
    RETURN_LEASE,
    START_PASS,
    STEP,
    Push,
    Request,
    Rows,
    encode_bytes,
    unused_parameters,
)
from stretto.parameter_server.optimizers import OptimizerSpec
from stretto.parameter_server.partitioning import Partition
from stretto.parameter_server.recovery import Recovery
from stretto.parameter_server.samples import Reply, SampleDispatcher
from stretto.strategies.server_options import ServerOptions
from stretto.training.served import TrainingStatus


class PartitionState:
    """The state of one partition.

    Args:
        partition: which elements it has.
        options: options of the parameter server.
        optimizer: the optimizer that applies pushes.
        codec: the compression of pushes.
        tensor_info: the shape and dtype of the values, for ``codec``.
        values: the initial values (1-d).

    Attributes:
        change_count: requests that changed the state, other than pushes.
    """

    def __init__(
        self,
        partition: Partition,
        options: ServerOptions,
        optimizer: OptimizerSpec,
        codec: Codec,
        tensor_info: TensorInfo,
        values: Tensor,
    ) -> None:
        self.partition = partition
        self.store = PartitionStore(partition, options, optimizer, values)
        self.samples = SampleDispatcher(static=options.staleness == 0)
        self.change_count = 0
        self._options, self._codec, self._tensor_info = options, codec, tensor_info
        self._codec_state = codec.init(tensor_info)
        self._hyperparameter_count = optimizer.groups * len(optimizer.hyperparameters)
        self._members: tuple[int, ...] = ()
        self._waiting: dict[int, Request] = {}

    @property
    def version(self) -> int:
        return self.store.version

    @property
    def status(self) -> TrainingStatus:
        """The samples trained so far, and the staleness of the pushes."""
        return TrainingStatus(self.samples.ledger, dict(self.store.staleness), self.samples.has_open_pass)

    def enter_world(self, members: tuple[int, ...], clock: int | None) -> None:
        """Continue with other members.

        Args:
            members: uids, by rank.
            clock: the step to which all partitions return, where all agents step together. Values that were received
                from an agent or another replica may be one step ahead and cannot return: they keep that step.
        """
        self._waiting.clear()
        self._members = members
        if clock is not None:
            self.store.roll_back(min(max(clock, self.store.earliest_version), clock + 1))
        new = [uid for uid in members if uid not in self.store.clocks]
        self.store.set_members(members, start_clock=0)
        if self._options.staleness != 0:
            for uid in new:
                self.store.pause(uid)
        self.samples.enter_world(members, None if clock is None else self.version)

    def apply(self, request: Request, body: Payload) -> list[Reply]:
        """Carry out ``request``; return the replies that can be sent now, to this and earlier requests.

        Raises:
            ProtocolError: the request does not fit this partition.
            DamagedPayload: a push cannot be decoded.
        """
        self.change_count += request.kind not in (PUSH, STEP)
        match request.kind:
            case _ if request.uid not in self._members:
                raise ProtocolError(
                    f"agent {request.uid} sent a request to partition {self.partition.number} and is not a member"
                )
            case kind if kind == PUSH:
                self._push(request, body)
            case kind if kind == STEP:
                self._step(decode_step(request, self._hyperparameter_count), self._update(request, body))
            case kind if kind == PAUSE and request.weight:
                self.store.resume(request.uid, request.clock)
            case kind if kind == PAUSE:
                self.store.pause(request.uid)
            case kind if kind == LEASE:
                self.samples.request_lease(request)
            case kind if kind == RETURN_LEASE:
                self.samples.return_lease(request.uid, request.lease)
            case kind if kind == START_PASS:
                return [self.samples.start_pass(request, body)]
            case kind if kind == LOAD:
                self._load_new_run(packing.unpack(body[0]))
                self._waiting[request.uid] = request
            case kind if kind in (PULL, LOOK_UP):
                self.store.record_sent(request.uid, self.requested_rows(request, body)[0] if kind == LOOK_UP else None)
                return [Reply(request.uid, request)]
        return [*self._take_ready_replies(), *self.samples.take_replies()]

    def state(self) -> dict[str, Any]:
        """Return the whole state in plain values."""
        return {
            "shard": self.store.state(),
            "samples": encode_bytes(self.samples.encoded_state),
            "changes": self.change_count,
        }

    def load(self, state: dict[str, Any]) -> None:
        """Load the state of another replica of this partition."""
        self.store.load(state["shard"])
        self.samples = SampleDispatcher(self._options.staleness == 0, state["samples"].numpy().data)
        self.change_count = state["changes"]

    def resume_from(self, clocks: Mapping[int, int], recovery: Recovery, row_versions: Tensor | None = None) -> None:
        """Continue from an agent's values, since all replicas were lost.

        Args:
            clocks: by uid, up to which clock an agent's pushes are in the values.
            recovery: what is known of the lost partitions.
            row_versions: the version of each row, where agents look up rows.
        """
        version = recovery.versions[self.partition.number]
        self.store.resume_from(version, clocks, row_versions)
        if self.partition.number == 0:
            self.samples = SampleDispatcher(self._options.staleness == 0, recovery.dispatch_state)
            self.samples.resume_from(version, clocks, recovery.leases, recovery.last_pushes)

    def _load_new_run(self, state: dict[str, Any]) -> None:
        """Load the values and the optimizer of another or an earlier run. Progress and leases start anew."""
        self.store.load(state["shard"])
        self.store.reset_progress()
        self.store.set_members(self._members, start_clock=0)
        for uid in self._members if self._options.staleness != 0 else ():
            self.store.pause(uid)
        self.samples.reset()

    # Values

    def _push(self, request: Request, body: Payload) -> None:
        uid = request.uid
        hyperparameters, unused = _split_extra(request.extra, self._hyperparameter_count)
        push = Push(uid, request.clock, request.version, request.weight, hyperparameters, request.lease, unused)
        is_new = self.store.push(push, self._update(request, body))
        self._waiting[uid] = request
        if is_new:
            self.samples.commit_through(uid, request.lease, request.clock)

    def _step(self, pushes: Sequence[Push], update: Tensor | Rows) -> None:
        """Take a step that the previous replica has received from all agents."""
        self.store.apply_step(pushes, update)
        for push in pushes:
            self._waiting[push.uid] = Request(PUSH, push.uid, push.clock, push.version, push.weight, push.lease)
            self.samples.commit_through(push.uid, push.lease, push.clock)

    def _update(self, request: Request, body: Payload) -> Tensor | Rows:
        """Decode the gradient of a push. An empty body is a gradient of zeros."""
        partition, dtype = self.partition, self._tensor_info.dtype
        if partition.width:
            if not body:
                return Rows(torch.zeros(0, dtype=torch.int64), torch.zeros(0, partition.width, dtype=dtype))
            if len(body) != 2:
                raise ProtocolError(
                    f"agent {request.uid} pushed a dense gradient to partition {partition.number}, which is of an "
                    "embedding table; give all agents the same model"
                )
            return Rows(body[0], body[1].view(-1, partition.width))
        if not body:
            return torch.zeros(partition.stop - partition.start, dtype=dtype)
        x, self._codec_state = self._codec.decode(body, self._tensor_info, self._codec_state)
        return x.reshape(-1)

    def answers_without_values(self, request: Request) -> bool:
        """Whether the answer contains no values, since the agent looks up rows when it needs them."""
        return request.kind == PUSH and self.partition.width > 0 and self._options.lazy

    def requested_rows(self, request: Request, body: Payload) -> tuple[Tensor, Tensor]:
        """Return the rows that an agent looks up, and the version in which it has each.

        Raises:
            ProtocolError: the partition does not have these rows.
        """
        height = self.partition.elements // self.partition.width if self.partition.width else 0
        if len(body) != 2 or bool(((body[0] < 0) | (body[0] >= height)).any()):
            raise ProtocolError(
                f"agent {request.uid} looks up rows that partition {self.partition.number} does not have"
            )
        return body[0], body[1]

    def _take_ready_replies(self) -> list[Reply]:
        """Return the replies to pushes whose agents may continue, and to loads."""
        replies = []
        for uid, request in list(self._waiting.items()):
            if request.kind == LOAD or self.store.may_continue(uid, request.clock):
                del self._waiting[uid]
                if not self.answers_without_values(request):
                    self.store.record_sent(uid)
                replies.append(Reply(uid, request))
        return replies


def encode_step(pushes: Sequence[Push]) -> Request:
    """Return the request that tells the next replica of these pushes. Their mean is sent with it."""
    numbers = [x for p in pushes for x in (p.uid, p.clock, p.version, p.weight, p.lease)]
    first = next((push for push in pushes if push.weight > 0), pushes[0])
    extra = (*numbers, *first.hyperparameters, *sorted(unused_parameters(pushes) or ()))
    return Request(STEP, pushes[0].uid, first.clock, len(pushes), extra=extra)


def decode_step(step: Request, hyperparameter_count: int) -> list[Push]:
    """Return the pushes in a request of :func:`encode_step`.

    Each has the hyperparameters of the first one, and only those unused parameters that no push has a gradient of.
    """
    end = 5 * step.version
    hyperparameters, unused = _split_extra(step.extra[end:], hyperparameter_count)
    return [
        Push(int(uid), int(clock), int(version), weight, hyperparameters, int(lease), unused)
        for uid, clock, version, weight, lease in zip(*[iter(step.extra[:end])] * 5, strict=True)
    ]


def _split_extra(extra: Sequence[float], hyperparameter_count: int) -> tuple[tuple[float, ...], frozenset[int]]:
    """Return the hyperparameters, and the parameters without a gradient that follow them."""
    return tuple(extra[:hyperparameter_count]), frozenset(int(p) for p in extra[hyperparameter_count:])
