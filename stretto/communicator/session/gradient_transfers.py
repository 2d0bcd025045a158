"""Moves the bytes of the all-reduces that the ranks of ``stretto join`` make. It never looks into them.

The ranks follow a plan (:mod:`stretto.hooks.script.gradients.sums`), which has the number of the round in which their
machines have agreed on it. A member that has all its parts of an all-reduce acknowledges that to all others, so one
that has all acknowledgments knows that everybody can apply the sum.

Any member may revoke a plan, and a change of the members revokes all. The waiting ranks then hear what has arrived.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from enum import IntEnum
from functools import partial
from typing import Final

import torch
from torch import Tensor

from stretto.communicator.session.interfaces import SessionContext
from stretto.communicator.session.rounds import Cancel, plan_number, revocation_number
from stretto.core import Link, Message
from stretto.core.link import HostMemory
from stretto.errors import PeerLost, UsageError
from stretto.hooks.messages.transfers import Arrived, Begin, Range, Request, Routes, Send, SendEarly, SendOffer
from stretto.membership.messages import View

_MAX_UNREADABLE: Final = 3
_ACKNOWLEDGMENT: Final = (torch.empty(0, dtype=torch.uint8, device="cpu"),)


class _Kind(IntEnum):
    GRADIENTS = 0
    SUM = 1
    OFFER = 2
    ACKNOWLEDGMENT = 3


class RankPort:
    """What a communicator knows of one rank.

    Args:
        number: ranks with the same number sum together.
        memory: the rank's bytes.
        is_local: whether the members are copies of ``--local``, which read each other's memory.
    """

    def __init__(self, number: int, memory: Tensor, reply: Callable[[Arrived], None], *, is_local: bool) -> None:
        self.number = number
        self.reply = reply
        self.is_local = is_local
        self._memory = memory
        self.set_routes(Routes((), 0, [], [], [], []))

    def set_routes(self, routes: Routes) -> None:
        self.routes = routes
        self.sent = {_Kind.GRADIENTS: self._view(routes.sent), _Kind.SUM: self._view(routes.sent_sums)}
        self.received = {_Kind.GRADIENTS: self._view(routes.received), _Kind.SUM: self._view(routes.received_sums)}

    def _view(self, buckets: Sequence[Sequence[Range]]) -> list[list[tuple[int, Tensor]]]:
        return [[(position, self._memory[start:stop]) for position, start, stop in ranges] for ranges in buckets]


class _Transfer:
    """One all-reduce of one rank. ``ranks`` has the rank in the link of each member."""

    def __init__(self, port: RankPort, plan: int, link: Link, ranks: Sequence[int]) -> None:
        self._port = port
        self._link = link
        self._ranks = ranks
        self._others = [rank for rank in ranks if rank != link.rank]
        self._host_memory: HostMemory | None = getattr(link, "host_memory", None) if port.is_local else None
        self._first_messages = [link.recv(rank, self._tag(_Kind.OFFER)) for rank in self._others]
        """The offer of each other member, or the attachment that it sends early."""
        self.cancels: list[Cancel] = []
        self.arrived = Arrived(plan)
        self._told = 0
        self._is_heard = False
        """Whether the rank has made a request since the last reply. So replies never pile up."""

    def send(self, request: Send | SendOffer) -> None:
        if isinstance(request, SendOffer):
            self._send_to_all(_Kind.OFFER, _pack(request.offer, request.attachment))
        else:
            kind = _Kind.SUM if request.is_sum else _Kind.GRADIENTS
            for position, x in self._port.sent[kind][request.bucket]:
                location = None if self._host_memory is None else self._host_memory.share(x)
                self._link.send(self._ranks[position], (x if location is None else location,), self._tag(kind))
        self._is_heard = True
        self._announce_buckets()

    async def run(self) -> None:
        """Receive all parts, and acknowledge them."""
        gradients, sums = (self._start_receives(kind) for kind in (_Kind.GRADIENTS, _Kind.SUM))
        for number, receives in enumerate(gradients, 1):
            await self._finish_receives(receives)
            self.arrived = replace(self.arrived, buckets=number)
            self._announce_buckets()
        for receives in sums:
            await self._finish_receives(receives)
        offers = [await self._receive_offer(*pair) for pair in zip(self._others, self._first_messages, strict=True)]
        self.arrived = replace(self.arrived, offers=[x for x, _ in offers], attachments=[x for _, x in offers])
        self._send_to_all(_Kind.ACKNOWLEDGMENT, _ACKNOWLEDGMENT)
        await self._receive_from_all(_Kind.ACKNOWLEDGMENT)
        self.arrived = replace(self.arrived, is_certain=True)

    async def _receive_offer(self, rank: int, first: Awaitable[Message]) -> tuple[bytes, bytes]:
        offer, attachment = _unpack(await first)
        return (offer, attachment) if offer else _unpack(await self._link.recv(rank, self._tag(_Kind.OFFER)))

    async def exchange_early(self, attachment: bytes) -> None:
        """A member that sends none goes on to its offer, so this never waits for good."""
        self._send_to_all(_Kind.OFFER, _pack(b"", attachment))
        early = [_unpack(await first)[1] for first in self._first_messages]
        self._port.reply(Arrived(self.arrived.plan, early=early))

    def _announce_buckets(self) -> None:
        """Only a rank that adds up a shard needs to be woken before the end."""
        if self._port.routes.sent_sums and self._is_heard and self._told < self.arrived.buckets:
            self._is_heard = False
            self._told = self.arrived.buckets
            self._port.reply(Arrived(self.arrived.plan, self._told))

    def _start_receives(self, kind: _Kind) -> list[list[tuple[Awaitable[Message], Tensor]]]:
        is_direct = self._host_memory is None
        tag = self._tag(kind)
        return [
            [(self._link.recv(self._ranks[position], tag, x if is_direct else None), x) for position, x in bucket]
            for bucket in self._port.received[kind]
        ]

    async def _finish_receives(self, receives: Sequence[tuple[Awaitable[Message], Tensor]]) -> None:
        for receive, x in receives:
            message = await receive
            if self._host_memory is not None:
                x.copy_(self._host_memory.open(message.payload[0], torch.uint8))

    def _send_to_all(self, kind: _Kind, payload: tuple[Tensor]) -> None:
        for rank in self._others:
            self._link.send(rank, payload, self._tag(kind))

    async def _receive_from_all(self, kind: _Kind) -> list[Sequence[Tensor]]:
        return [(await self._link.recv(rank, self._tag(kind))).payload for rank in self._others]

    def _tag(self, kind: _Kind) -> int:
        return self._port.number * len(_Kind) + kind


def _pack(offer: bytes, attachment: bytes) -> tuple[Tensor]:
    """An offer has no line break."""
    return (torch.frombuffer(bytearray(b"\n").join([offer, attachment]), dtype=torch.uint8),)


def _unpack(message: Message) -> tuple[bytes, bytes]:
    offer, _, attachment = message.payload[0].numpy().tobytes().partition(b"\n")
    return offer, attachment


class GradientTransfers:
    """The all-reduces of one machine's ranks. ``fail`` gets errors that are not those of a lost member."""

    def __init__(self, context: SessionContext, fail: Callable[[BaseException], None]) -> None:
        self._context = context
        self._fail = fail
        self._ranks: dict[int, int] = {}
        """Those of the present world, by label."""
        self._revoked = 0
        """All plans up to this one are."""
        self._unreadable: set[int] = set()
        """The plans of this world that have failed because the memory of another copy could not be opened."""
        self._running: dict[RankPort, _Transfer] = {}
        self._stop_listening: Cancel | None = None

    def enter_view(self, view: View, latest_round: int) -> None:
        """Any plan that another member may have is from ``latest_round``, or from an earlier one."""
        self._ranks = {agent.label: rank for rank, agent in enumerate(view.agents)}
        self._revoked = latest_round
        self._unreadable = set()

    def leave_world(self) -> None:
        self._ranks = {}
        for port in list(self._running):
            self._end(port)
        if self._stop_listening is not None:
            self._stop_listening()
            self._stop_listening = None

    def revoke(self, plan: int, labels: Sequence[int] = ()) -> None:
        """End this plan and all earlier ones, here and at these members."""
        if not self._ranks:
            return
        if labels:
            link = self._context.link(revocation_number())
            for rank in sorted({self._ranks.get(label, link.rank) for label in labels} - {link.rank}):
                link.send(rank, (torch.tensor([plan], device="cpu"),))
        if plan > self._revoked:
            self._revoked = plan
            self._context.drop_exchanges(range(plan_number(0), plan_number(plan) + 1))
            for port in [port for port, transfer in self._running.items() if transfer.arrived.plan <= plan]:
                self._end(port)

    def carry_out(self, port: RankPort, request: Request) -> None:
        if isinstance(request, Routes):
            port.set_routes(request)
        elif isinstance(request, Begin):
            self._begin(port, request.plan)
        elif (transfer := self._running.get(port)) is None:
            return  # The rank has yet to read that it is over.
        elif isinstance(request, SendEarly):  # (the all-reduce itself meets any error again)
            transfer.cancels.append(self._context.spawn(transfer.exchange_early(request.attachment), lambda *_: None))
        else:
            transfer.send(request)

    def _begin(self, port: RankPort, plan: int) -> None:
        self.revoke(plan - 1)
        if plan <= self._revoked or not self._ranks.keys() >= set(port.routes.labels):
            port.reply(Arrived(plan, is_over=True))
            return
        if self._stop_listening is None:
            self._stop_listening = self._context.spawn(self._listen(), lambda *_: None)
        ranks = [self._ranks[label] for label in port.routes.labels]
        transfer = _Transfer(port, plan, self._context.link(plan_number(plan)), ranks)
        self._running[port] = transfer
        transfer.cancels.append(self._context.spawn(transfer.run(), partial(self._on_end, port, plan)))

    async def _listen(self) -> None:
        link = self._context.link(revocation_number())
        while True:
            self.revoke(int((await link.recv()).payload[0]))

    def _on_end(self, port: RankPort, plan: int, _: object, error: BaseException | None) -> None:
        self._end(port)
        if isinstance(error, UsageError):  # The copy may have died. But then no further plans follow in this world.
            self._unreadable.add(plan)
        if isinstance(error, PeerLost | UsageError) and len(self._unreadable) < _MAX_UNREADABLE:
            self.revoke(plan)
        elif error is not None:
            self._fail(error)

    def _end(self, port: RankPort) -> None:
        transfer = self._running.pop(port)
        for cancel in transfer.cancels:
            cancel()
        port.reply(replace(transfer.arrived, is_over=True))
