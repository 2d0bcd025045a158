"""The sample dispatcher: the part of partition 0 that leases samples to agents and stops all of them at a barrier.

It is a state machine without I/O. Which agents wait for an answer is not part of its state: they ask again when the
members of the run change. The state (:class:`DispatchState`) is attached to the answers, so the agent that was answered
last can restore it if all servers that had it are lost.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

import msgspec
from msgspec import Struct
from torch import Tensor

from stretto.core import Payload
from stretto.core.decoding import decode_json, decode_msgpack
from stretto.data import Ledger
from stretto.errors import DataError
from stretto.parameter_server.leases import Lease, Leases, LeaseState
from stretto.parameter_server.messages import BARRIER, END, GRANTED, LEASE, WAIT, Request, encode_bytes, encode_numbers

FEW_LEASES: Final = 16
"""Up to this many outstanding leases the whole state is attached to every answer."""
WITHIN_STEP: Final = 1
ENDS_WITHIN_STEP: Final = 2
"""In a request for samples: the agent's leases wait for its optimizer step; and it may end the pass with them."""


class DataOptions(Struct, frozen=True, forbid_unknown_fields=True, rename={"barrier_interval": "meet"}):
    """What to train in a pass over the data.

    Attributes:
        ledger: the samples trained so far.
        batch_size: samples for each agent and step.
        epochs: the epoch at which the pass ends.
        barrier_interval: samples after which all agents stop at a barrier; 0: only when an agent requests one.
        continues: the previous pass, over the same data, has ended with outstanding leases. Its ledger counts.
    """

    ledger: Ledger
    batch_size: int
    epochs: int
    barrier_interval: int = 0
    continues: bool = False


class DispatchState(
    Struct,
    frozen=True,
    forbid_unknown_fields=True,
    rename={"request_count": "asked", "barriers": "fences", "barrier_interval": "meet", "last_barrier": "met"},
):
    """The state of a :class:`SampleDispatcher`. Checkpoints contain it, so the encoded names must not change.

    Attributes:
        request_count: requests so far; the higher, the newer the state.
        passes: passes over the data that have begun.
        barriers: barriers so far.
        barrier_interval: see :class:`DataOptions`.
        last_barrier: samples that were trained at the last barrier.
        leases: which agent has which samples.
        started: where all agents step together and draw their own batches, the last step that one may make.
        announced: the last barrier at which an agent was told to stop.
    """

    request_count: int = 0
    passes: int = 0
    barriers: int = 0
    barrier_interval: int = 0
    last_barrier: int = 0
    leases: LeaseState | None = None
    started: int = -1
    announced: int = 0


def recency(encoded_state: bytes) -> tuple[int, int]:
    """Return a sort key for encoded states: the newest has the greatest."""
    state = _decode_state(encoded_state)
    return state.request_count, state.leases.ledger.steps if state.leases is not None else 0


@dataclass(frozen=True, slots=True)
class Reply:
    """The reply to ``request`` of agent ``uid``: an ``answer`` about samples, or, where that is None, values."""

    uid: int
    request: Request
    answer: Tensor | None = None


