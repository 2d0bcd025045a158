"""One replica of a partition, as a member of a replication chain.

Chain replication (van Renesse and Schneider, OSDI 2004): requests that change a partition go to the first replica. Each
replica applies them and forwards them to the next one, so all apply them in the same order. Only the last one answers.
So all replicas have what an agent was told, and after a failure the first remaining one has at least what the others
have. Requests that change nothing go to the last replica: no agent ever receives something that may still be lost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec
import torch
from torch import Tensor

from stretto.checkpoint import packing
from stretto.codecs.identity import Identity
from stretto.core import Codec, CodecState, Link, Payload, TensorInfo
from stretto.core.link import ANY
from stretto.errors import ProtocolError
from stretto.parameter_server.messages import (
    ALL_VALUES,
    ANSWER,
    COPY,
    ENCODED_CHANGE,
    LARGE_BYTES,
    LOOK_UP,
    PARTITION_COPY,
    PULL,
    PUSH,
    REQUEST,
    SAMPLES_ANSWER,
    SOME_ROWS,
    UNCHANGED,
    VALUES,
    WRITTEN_IN_PLACE,
    Request,
    Rows,
    encode_bytes,
    encode_numbers,
    read_request,
)
from stretto.parameter_server.partition import PartitionState, encode_step
from stretto.parameter_server.push_payloads import has_references, referenced_bytes

Send = Callable[[int, Payload, int], None]
"""Sends a payload to a rank, which may be this process, with a tag."""


class Replica:
    """Applies requests to a partition, forwards them in the chain, and answers agents if it is the last replica.

    Args:
        state: the partition.
        pull: the compression of values sent to agents.
        tensor_info: the shape and dtype of the values, for ``pull``.
        chain: ranks of the partition's replicas.
        uids: of all members, by rank.
        rank: of this process.
        send: sends over the partition's link.
        idle: returns whether everything that was sent has left.
        borrow: returns the tensor in shared memory that a message refers to.
        forwards_mean: with staleness 0: send the next replica the mean of all pushes instead of each push.
        count_shared: gets the bytes that this process passes to another one through shared memory.
    """

    def __init__(
        self,
        state: PartitionState,
        pull: Codec,
        tensor_info: TensorInfo,
        chain: Sequence[int],
        uids: Sequence[int],
        rank: int,
        send: Send,
        idle: Callable[[], bool],
        borrow: Callable[[Tensor, torch.dtype], Tensor],
        *,
        forwards_mean: bool = False,
        count_shared: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.state, self._forwards_mean = state, forwards_mean
        position = list(chain).index(rank)
        self._count_shared = count_shared
        self._next = chain[position + 1] if position + 1 < len(chain) else None
        self._ranks = {uid: other for other, uid in enumerate(uids)}
        self._rank, self._send, self._idle, self._borrow = rank, send, idle, borrow
        self._destinations: dict[int, Tensor] = {}
        self._pull, self._tensor_info = pull, tensor_info
        self._agent_values: dict[int, tuple[Tensor, CodecState]] = {}
        self._spare_buffer: Tensor | None = None
        self._buffer_in_transit: Tensor | None = None

    def receive(self, request: Request, body: Payload) -> None:
        """Carry out a request of an agent or of the previous replica.

        Raises:
            ProtocolError: it does not fit this partition.
            DamagedPayload: it cannot be decoded.
        """
        tensors = self._resolve_shared_memory(request, body)
        if not request.changes_state:
            self._answer_query(request, tensors)
            return
        self._protect_values_in_transit()
        version = self.state.version
        replies = self.state.apply(request, tensors)
        if self._next is not None:
            for forwarded, forwarded_body in self._messages_to_next(request, body, version):
                self._send(self._next, (forwarded.encode_header(), *forwarded_body), REQUEST)
                if shared := referenced_bytes(self.state.partition, forwarded_body):
                    self._count_shared(shared)
            return
        for reply in replies:
            if reply.answer is None:
                self._send_values(reply.request, tensors)
            else:
                self._answer_about_samples(reply.request, reply.answer)

    def _messages_to_next(
        self, request: Request, body: Payload, version_before: int
    ) -> Sequence[tuple[Request, Payload]]:
        """Return what to forward: the request, or, when all agents have pushed, the mean of their pushes."""
        if request.kind != PUSH or not self._forwards_mean:
            return [(request, body)]
        if request.clock <= version_before:  # a repeated push, which the last replica must answer
            return [(request, ())]
        if self.state.version == version_before or self.state.store.last_step is None:
            return []
        pushes, mean = self.state.store.last_step
        mean_body = (mean.rows, mean.values.reshape(-1)) if isinstance(mean, Rows) else (mean.clone(),)
        return [(encode_step(pushes), mean_body)]

    def _resolve_shared_memory(self, request: Request, body: Payload) -> Payload:
        """Replace references by the tensors in shared memory.

        The last reference says where the agent wants the new values.
        """
        if not has_references(self.state.partition, body):
            return body
        dtype = self._tensor_info.dtype
        self._destinations[request.uid] = self._borrow(body[-1], dtype)
        return tuple(self._borrow(x, dtype) if x.dtype == torch.int64 else x for x in body[:-1])

    def _protect_values_in_transit(self) -> None:
        """Continue in other memory if the values are still being sent, so that they do not change on the way."""
        if self._idle():
            self._spare_buffer = self._spare_buffer if self._spare_buffer is not None else self._buffer_in_transit
            self._buffer_in_transit = None
        elif self._next is None:
            values, store = self.state.store.values, self.state.store
            store.move_values(self._spare_buffer)
            self._spare_buffer, self._buffer_in_transit = None, values

    def _answer_query(self, request: Request, body: Payload) -> None:
        """Answer a request that changes nothing."""
        if self._next is not None:
            raise ProtocolError(
                f"agent {request.uid} sent a query for partition {self.state.partition.number} to a replica that is "
                "not the last one"
            )
        if request.kind in (PULL, LOOK_UP):
            self._send_values(request, body)
            return
        if request.kind == COPY:
            header = encode_numbers(PARTITION_COPY, *self.state.store.progress)
            self._send(self._ranks[request.uid], (header, packing.pack_new(self.state.state())), ANSWER)
            return
        self._answer_about_samples(request, encode_bytes(msgspec.json.encode(self.state.status)))

    def _answer_about_samples(self, request: Request, answer: Tensor) -> None:
        """Send an answer about samples, with the dispatcher's state, which is needed if all replicas are lost."""
        self._send(self._ranks[request.uid], (answer, *self.state.samples.state_to_send(request)), SAMPLES_ANSWER)

    def _send_values(self, request: Request, body: Payload) -> None:
        """Send the current values to an agent, in as few bytes as possible.

        Args:
            request: the request to answer.
            body: the tensors of the request received last; read only where that is this request.
        """
        store, uid = self.state.store, request.uid
        progress = store.progress
        payload: Payload
        if request.kind == LOOK_UP:
            payload = (
                encode_numbers(SOME_ROWS, *progress),
                *self._read_rows(store.filter_changed(*self.state.requested_rows(request, body))),
            )
        elif request.version == store.version or self.state.answers_without_values(request):
            payload = (encode_numbers(UNCHANGED, *progress),)
        elif (
            self.state.partition.width
            and 0 <= request.version < store.version
            and (rows := self._changed_rows(request.version))
        ):
            payload = (encode_numbers(SOME_ROWS, *progress), *rows)
        elif self._pull != Identity() and uid in self._agent_values and request.version >= 0:
            payload = (encode_numbers(ENCODED_CHANGE, *progress), *self._encode_difference(uid))
        else:
            payload = (encode_numbers(ALL_VALUES, *progress), store.values)
            if self._pull != Identity():
                self._agent_values[uid] = store.values.clone(), self._pull.init(self._tensor_info)
        rank = self._ranks[uid]
        sends_all = len(payload) == 2 and payload[1] is store.values and rank != self._rank
        if uid in self._destinations and sends_all:
            self._destinations[uid].copy_(store.values)
            self._count_shared(store.values.nbytes)
            self._send(rank, (encode_numbers(WRITTEN_IN_PLACE, *progress),), ANSWER)
        elif sends_all and store.values.nbytes >= LARGE_BYTES:
            self._send(rank, payload[:1], ANSWER)
            self._send(rank, payload[1:], VALUES)
        else:
            self._send(rank, payload, ANSWER)

    def _changed_rows(self, version: int) -> Payload | None:
        """Return the rows of a table that changed after ``version``; None if that is more than half of them."""
        rows, partition = self.state.store.rows_changed_since(version), self.state.partition
        return self._read_rows(rows) if 2 * rows.numel() < partition.elements // partition.width else None

    def _read_rows(self, rows: Tensor) -> Payload:
        table = self.state.store.values.view(-1, self.state.partition.width)
        return rows, table[rows].reshape(-1)

    def _encode_difference(self, uid: int) -> Payload:
        """Encode the difference between the values and those of the agent. Record what the agent has afterwards."""
        agent_values, codec_state = self._agent_values[uid]
        difference = self.state.store.values - agent_values
        payload, codec_state = self._pull.encode(difference, self._tensor_info, codec_state)
        change, codec_state = self._pull.decode(payload, self._tensor_info, codec_state)
        self._agent_values[uid] = agent_values.add_(change), codec_state
        return payload


async def serve(link: Link, replica: Replica) -> None:
    """Carry out the requests that arrive on the partition's link, in order.

    Raises:
        PeerLost: no other process is left.
        ProtocolError, DamagedPayload: a request cannot be carried out.
    """
    while True:
        replica.receive(*read_request(await link.recv(ANY, REQUEST)))
