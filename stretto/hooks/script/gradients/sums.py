"""The way of a shared step: how a rank gets the sum of all machines' gradients, and when it may apply it.

The machine processes agree on a *plan*: the members, the precision and the order of the buckets. With it, a rank sends
its buckets unasked (:mod:`.transfer`), and its offer follows the last one. If all members have all parts, and the
offers are ordinary, each rank applies the sum. Its machine process only finds the count in their shared memory.

In any other case, the rank takes its offer to its machine process, which revokes the plan and answers with one of:

* ``Proceed``: apply the sum that you hold, compute further micro-batches first, or keep your own gradients.
* ``StartSum``: make the all-reduce with this new plan, and come back.
* ``MeasureSummand``: measure what quantization does to your gradients, and come back.
* ``ApplySum``: another member has already applied the sum that you hold.

A rank applies a sum only if all members hold it. So those that stay in the run never apply different ones.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Protocol, TypeAlias

from torch import Tensor

from ...messages import offers
from ...messages.gradients import (
    AppliedSums,
    ApplySum,
    Gradients,
    MeasureSummand,
    Proceed,
    Reply,
    StartSum,
    SummandMeasures,
    SumPlan,
)
from .transfer import Places, Port, Summand, Transfer

Steps: TypeAlias = Generator[Gradients | None, Reply | None, Proceed]
"""Yields an offer to get the reply of the machine process, and None to wait for the communicator."""


class Machine(Protocol):
    """What a rank has of its machine. ``port`` is a new one after each ``StartSum`` in which it sends."""

    rank: int

    @property
    def port(self) -> Port | None: ...
    @property
    def wants_round(self) -> bool: ...
    def map_place(self, start: int, stop: int) -> Tensor: ...
    def publish_sums(self, sums: AppliedSums) -> None: ...


class Sums:
    """The all-reduces of one rank.

    Attributes:
        plan: for the next one.
        transfer: the one that has begun with that plan.
        attachments: those of all members in the latest all-reduce.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.plan: SumPlan | None = None
        self.transfer: Transfer | None = None
        self.attachments: list[bytes] = []
        self._applied = AppliedSums()
        self._reported: object = None
        self._places: tuple[object, Places] | None = None

    def renew(self, number: int) -> None:
        """A sync point or a question revokes the plan. If nothing has changed, it goes on with a new number."""
        if self.plan is not None and self.plan.routine is not None and number > self.plan.number:
            self.drop_plan(replace(self.plan, number=number))

    def drop_plan(self, new: SumPlan | None = None) -> None:
        """Without a new one, the next offer goes to the machine process, and nothing of the transfer counts."""
        self.plan = new
        self.transfer = None
        self._applied = replace(self._applied, plan=0 if new is None else new.number, count=0)

    def begin(self, summand: Summand) -> Transfer:
        """Begin the next all-reduce of the plan."""
        plan = self.plan
        assert plan is not None
        port = self._machine.port if plan.sends(self._machine.rank) else None
        key = summand.tiles, plan.precision, plan.labels, plan.position, plan.places, port
        if self._places is None or self._places[0] != key:
            memory = self._machine.map_place(*plan.places[self._machine.rank % len(plan.places)])
            self._places = key, Places(summand.tiles, plan, memory)
            if port is not None:
                port.send([self._places[1].routes])
        self.transfer = Transfer(plan, self._applied.count + 1, summand, self._places[1], port)
        return self.transfer

    def complete(
        self,
        offer: Gradients,
        make_summand: Callable[[SumPlan], Summand],
        measure: Callable[[], SummandMeasures],
        attachment: bytes = b"",
    ) -> Steps:
        """Give the rank the result of its offer. A transfer that has begun must have all its buckets."""
        self.attachments = []
        news = offer.deviation, offer.order
        offer = replace(offer, has_news=news != self._reported or self._machine.wants_round)
        if (transfer := self.transfer) is not None:
            self.transfer = None
            yield from transfer.finish(offer, attachment)
            self.attachments = transfer.attachments
            if transfer.is_certain and offers.are_ordinary(transfer.offers, transfer.plan, self._applied.usual_norm):
                return self._apply(transfer)
        self._reported = news
        while True:
            self.drop_plan()
            reply = yield replace(offer, held=None if transfer is None else transfer.held)
            if isinstance(reply, MeasureSummand):
                offer = replace(offer, measures=measure())
                continue
            if not isinstance(reply, StartSum):
                break
            self.drop_plan(reply.plan)
            transfer = self.begin(make_summand(reply.plan))
            if self._machine.rank < len(reply.plan.places):  # (other ranks have the same gradients)
                transfer.write_rest()
            yield from transfer.finish(offer, attachment)
            self.attachments = transfer.attachments
        if isinstance(reply, ApplySum):
            assert transfer is not None
            self.plan = transfer.plan  # (like the others' plans, it may be renewed)
            return self._apply(transfer)
        assert isinstance(reply, Proceed)
        if reply.factor is not None:
            assert transfer is not None
            transfer.read(reply.factor)
        if reply.plan is not None and (routine := reply.plan.routine) is not None:
            self._applied = AppliedSums(late=routine.late_sums, usual_norm=routine.usual_norm)
        self.drop_plan(reply.plan)
        return reply

    def _apply(self, transfer: Transfer) -> Proceed:
        found = transfer.offers.values()
        own = transfer.offers[transfer.plan.machines[transfer.plan.position]]
        self._applied = AppliedSums(
            plan=transfer.plan.number,
            count=transfer.number,
            step=own.global_step,
            steps=own.steps,
            late=0 if all(offer.is_sent for offer in found) else self._applied.late + 1,
            usual_norm=offers.find_usual_norm(self._applied.usual_norm, [offer.norm for offer in found]),
        )
        self._machine.publish_sums(self._applied)
        assert transfer.plan.routine is not None
        answer = offers.conclude(transfer.offers, transfer.offers[transfer.plan.routine.senior])
        assert answer.factor is not None
        transfer.read(answer.factor)
        return answer
