"""The default on a slow link: Streaming DiLoCo (Douillard et al., 2025), with a cadence that follows the link.

Each replica makes local steps. A round averages the replicas' updates, and an outer optimizer applies the mean.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence

from stretto.core.logging import logger
from stretto.joined.protocol import events
from stretto.joined.protocol.layout import Slot, count_weights
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.ports import Weights
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunState
from stretto.joined.protocol.status import Status, has_newcomer
from stretto.joined.protocol.sync import cadence
from stretto.joined.protocol.sync.interface import Scope


class DiLoCo:
    """Implements :class:`~stretto.joined.protocol.sync.interface.SyncMode`."""

    is_synchronous = False
    is_managed = True

    def __init__(self, *, allows_short: bool) -> None:
        self._allows_short = allows_short

    def amend(self, before: RunState, plan: Plan, statuses: Sequence[Status], slots: Iterable[Slot]) -> Plan:
        """The first round follows only two steps, which are too few for an outer step."""
        if _is_ending(before):
            plan = dataclasses.replace(plan, is_full=True)
        if before.cadence.is_short:
            plan = dataclasses.replace(plan, has_outer_step=False)
        must_exchange = plan.needs_full_sync or plan.is_full or has_newcomer(statuses)
        return dataclasses.replace(plan, only_compares=not before.round and not must_exchange)

    def find_scope(self, before: RunState, plan: Plan, weights: Weights) -> Scope:
        return Scope(plan.steps, range(0)) if plan.only_compares else Scope.of_whole_model(plan, weights)

    def check_updates(self, plan: Plan, norms: Mapping[int, float]) -> Plan:
        return plan

    def find_receivers(self, state: RunState, plan: Plan, statuses: Sequence[Status]) -> Collection[int]:
        if _ends_now(state, plan):
            return [one.machine for one in plan.participants if not state.of(one.machine).is_behind]
        return plan.admitted if cadence.can_copy_optimizer_state(statuses) else ()

    def adapt(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], weights: Weights, *, may_switch: bool
    ) -> RunState:
        if may_switch and _ends_now(state, plan):
            return events.end_local_steps(state)
        costs = cadence.measure(state, statuses, plan.participants, count_weights(weights.slots))
        if may_switch and weights.equalizes and not cadence.can_equalize(weights.slots, statuses, 2 * costs.step):
            weights.stop_equalizing()
        slowest = min(state.of(one.machine).steps_per_step for one in plan.participants)
        # Without the factor on its rate, Muon learned less from plain means than from rarer outer steps.
        allows_short = self._allows_short and not any(one.report.ignores_factor for one in plan.participants)
        chosen = cadence.choose(
            costs,
            steps=cadence.STEPS_WITH_TURNS if state.sharing.has_turns else state.steps,
            fragments=weights.fragments,
            slowest=min(1 / state.sharing.most_turns, slowest),
            allows_short=allows_short and not state.sharing.has_turns,
        )
        if chosen.parts != state.cadence.parts and state.next_fragment:
            return state  # The fragments can be grouped anew only between two intervals.
        logger.debug("%s, because of %s", chosen, costs)
        return events.update(state, cadence=chosen)

    def steps_to_next_round(self, state: RunState, plan: Plan, weights: Weights) -> int:
        if state.cadence.is_short:
            return state.cadence.interval
        if plan.only_compares:
            return MIN_INTERVAL - plan.steps
        return max(cadence.MIN_OUTER_STEPS, state.cadence.stride)


def _is_ending(state: RunState) -> bool:
    return state.all_reduce.until is not None and state.all_reduce.obstacle is None


def _ends_now(state: RunState, plan: Plan) -> bool:
    """The all-reduce needs replicas that are at the same step."""
    return _is_ending(state) and len({one.global_step for one in plan.participants if one.machine in plan.weights}) == 1