class SampleDispatcher:
    """Leases samples to agents.

    Args:
        static: divide each step among all agents, one step after the other; see :mod:`.leases`.
        encoded_state: the state to start from.

    Raises:
        DataError: ``encoded_state`` is damaged.
    """

    def __init__(self, static: bool, encoded_state: bytes = b"") -> None:
        state = _decode_state(encoded_state)
        self._static, self._announced = static, state.announced
        self.request_count, self.barriers, self._started = state.request_count, state.barriers, state.started
        self._passes, self._barrier_interval, self._last_barrier = (
            state.passes,
            state.barrier_interval,
            state.last_barrier,
        )
        self._leases = Leases.from_state(state.leases, static) if state.leases is not None else None
        self._answers = 0
        self._members: tuple[int, ...] = ()
        self._requests: dict[int, Request] = {}
        self._told_to_wait: set[int] = set()

    @property
    def encoded_state(self) -> bytes:
        """The :class:`DispatchState`, encoded."""
        leases = self._leases.state if self._leases is not None else None
        return msgspec.msgpack.encode(
            DispatchState(
                self.request_count,
                self._passes,
                self.barriers,
                self._barrier_interval,
                self._last_barrier,
                leases,
                self._started,
                self._announced,
            )
        )

    @property
    def ledger(self) -> Ledger | None:
        """The committed samples; None before the first pass."""
        return self._leases.ledger if self._leases is not None else None

    @property
    def has_open_pass(self) -> bool:
        """Whether the pass has ended, and some of its leases still wait for an optimizer step."""
        return self._leases is not None and self._leases.state.has_ended_open and bool(self._leases.state.outstanding)

    def state_to_send(self, request: Request) -> Payload:
        """Return the encoded state if it is to be attached to the answer to ``request``, else nothing.

        The state grows with the number of outstanding leases. Where there are many, only some answers to requests for
        samples contain it, so the mean size of an answer does not grow with the number of agents. Each agent knows the
        leases that it was given since.
        """
        outstanding = len(self._leases.state.outstanding) if self._leases is not None and not self._static else 0
        self._answers += 1
        send = request.kind != LEASE or self._answers % (1 + outstanding // FEW_LEASES) == 0
        return (encode_bytes(self.encoded_state),) if send else ()

    def enter_world(self, members: tuple[int, ...], clock: int | None) -> None:
        """Continue with other members.

        Args:
            members: their uids, by rank.
            clock: the last complete step, where all agents step together.
        """
        self._members = members
        self._requests.clear()
        self._told_to_wait.clear()
        if self._leases is not None:
            if clock is not None:
                self._leases.roll_back(clock)
            self._leases.set_members(members)

    def resume_from(
        self,
        version: int,
        clocks: Mapping[int, int] = MappingProxyType({}),
        leases: Mapping[int, Sequence[Lease]] = MappingProxyType({}),
        last_pushes: Mapping[int, Sequence[tuple[int, int]]] = MappingProxyType({}),
    ) -> None:
        """Bring an old state up to date with the values that training resumes from.

        Args:
            version: the version of these values.
            clocks: by uid, up to which clock an agent's pushes are in them.
            leases: by uid, the leases that an agent was given since.
            last_pushes: by uid, an agent's last pushes: the clock, and the last lease whose gradient was in it.
        """
        if not self._static and self._leases is not None:
            self._leases.add_reported(leases)
        if self._static and self._leases is not None:
            steps = [clock for known in last_pushes.values() for clock, lease in known if lease >= 0]
            self._leases.commit_through(max((clock for clock in steps if clock <= version), default=0))
        for uid, pushes in last_pushes.items() if not self._static else ():
            self.commit_through(uid, max((lease for clock, lease in pushes if clock <= clocks.get(uid, 0)), default=-1))

    def reset(self) -> None:
        """Forget all leases: other values were loaded."""
        self.request_count += 1
        self._passes = self.barriers = self._announced = 0
        self._leases, self._started = None, -1

    def start_pass(self, request: Request, body: Payload) -> Reply:
        """Begin pass number ``request.clock`` over the data, unless another agent has begun it."""
        self.request_count += 1
        if request.clock > self._passes:
            self._passes = request.clock
            options = decode_json(bytes(body[0].numpy()), DataOptions)
            if options.continues and self._leases is not None:
                self._leases.begin_next_pass(options.batch_size, options.epochs)
            else:
                self._leases = Leases(options.ledger, options.batch_size, options.epochs, self._static)
            self._leases.set_members(self._members)
            self._barrier_interval, self._last_barrier = options.barrier_interval, options.ledger.trained_samples
        return Reply(request.uid, request, encode_numbers(GRANTED, self.barriers))

    def request_lease(self, request: Request) -> None:
        """Record that an agent asks for samples; :meth:`take_replies` answers it."""
        self.request_count += 1
        for number in request.extra[3:]:  # batches that the script has skipped: nothing will be pushed for them
            if self._leases is not None:
                self._leases.commit(request.uid, int(number))
        self._requests[request.uid] = request
        self._told_to_wait.discard(request.uid)

    def return_lease(self, uid: int, number: int) -> None:
        """Free a lease that the agent will not train."""
        self.request_count += 1
        if self._leases is not None:
            self._leases.give_back(uid, number)

    def commit_through(self, uid: int, number: int, clock: int = 0) -> None:
        """Commit the agent's leases up to ``number``: its push ``clock`` has their gradients."""
        leases = self._leases
        for lease in leases.outstanding_numbers(uid) if leases is not None else ():
            if leases is not None and lease <= number:
                leases.commit(uid, lease, clock)

    def take_replies(self) -> list[Reply]:
        """Return the replies that can be given now to agents that asked for samples."""
        if not self._requests:
            return []
        if self._leases is not None and (
            ending := {uid for uid, r in self._requests.items() if r.extra[1] == ENDS_WITHIN_STEP}
        ):
            self._leases.end_if_all_wait(ending)
        self._start_barrier_if_due()
        replies = []
        for uid, request in list(self._requests.items()):
            answer = self._answer(uid, request)
            if answer is None and uid in self._told_to_wait:
                continue
            if answer is None:
                self._told_to_wait.add(uid)
                answer = encode_numbers(WAIT, self.barriers)
            if answer[0] != WAIT or request.extra[2]:
                del self._requests[uid]
            replies.append(Reply(uid, request, answer))
        return replies

    def _start_barrier_if_due(self) -> None:
        """Start a barrier if an agent has requested one, or the interval is over."""
        leases, interval = self._leases, self._barrier_interval
        due = any(r.weight > 0 and r.version == self.barriers for r in self._requests.values())
        trained = leases.ledger.trained_samples if leases is not None else 0
        last_barrier_is_over = any(r.version == self.barriers for r in self._requests.values())
        if last_barrier_is_over and interval and trained // interval > self._last_barrier // interval:
            self._last_barrier, due = trained, True
        if due and not (leases is not None and leases.finished):
            self.barriers += 1

    def _answer(self, uid: int, request: Request) -> Tensor | None:
        """Return the answer to an agent that asks for samples; None: it has to wait.

        ``request.version`` counts the barriers at which the agent has stopped.
        """
        leases = self._leases
        is_started = request.clock == self._started if leases is None else leases.is_started(request.clock)
        # Agents that step together finish an accumulated step first, so that a checkpoint resumes exactly.
        is_within_step = self._static and request.extra[1] and self._announced < self.barriers
        if request.version < self.barriers and not (is_started or is_within_step):
            self._announced = self.barriers
            return encode_numbers(BARRIER, self.barriers)
        if leases is None:
            self._started = request.clock if self._static else -1
            return encode_numbers(GRANTED, self.barriers)
        if leases.finished:
            return encode_numbers(END, self.barriers)
        lease = leases.unacknowledged(uid, request.lease) or leases.lease(uid, request.clock, int(request.extra[0]))
        if lease is not None:
            return encode_lease(lease, self.barriers)
        # An agent within a step must not wait, since the others wait for its leases. It ends the step and asks again.
        return encode_numbers(END, self.barriers) if request.extra[1] == WITHIN_STEP else None


def state_in_next_world(
    encoded_state: bytes, static: bool, members: tuple[int, ...], clock: int | None, pushes: Sequence[tuple[int, int]]
) -> bytes:
    """Return an encoded state as it is after a change of members; see :meth:`SampleDispatcher.enter_world`.

    Args:
        pushes: the last pushes of the agent that has the state; see :meth:`SampleDispatcher.resume_from`.
    """
    samples = SampleDispatcher(static, encoded_state)
    samples.resume_from(clock or 0, last_pushes={0: pushes} if static else {})
    samples.enter_world(members, clock)
    return samples.encoded_state


def _decode_state(encoded_state: bytes) -> DispatchState:
    try:
        return decode_msgpack(encoded_state, DispatchState) if encoded_state else DispatchState()
    except (msgspec.MsgspecError, ValueError) as e:
        raise DataError(f"the record of assigned samples is damaged: {e}; resume from a checkpoint") from e


def encode_lease(lease: Lease, barriers: int) -> Tensor:
    """Return the answer that grants ``lease``, as numbers."""
    edges = [edge for piece in lease.ranges for edge in piece]
    return encode_numbers(GRANTED, barriers, lease.number, lease.epoch, lease.share, lease.last, *edges)


def decode_lease(answer: Tensor) -> Lease:
    """Return the lease in an answer of :func:`encode_lease`."""
    number, epoch, share, last, *edges = answer[2:].tolist()
    ranges = tuple((int(a), int(b)) for a, b in zip(edges[::2], edges[1::2], strict=True))
    return Lease(int(number), int(epoch), ranges, share, bool(last))
