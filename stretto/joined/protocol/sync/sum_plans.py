"""The plans by which the ranks all-reduce without their machine processes (``hooks/script/gradients/sums.py``).

A plan *stands* while all scripts of the run are its members, and nothing calls for a round. Its ranks then apply
ordinary sums unasked. Otherwise they only send ahead, and the machines see each all-reduce.

No rank may wait for a member that will not come. So a machine revokes the plan whenever its own script does anything
but compute, and all do when a member is stalled.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.messages.gradients import ApplySum, Routine, StartSum, SumPlan
from stretto.hooks.messages.offers import Offers
from stretto.hooks.shared.tiles import Precision
from stretto.joined.protocol import events
from stretto.joined.protocol.attendance import is_active
from stretto.joined.protocol.ports import Script, Transfers
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import PlanState
from stretto.joined.protocol.status import Status, has_newcomer

_PADDING_BYTES: Final = 1 << 16


class SumPlans:
    """One machine's part in them. All machines call the methods that return a state together."""

    def __init__(self, transfers: Transfers) -> None:
        self._transfers = transfers
        self._revoked = 0

    def revoke_unless_computing(self, state: RunState, own: Status) -> None:
        """Call it before a gather, to which the other members' machines may come only when their ranks do."""
        is_computing = own.state in ("starting", "stepping") and not (own.gradients or own.question)
        if own.label in state.all_reduce.plan.labels and not is_computing:
            self._revoke(state.all_reduce.plan)

    def review(self, state: RunState, statuses: Sequence[Status]) -> RunState:
        """End the plan if it no longer fits the statuses. Renew it if all its members wait for something else."""
        plan = state.all_reduce.plan
        members = [status for status in statuses if status.label in plan.labels]
        is_stalled = any(state.of(status.machine).is_stalled for status in members)
        if is_stalled or (plan.is_standing and not _is_steady(state, statuses, plan.labels)):
            self._revoke(plan)
            return events.note_plan(state, replace(plan, is_standing=False))
        if plan.is_standing and all(status.report or status.question for status in members):
            return events.note_plan(state, replace(plan, number=self._transfers.round, applied=0))
        return state

    def _revoke(self, plan: PlanState) -> None:
        if plan.number != self._revoked and len(plan.labels) > 1:
            self._revoked = plan.number
            self._transfers.revoke(plan.number, plan.labels)

    def start_sum(
        self,
        state: RunState,
        statuses: Sequence[Status],
        offers: Offers,
        script: Script | None,
        *,
        summands: Collection[int],
        precision: Precision,
        senior: int,
    ) -> RunState:
        """Let the scripts with these offers all-reduce them, and come back."""
        labels = _find_labels(statuses, offers)
        if script is not None:
            plan = self._make_plan(offers, labels, script.machine, summands, precision, senior, None)
            ports = [self._transfers.open_port(rank, at) for rank, at in enumerate(plan.places) if plan.sends(rank)]
            script.start_sum(StartSum(plan), ports)
        return events.note_plan(state, PlanState(self._transfers.round, tuple(offers), labels))

    def plan_next(
        self,
        state: RunState,
        statuses: Sequence[Status],
        offers: Offers,
        script: Script | None,
        *,
        senior: int,
        may_stand: bool,
        next_check: int | None,
    ) -> tuple[RunState, SumPlan | None]:
        """Return the new state, and this machine's plan for the all-reduce after the one of these offers.

        Only their machine process knows whether several ranks have the same gradients, so they get no plan ahead.
        """
        if len(offers) < sum(bool(status.gradients) for status in statuses) or any(
            x.ranks > 1 for x in offers.values()
        ):
            return state, None
        own = state.all_reduce
        labels = _find_labels(statuses, offers)
        is_standing = may_stand and len(labels) > 1 and _is_steady(state, statuses, labels)
        after = events.note_plan(state, PlanState(self._transfers.round, tuple(offers), labels, own.bits, is_standing))
        if script is None:
            return after, None
        precision = Precision(own.bits, offers[senior].is_double)
        routine = Routine(senior, next_check, own.all_reduces, own.usual_norm, own.late_sums) if is_standing else None
        return after, self._make_plan(offers, labels, script.machine, offers, precision, senior, routine)

    def _make_plan(
        self,
        offers: Offers,
        labels: tuple[int, ...],
        machine: int,
        summands: Collection[int],
        precision: Precision,
        senior: int,
        routine: Routine | None,
    ) -> SumPlan:
        """A rank needs its own bytes, and at most those of each other member. Another rank may have float64."""
        by_rank = max((offer.sizes for offer in offers.values()), key=len)
        factor = len(offers) * (2 if precision.is_double else 1)
        return SumPlan(
            number=self._transfers.round,
            machines=tuple(offers),
            labels=labels,
            position=list(offers).index(machine),
            summands=frozenset(summands),
            precision=precision,
            sizes=by_rank[0],
            positions=offers[senior].positions,
            order=offers[senior].order,
            places=self._transfers.reserve([factor * (sizes.exact + _PADDING_BYTES) for sizes in by_rank]),
            routine=routine,
        )


def count_applied(state: RunState, statuses: Sequence[Status]) -> RunState:
    """Return the state after the all-reduces that any member has applied unasked."""
    plan = state.all_reduce.plan
    found = [s.applied for s in statuses if s.applied and s.applied.plan == plan.number and is_active(s, state)]
    latest = max(found, key=lambda applied: applied.count, default=None)
    return state if latest is None or latest.count <= plan.applied else events.count_applied(state, latest)


def catch_up(state: RunState, statuses: Sequence[Status], script: Script | None) -> bool:
    """Release the scripts that hold a sum which another member has applied. Return whether there are any."""
    plan = state.all_reduce.plan
    held = {status.machine: status.gradients.held for status in statuses if status.gradients}
    late = [machine for machine, x in held.items() if x and (x.plan, x.number) == (plan.number, plan.applied)]
    if script is not None and script.machine in late:
        script.proceed(ApplySum())
    return bool(late)


def _find_labels(statuses: Sequence[Status], offers: Offers) -> tuple[int, ...]:
    labels = {status.machine: status.label for status in statuses}
    return tuple(labels[machine] for machine in offers)


def _is_steady(state: RunState, statuses: Sequence[Status], labels: Collection[int]) -> bool:
    """A script that starts, lags or has failed needs frequent gathers, and so does a change of the leader."""
    placed = [status for status in statuses if status.machine is not None]
    are_members = {status.label for status in placed} == set(labels)
    are_sound = all(is_active(status, state) and not status.has_false_past for status in placed)
    goes_on = state.round > 0 and state.all_reduce.until is None and state.all_reduce.obstacle is None
    return are_members and are_sound and goes_on and not has_newcomer(statuses)
