"""A strategy with local steps that ``--strategy`` names. It follows its own schedule, and all its rounds are full."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.ports import Weights
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status
from stretto.joined.protocol.sync import cadence
from stretto.joined.protocol.sync.interface import Scope


class NamedStrategy:
    """Implements :class:`~stretto.joined.protocol.sync.interface.SyncMode`."""

    is_synchronous = False
    is_managed = False

    def amend(self, before: RunState, plan: Plan, statuses: Sequence[Status], slots: Iterable[Slot]) -> Plan:
        return plan

    def find_scope(self, before: RunState, plan: Plan, weights: Weights) -> Scope:
        whole = Scope.of_whole_model(plan, weights)
        if plan.needs_full_sync:
            return whole
        steps = plan.steps
        lacks_fastest = bool(plan.weights) and all(before.of(machine).pace < 1 for machine in plan.weights)
        if lacks_fastest and before.round:
            steps = weights.steps_to_exchange  # The fewer steps of the slower machines are a whole interval.
        fragments = whole.fragments if steps >= weights.steps_to_exchange else range(0)
        if any(one.report.new for one in plan.participants):
            return Scope(steps, fragments, whole.needed, whole.changed)
        return Scope(steps, fragments, *weights.blocks_of_schedule())

    def check_updates(self, plan: Plan, norms: Mapping[int, float]) -> Plan:
        return plan

    def find_receivers(self, state: RunState, plan: Plan, statuses: Sequence[Status]) -> Collection[int]:
        return plan.admitted if cadence.can_copy_optimizer_state(statuses) else ()

    def adapt(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], weights: Weights, *, may_switch: bool
    ) -> RunState:
        return state

    def steps_to_next_round(self, state: RunState, plan: Plan, weights: Weights) -> int:
        return weights.steps_to_exchange
