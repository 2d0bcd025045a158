"""The agent's side of the parameter server: it pushes gradients to all partitions and receives the new values.

Requests that were not answered are sent again when the members of the run change, since partitions may have moved. The
servers recognize a repeated push by its clock. An encoded gradient is kept until it is answered, since encoding it
changes the codec's state.

An agent's *clock* counts its pushes. Other agents do not wait for an agent that has just joined or has nothing to
train. When it starts to train, it announces itself, at the clock of the slowest of the others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from stretto.core import Payload
from stretto.errors import ProtocolError
from stretto.parameter_server.batch_size import BatchSizer
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.messages import (
    BARRIER,
    COPY,
    END,
    GRANTED,
    LEASE,
    LOAD,
    LOOK_UP,
    PARTITION_COPY,
    PAUSE,
    PULL,
    PUSH,
    READ_STATUS,
    RETURN_LEASE,
    START_PASS,
    WAIT,
    Request,
)
from stretto.parameter_server.partitioning import Partition
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.push_payloads import PushPayloads
from stretto.parameter_server.received_values import BufferLookup, ReceivedValues
from stretto.parameter_server.recovery import LastSeenValues
from stretto.parameter_server.samples import decode_lease, state_in_next_world
from stretto.strategies.server_options import ServerOptions

Send = Callable[[int, Request, Payload], None]
"""Sends a request about a partition to the replica that answers it."""


@dataclass(slots=True)
class _ValuesOrder:
    """An order of the training process about values: its requests by partition, and those without an answer yet."""

    number: int
    requests: dict[int, tuple[Request, Payload]]
    unanswered: set[int]


class Client:
    """Carries out the orders of one agent's training process.

    There is at most one order about values and one about samples at a time.

    Args:
        uid: the agent.
        partitions: all partitions of the model.
        options: options of the parameter server.
        codec: the compression of pushes.
        buffers: finds gradients and values in memory.
        on_done: ``on_done(number, answer)`` is called when an order is complete.
        share_memory: ``share_memory(x)`` returns a reference by which other processes find ``x`` in shared memory, or
            None if they cannot.

    Attributes:
        values: what the agent has received.
        copies: by partition, the packed states that :meth:`copy_partitions` received.
    """

    def __init__(
        self,
        uid: int,
        partitions: Sequence[Partition],
        options: ServerOptions,
        codec: PushCodec,
        buffers: BufferLookup,
        on_done: Callable[[int, Tensor | None], None],
        share_memory: Callable[[Tensor], Tensor | None],
    ) -> None:
        self._uid, self._partitions, self._options, self.codec = uid, partitions, options, codec
        self._payloads = PushPayloads(options, codec, buffers, share_memory)
        self._on_done = on_done
        self._send: Send | None = None
        self._members: tuple[int, ...] = ()
        self._clock = 0
        self._slowest = 0
        self._fastest = 0
        self._batch_sizer = BatchSizer(options.staleness)
        self._is_active = options.staleness == 0
        self.values = ReceivedValues(partitions, options, codec, buffers)
        self._last_pushes = ((0, -1), (0, -1))
        self._dispatch_state = b""
        self._leases_since: list[Lease] = []
        self._values_order: _ValuesOrder | None = None
        self._samples_order: tuple[int, Request, Payload] | None = None
        self._repeat_samples_request = False
        self._last_lease = -1
        self.copies: dict[int, Tensor] = {}

    @property
    def last_seen(self) -> LastSeenValues:
        """What the agent received last, for the recovery of lost partitions."""
        incomplete = self._values_order.unanswered if self._values_order is not None else ()
        return LastSeenValues(
            self.values.last_versions,
            self.values.exact_partitions(incomplete),
            self._last_pushes,
            self._dispatch_state,
            tuple(self._leases_since),
        )

    @property
    def is_waiting(self) -> bool:
        """Whether a request has no answer yet."""
        return self._values_order is not None or self._samples_order is not None

    # Orders of the training process. ``number`` identifies an order, and is passed to ``on_done``.

    def push(self, number: int, weights: Sequence[float], lease: int, hyperparameters: tuple[float, ...]) -> None:
        """Push this agent's gradients, and receive the new values.

        Args:
            weights: how much the gradient counts, by bucket. With staleness above 0, nothing is pushed to buckets of
                weight 0; their partitions are only told of the agent's clock, if other agents may wait for it.
            lease: the number of the last lease whose gradient is pushed.
            hyperparameters: those of the optimizer, followed by the indices of parameters without a gradient.
        """
        self._clock += 1
        self._last_pushes = self._last_pushes[1], (self._clock, lease)
        requests = {}
        for partition in self._by_priority():
            weight = weights[partition.bucket]
            if weight or self._options.staleness == 0:
                body = self._payloads.gradient(partition) if weight > 0 else ()
                version = self.values.version_of_gradient(partition.number, body)
                request = Request(PUSH, self._uid, self._clock, version, weight, lease, hyperparameters)
                requests[partition.number] = request, body
            else:
                self._announce_to(partition, self._clock)
        self._start_values_order(number, requests)
        if not self._is_active:  # a push makes the agent active, but this one is the last, of what was left to push
            self._announce_activity()

    def pull(self, number: int) -> None:
        """Receive the exact current values."""
        self._start_values_order(
            number, {p.number: (self._pull_request(p), self._payloads.values_reference(p)) for p in self._by_priority()}
        )

    def look_up(self, number: int, bucket: int, rows: Tensor) -> None:
        """Receive the exact current values of some rows (int64, ascending, unique) of an embedding table."""
        requests: dict[int, tuple[Request, Payload]] = {}
        request = Request(LOOK_UP, self._uid, weight=self._pull_weight)
        for partition in self._partitions:
            first, last = partition.rows_within(rows) if partition.bucket == bucket else (0, 0)
            if first < last:
                local_rows = rows[first:last] - partition.start // partition.width
                requests[partition.number] = (
                    request,
                    (
                        local_rows,
                        self.values.versions_of_rows(partition.number, local_rows),
                    ),
                )
        self._start_values_order(number, requests)

    def load(self, number: int, states: Mapping[int, Tensor]) -> None:
        """Load packed states (uint8) into partitions, and receive their values.

        All agents load together, each some of the partitions, so that afterwards all have the same values.
        """
        self.values.expect_loaded_values()
        requests: dict[int, tuple[Request, Payload]] = {
            partition: (Request(LOAD, self._uid), (state,)) for partition, state in states.items()
        }
        self._start_values_order(number, requests)

    def copy_partitions(self, number: int, rank: int, size: int) -> None:
        """Receive the packed state of every ``size``-th partition from ``rank`` on, into :attr:`copies`."""
        self.copies = {}
        chosen = [partition.number for partition in self._partitions if partition.number % size == rank]
        self._start_values_order(number, {partition: (Request(COPY, self._uid), ()) for partition in chosen})

    def start_pass(self, number: int, pass_number: int, options: Tensor) -> None:
        """Begin a pass over the data. The ``options`` of the first agent that does so count for all."""
        self._last_lease, self._last_pushes, self._leases_since = -1, ((0, -1), (0, -1)), []
        self._start_samples_order(number, Request(START_PASS, self._uid, pass_number), (options.clone(),))

    def request_lease(self, number: int, options: Sequence[float], wants_barrier: bool, barriers: int) -> None:
        """Ask for samples.

        Args:
            options: the number of samples; whether the agent cannot push what it has without more samples; whether it
                asks in advance and will not wait; the numbers of leases that the script has skipped.
            wants_barrier: whether all agents are to stop at a barrier.
            barriers: barriers at which this agent has stopped.
        """
        extra = (self._batch_sizer.batch_size(options[0]), *options[1:])
        request = Request(LEASE, self._uid, self._clock + 1, barriers, float(wants_barrier), self._last_lease, extra)
        self._start_samples_order(number, request, ())

    def return_lease(self, number: int, lease: int) -> None:
        """Return a lease that this agent will not train.

        This request is not repeated: if it is lost, the lease is free again when the agent leaves.
        """
        self._leases_since = [other for other in self._leases_since if other.number != lease]
        if self._send is not None:
            self._send(0, Request(RETURN_LEASE, self._uid, lease=lease), ())
        self._on_done(number, None)

    def read_status(self, number: int) -> None:
        """Ask which samples are trained."""
        self._start_samples_order(number, Request(READ_STATUS, self._uid), ())

    # Events

    def enter_world(self, send: Send, members: tuple[int, ...], clock: int | None, lost: Collection[int] = ()) -> None:
        """Continue with other members: send requests without an answer again.

        Args:
            send: sends requests in this world.
            members: uids of the agents, by rank.
            clock: the step to which all partitions returned, where all agents step together.
            lost: partitions that continue from the values of some agent, which may differ from this agent's.
        """
        self._send, self._members = send, members
        self._dispatch_state = state_in_next_world(
            self._dispatch_state, self._options.staleness == 0, members, clock, self._last_pushes
        )
        order = self._values_order
        if order is not None and self._options.staleness == 0:
            self._repeat_all(order)
        self._forget_versions(lost)
        if order is not None:
            for partition in [partition for partition in order.requests if partition in order.unanswered]:
                request, body = order.requests[partition]
                send(partition, request, body)
        self._announce_activity()  # after the pushes, which make the agent active
        self._resend_samples_request()

    def _resend_samples_request(self) -> None:
        self._repeat_samples_request = False
        if self._samples_order is not None and self._send is not None:
            _, request, body = self._samples_order
            self._send(0, request, body)

    def leave_world(self) -> None:
        """Send nothing until :meth:`enter_world` is called."""
        self._send = None

    def drop_out(self) -> list[int]:
        """Forget everything, since this agent was excluded. Return the orders that will not be carried out."""
        self.leave_world()
        numbers = [order.number for order in (self._values_order,) if order is not None]
        numbers += [self._samples_order[0]] if self._samples_order is not None else []
        self._values_order = self._samples_order = None
        self.values.clear()
        self._dispatch_state, self._leases_since = b"", []
        self._last_lease, self._last_pushes = -1, ((0, -1), (0, -1))
        self._repeat_samples_request = False
        self._is_active = self._options.staleness == 0
        return numbers

    def handle_answer(self, partition: int, payload: Payload) -> None:
        """Store the values in an answer about a partition.

        Raises:
            ProtocolError: no answer was expected.
        """
        order = self._values_order
        if order is None or partition not in order.unanswered:
            raise ProtocolError(
                f"partition {partition} answered a request that was not sent; this is a bug, please report it"
            )
        kind, version, slowest, fastest, *clocks = (int(x) for x in payload[0].tolist())
        if kind == PARTITION_COPY:
            self.copies[partition] = payload[1].clone()
        else:
            answer = kind, version, clocks
            self.values.store(partition, order.requests[partition], answer, payload[1:], self._members)
        self._slowest, self._fastest = max(self._slowest, slowest), max(self._fastest, fastest)
        order.unanswered.remove(partition)
        self._finish_values_order()

    def _finish_values_order(self) -> None:
        """Complete the order about values if all partitions have answered."""
        order = self._values_order
        if order is not None and not order.unanswered:
            self._values_order = None
            if any(request.kind == PUSH for request, _ in order.requests.values()):
                self._batch_sizer.record_push(self._clock, self._slowest, self._fastest)
            if self._options.staleness == 0:
                self._clock = max(self._clock, self._slowest)
            self._on_done(order.number, None)
            if self._repeat_samples_request:
                self._resend_samples_request()

    def handle_samples_answer(self, payload: Payload) -> None:
        """Handle an answer about samples.

        Raises:
            ProtocolError: no answer was expected.
        """
        if self._samples_order is None:
            raise ProtocolError("received samples that were not asked for; this is a bug, please report it")
        number, request, _ = self._samples_order
        answer, *dispatch_state = payload
        if dispatch_state:
            self._dispatch_state, self._leases_since = bytes(dispatch_state[0].numpy()), []
        elif answer[0] == GRANTED and answer.numel() > 2:
            self._leases_since.append(decode_lease(answer))
        if request.kind == LEASE and answer[0] == WAIT and not request.extra[2]:
            self._set_active(False)
            return
        is_end = request.kind == LEASE and answer[0] == END
        if is_end and self._values_order is not None and self._options.staleness == 0:
            # The step in progress may be undone. Then samples of a lost agent are free again, so ask once more.
            self._repeat_samples_request = True
            return
        self._samples_order = None
        if request.kind == LEASE and answer[0] in (BARRIER, END):
            self._set_active(False)
        elif request.kind == LEASE and answer[0] == GRANTED:
            self._last_lease = int(answer[2]) if answer.numel() > 2 else -1
            self._set_active(True)
        self._on_done(number, answer)

    # Requests

    def _forget_versions(self, partitions: Collection[int]) -> None:
        """Request all values of these partitions, since this agent's may differ from the servers'.

        With staleness above 0, the versions stay known, since the staleness of a gradient is computed from them.
        """
        synchronous = self._options.staleness == 0
        requests = self._values_order.requests if self._values_order is not None else {}
        for partition in partitions:
            if synchronous:
                self.values.forget_version(partition)
            if partition in requests and (synchronous or requests[partition][0].kind == PULL):
                request, body = requests[partition]
                requests[partition] = replace(request, version=-1), body

    def _repeat_all(self, order: _ValuesOrder) -> None:
        """Repeat also requests that were answered: the step that some partitions have taken was undone."""
        for partition in set(order.requests) - order.unanswered:
            request, body = order.requests[partition]
            order.requests[partition] = replace(request, version=-1), body
        order.unanswered |= set(order.requests)

    def _start_values_order(self, number: int, requests: dict[int, tuple[Request, Payload]]) -> None:
        if not requests:
            self._on_done(number, None)
            return
        self._values_order = _ValuesOrder(number, requests, set(requests))
        if self._send is not None:
            for partition, (request, body) in requests.items():
                self._send(partition, request, body)

    def _start_samples_order(self, number: int, request: Request, body: Payload) -> None:
        self._samples_order = number, request, body
        if self._send is not None:
            self._send(0, request, body)

    def _set_active(self, active: bool) -> None:
        """Set whether other agents wait for this one when the staleness limit is reached."""
        if active != self._is_active and self._options.staleness != 0:
            self._is_active = active
            if active:
                self._clock = max(self._clock, self._slowest)
            self._announce_activity()

    def _announce_activity(self) -> None:
        pending = self._values_order.requests if self._values_order is not None else ()
        for partition in self._partitions:
            self._announce_to(partition, self._clock - (partition.number in pending))

    def _announce_to(self, partition: Partition, clock: int) -> None:
        """Tell a partition this agent's clock and whether it is active, if other agents may wait for it."""
        if self._send is not None and self._options.staleness:
            self._send(partition.number, Request(PAUSE, self._uid, clock, weight=float(self._is_active)), ())

    def _by_priority(self) -> Sequence[Partition]:
        """Return the partitions in the order in which the next forward pass needs them: the last bucket first."""
        return sorted(self._partitions, key=lambda partition: -partition.number)

    @property
    def _pull_weight(self) -> float:
        """1 if all replicas must know which values this agent has, for delay compensation."""
        return float(self._options.compensate > 0)

    def _pull_request(self, partition: Partition) -> Request:
        version = self.values.version_to_pull(partition.number)
        return Request(PULL, self._uid, self._clock, version, self._pull_weight)
