"""Brings each agent's own state to the agents that write checkpoints, if the hosts have no folder in common.

A *receiver* asks one agent after the other for pieces of its state, and puts them into a ring buffer. Its training
process writes them from there to the disk. So a piece goes once to each folder, and no agent holds another's state.

The transfer belongs to no round. It pauses while the training exchanges, and continues in the next world.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
import torch
from torch import Tensor

from stretto.communicator.session.exchange_runner import to_stretto_error
from stretto.communicator.session.interfaces import ResultReceiver, SessionContext
from stretto.communicator.session.rounds import Cancel, checkpoint_transfer_number
from stretto.communicator.session.views import first_round_of
from stretto.core import Link
from stretto.core.link import ANY
from stretto.errors import PeerLost, StrettoError
from stretto.membership.messages import View

RING_BYTES: Final = 16 << 20
POLL_SECONDS: Final = 0.005
_COUNTER_BYTES: Final = 64
_MIN_PIECE: Final = 64 << 10
_PIECE_SECONDS: Final = 0.25
"""How long a piece should take. An exchange of the training that begins meanwhile has to share the link with it."""
_MAX_PAUSE: Final = 9
"""How many times as long as its last piece the transfer pauses at most. Some strategies always exchange."""
_REQUEST, _PIECE, _HURRY = _TAGS = range(3)
_ROUND_PERIOD: Final = 1 << 20
_DONE: Final = -1


class TransferPlan(msgspec.Struct, frozen=True):
    """One agent's part in a transfer.

    Attributes:
        round: the round in which the agents have agreed on it.
        senders: the uid of each agent whose state this agent receives, and the size of that state, in this order.
        receivers: the uids of the agents that receive the state of this agent.
    """

    round: int
    senders: tuple[tuple[int, int], ...]
    receivers: tuple[int, ...]


class _Counter:
    """A number in :class:`TransferMemory`."""

    def __init__(self, index: int) -> None:
        self._index = index

    def __get__(self, memory: TransferMemory, _: object) -> int:
        return int(memory.counters[self._index])

    def __set__(self, memory: TransferMemory, value: int) -> None:
        memory.counters[self._index] = value


class TransferMemory:
    """What the training process and the communicator share during a transfer.

    Attributes:
        state: the own state of this agent.
        received, consumed: the bytes that were put into the ring, and that were taken out.
        is_abandoned: whether the training process wants no further bytes.
        has_ended: whether this agent has sent and received all that it can.
        microseconds: the longest time for which a receiver has used the link.
    """

    received, consumed, is_abandoned, has_ended, microseconds = map(_Counter, range(5))

    def __init__(self, memory: Tensor) -> None:
        self.counters = memory[:_COUNTER_BYTES].view(torch.int64)
        self._ring, self.state = memory[_COUNTER_BYTES:][:RING_BYTES], memory[_COUNTER_BYTES + RING_BYTES :]

    @staticmethod
    def nbytes(state_bytes: int) -> int:
        return _COUNTER_BYTES + RING_BYTES + state_bytes

    @property
    def free_bytes(self) -> Tensor:
        """The part of the ring into which the next bytes are received. It may be empty."""
        return self._ring[self.received % RING_BYTES :][: RING_BYTES - self.received + self.consumed]

    @property
    def waiting_bytes(self) -> Tensor:
        """The next bytes that were received and not consumed. There may be none."""
        return self._ring[self.consumed % RING_BYTES :][: self.received - self.consumed]


@dataclass(slots=True)
class _Transfer:
    number: int
    plan: TransferPlan
    memory: TransferMemory
    receivers: set[int]
    """Those that may still ask for pieces."""
    is_receiving: bool
    sender: int = 0
    offset: int = 0
    """The next byte to receive is at this offset, in the state of the sender with this index."""
    piece_bytes: int = _MIN_PIECE
    seconds: float = 0.0
    is_urgent: bool = False
    has_ended: bool = False
    ranks: dict[int, int] = field(default_factory=dict)
    """The rank in this world of each agent that still takes part, by uid."""

    def tag(self, kind: int) -> int:
        return self.plan.round % _ROUND_PERIOD * len(_TAGS) + kind


class CheckpointTransfer:
    """One agent's part in it.

    Args:
        is_training: returns whether an exchange of the training is in progress.
        fail: called with an error after which no request can be carried out.
    """

    def __init__(
        self,
        uid: int,
        context: SessionContext,
        trainer: ResultReceiver,
        is_training: Callable[[], bool],
        fail: Callable[[StrettoError], None],
    ) -> None:
        self._uid, self._context, self._trainer, self._is_training = uid, context, trainer, is_training
        self._fail = fail
        self._view: View | None = None
        self._transfer: _Transfer | None = None
        self._running: list[Cancel] = []

    def start(self, number: int, plan: TransferPlan, memory: Tensor) -> None:
        """Begin a transfer. The previous one has ended. Request ``number`` is done when this one has."""
        self._cancel()
        self._transfer = _Transfer(number, plan, TransferMemory(memory), set(plan.receivers), bool(plan.senders))
        self._resume()

    def hurry(self) -> None:
        """The training process waits for the transfer, so no receiver is to pause any more."""
        if (transfer := self._transfer) is None or transfer.has_ended:
            return
        transfer.is_urgent = True
        for uid in transfer.receivers - {self._uid} if self._view is not None else ():
            self._link.send(transfer.ranks[uid], (torch.zeros(1),), transfer.tag(_HURRY))

    def enter_world(self, view: View) -> None:
        self._view = view
        self._resume()

    def leave_world(self) -> None:
        self._cancel()
        self._view = None

    def end(self) -> None:
        """End the transfer, also if it is not complete."""
        self._cancel()
        if (transfer := self._transfer) is not None and not transfer.has_ended:
            transfer.has_ended = transfer.memory.has_ended = True
            transfer.is_receiving = False
            self._trainer.done(transfer.number, None)

    @property
    def _link(self) -> Link:
        return self._context.link(checkpoint_transfer_number())

    def _resume(self) -> None:
        transfer, view = self._transfer, self._view
        if transfer is None or view is None:
            return
        uids = enumerate(agent.uid for agent in view.agents)
        transfer.ranks = {uid: rank for rank, uid in uids if first_round_of(view, uid) <= transfer.plan.round}
        transfer.receivers &= transfer.ranks.keys() - {self._uid}
        if not transfer.is_receiving:
            self._tell_senders(transfer)  # (again: the message may have been lost with the last world)
        if transfer.has_ended:
            return
        for uid in sorted(transfer.receivers):
            self._spawn(self._serve(transfer, uid))
        if transfer.is_urgent:
            self.hurry()
        if transfer.is_receiving:
            self._running.append(self._context.spawn(self._wait_for_hurry(transfer), lambda value, error: None))
            self._spawn(self._receive(transfer))
        self._end_if_complete()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        def on_done(_: object, error: BaseException | None) -> None:
            if isinstance(error, PeerLost):
                self._context.report_missing_peer(error.peer)
            elif error is not None:
                self._fail(to_stretto_error(error))
            else:
                self._end_if_complete()

        self._running.append(self._context.spawn(work, on_done))

    def _end_if_complete(self) -> None:
        if self._transfer is not None and not (self._transfer.is_receiving or self._transfer.receivers):
            self.end()

    def _cancel(self) -> None:
        running, self._running = self._running, []
        for cancel in running:
            cancel()

    # Sending

    async def _serve(self, transfer: _Transfer, uid: int) -> None:
        link, rank, memory = self._link, transfer.ranks[uid], transfer.memory
        while True:
            offset, count = (await link.recv(rank, transfer.tag(_REQUEST))).payload[0].tolist()
            if offset == _DONE:
                memory.microseconds = max(memory.microseconds, count)
                transfer.receivers.remove(uid)
                return
            link.send(rank, (memory.state[offset : offset + count],), transfer.tag(_PIECE))

    # Receiving

    async def _wait_for_hurry(self, transfer: _Transfer) -> None:
        await self._link.recv(ANY, transfer.tag(_HURRY))
        transfer.is_urgent = True

    async def _receive(self, transfer: _Transfer) -> None:
        link, memory, senders = self._link, transfer.memory, transfer.plan.senders
        while transfer.sender < len(senders) and not memory.is_abandoned:
            uid, nbytes = senders[transfer.sender]
            if uid not in transfer.ranks:
                break
            if transfer.offset == nbytes:
                transfer.sender, transfer.offset = transfer.sender + 1, 0
            elif len(piece := memory.free_bytes[: nbytes - transfer.offset]):
                await self._receive_piece(transfer, uid, piece[: transfer.piece_bytes])
            else:
                await link.sleep(POLL_SECONDS)  # (the disk is slower than the link)
        memory.microseconds = max(memory.microseconds, round(1e6 * transfer.seconds))
        self._tell_senders(transfer)
        await link.flush()
        transfer.is_receiving = False

    async def _receive_piece(self, transfer: _Transfer, uid: int, piece: Tensor) -> None:
        link, began = self._link, self._link.now()
        if uid == self._uid:
            piece.copy_(transfer.memory.state[transfer.offset :][: len(piece)])
            await link.sleep(0.0)
        else:
            arrival = link.recv(transfer.ranks[uid], transfer.tag(_PIECE), piece)
            link.send(transfer.ranks[uid], (torch.tensor([transfer.offset, len(piece)]),), transfer.tag(_REQUEST))
            await arrival
        transfer.offset += len(piece)
        transfer.memory.received += len(piece)
        seconds = link.now() - began
        transfer.seconds += seconds
        transfer.piece_bytes = _next_size(transfer.piece_bytes, len(piece), seconds)
        pause_ends = link.now() + _MAX_PAUSE * seconds
        while self._is_training() and not transfer.is_urgent and link.now() < pause_ends:
            await link.sleep(POLL_SECONDS)

    def _tell_senders(self, transfer: _Transfer) -> None:
        """Tell them that this agent asks for no further piece, and how long it has used the link."""
        message = torch.tensor([_DONE, round(1e6 * transfer.seconds)])
        for uid, _ in transfer.plan.senders:
            if uid != self._uid and uid in transfer.ranks:
                self._link.send(transfer.ranks[uid], (message,), transfer.tag(_REQUEST))


def _next_size(size: int, last_bytes: int, last_seconds: float) -> int:
    """Return the size of the next piece."""
    if last_seconds > 2 * _PIECE_SECONDS:
        return max(_MIN_PIECE, size // 2)
    return min(RING_BYTES // 2, 2 * size) if last_bytes == size and last_seconds < _PIECE_SECONDS else size
