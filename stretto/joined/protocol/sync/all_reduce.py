"""Synchronous data parallelism: the replicas all-reduce their gradients in each step, and so keep equal weights.

:mod:`~stretto.hooks.script.gradients.sums` makes the all-reduce of one step. The rounds in between only
save the weights, repair what unlike processors have rounded differently, and admit replicas.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import events
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.plan import Plan, find_new_slots, matching_slots
from stretto.joined.protocol.ports import Weights
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunState
from stretto.joined.protocol.status import Participant, Status, has_newcomer
from stretto.joined.protocol.sync.contributions import unchecked_suspect
from stretto.joined.protocol.sync.interface import Scope

_DRIFT: Final = 0.001
"""Updates whose norms differ by this fraction are not just rounded differently."""
_DISTANCE: Final = 0.03
"""Nor are those that lie this fraction of their norm from their mean. Muon's arithmetic has only eight bits."""
_ROUND_SECONDS: Final = 180.0
_REPAIRING: Final = 0.1
"""The part of the time that such rounds may take if each must average all weights, as among unlike GPUs."""
_MIN_STEPS: Final = 2
_TIMED_STEPS: Final = 3
_MAX_INTERVAL: Final = 128
_SETTLED_PART: Final = 0.25
_SECONDS_WITH_STEPS: Final = 5.0
_SECONDS_WITH_TURNS: Final = 15.0
# One machine needs rounds only to save. Before a stop, it asks its rank for one.
_SECONDS_ALONE: Final = 5.0
_MAX_STEPS_ALONE: Final = 256
_DELAYS_ALONE: Final = 400
_MAX_SECONDS_ALONE: Final = 15.0


class AllReduce:
    """Implements :class:`~stretto.joined.protocol.sync.interface.SyncMode`."""

    is_synchronous = True
    is_managed = True

    def amend(self, before: RunState, plan: Plan, statuses: Sequence[Status], slots: Iterable[Slot]) -> Plan:
        """Each round is full. It compares the weights, and takes the uncompressed mean of those that differ."""
        state = _note_deviations(plan)
        skips_steps = plan.admitted and not plan.weights and state.global_step > before.global_step
        if before.round and before.global_step and skips_steps:  # (at step 0, the run has begun its count anew)
            state = events.deviate(state, because(Cause.INCOMPLETE_STEP, before.global_step + 1, 0.0))
        contributors = (one for one in plan.participants if one.machine in plan.weights)
        if not plan.has_whole_steps and any(one.report.data.slices_unknown_loss for one in contributors):
            state = events.slice_unknown_loss(state)
        plan = plan.with_state(_give_up_if_needed(state, plan.participants))
        if (trainer := plan.state.use.trainer) in plan.weights:
            plan = dataclasses.replace(plan, weights={trainer: 1.0})
        written = dict.fromkeys(plan.weights, frozenset(slot.tensor for slot in slots))
        if not before.round and before.all_reduce.step and not before.all_reduce.optimizers_differ:
            written = _find_common_tensors(plan) | written
            plan = dataclasses.replace(plan, weights=dict.fromkeys(written, 1.0))
        return dataclasses.replace(plan, written=written, is_exact=True, is_full=True, has_outer_step=False)

    def find_scope(self, before: RunState, plan: Plan, weights: Weights) -> Scope:
        return Scope.of_whole_model(plan, weights)

    def check_updates(self, plan: Plan, norms: Mapping[int, float]) -> Plan:
        """The mean repairs weights that have drifted apart. The optimizers must then be made equal too."""
        finite = [norm for norm in norms.values() if math.isfinite(norm)]
        if not finite:
            for machine, suspicion in plan.state.all_reduce.suspects.items():
                if norms and suspicion.last_step >= plan.state.global_step - 1:
                    raise unchecked_suspect(machine, f"not finite in step {suspicion.last_step:,}")
            return plan
        are_comparable = len(set(plan.written.values())) == 1 and not plan.has_whole_steps
        if len(finite) == len(norms) and (not are_comparable or min(finite) >= (1 - _DRIFT) * max(finite)):
            return plan
        return plan.with_state(_blame_drift(plan.state))

    def find_receivers(self, state: RunState, plan: Plan, statuses: Sequence[Status]) -> Collection[int]:
        if state.all_reduce.optimizers_differ:
            return [one.machine for one in plan.participants if not state.of(one.machine).is_behind]
        return plan.admitted

    def adapt(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], weights: Weights, *, may_switch: bool
    ) -> RunState:
        """Adam gives updates of any direction nearly equal norms, so only their exchange shows that they differ."""
        if plan.weights and not state.all_reduce.deviation and weights.drift > _DISTANCE:
            return _blame_drift(state)
        return state

    def steps_to_next_round(self, state: RunState, plan: Plan, weights: Weights) -> int:
        """The run can be saved only in a round, so long steps get more rounds."""
        step = max((one.report.step_seconds for one in plan.participants if one.machine in plan.weights), default=0.0)
        step *= state.sharing.steps_per_turn
        use = state.use
        if use.needs_timing or use.chosen is not None:
            lead = max(0, state.sharing.assignments[-1].start - 1 - state.global_step)
            return max(1, lead + (_TIMED_STEPS if use.needs_timing and step < _SECONDS_ALONE else 0))
        if weights.config.may_train_alone and use.trainer is None and (state.round == 1 or not use.times.whole):
            return _TIMED_STEPS
        is_alone = use.trainer is not None and not use.calls_spares
        if step and is_alone and plan.participants[0].report.data.recipe.ranks == 1:
            # Each round also waits for the spares' answers.
            least = min(_DELAYS_ALONE * state.delay, _MAX_SECONDS_ALONE)
            steps = max(min(_MAX_STEPS_ALONE, _SECONDS_ALONE / step), least / step)
            return max(_MIN_STEPS, int(steps))
        if step and (longer := _lengthen_interval(state, step)) > MIN_INTERVAL:
            return longer
        seconds = max(_ROUND_SECONDS, state.all_reduce.seconds.get(EXACT, 0.0) / _REPAIRING)
        return MIN_INTERVAL if step * MIN_INTERVAL <= seconds else max(_MIN_STEPS, int(seconds / step))


def _lengthen_interval(state: RunState, step_seconds: float) -> int:
    """Once the work has settled, rounds would be much of the overhead of short steps, and of turns."""
    sharing = state.sharing
    if not (sharing.has_turns or (sharing.assignments and state.standing_plan)):
        return 0
    settled = (state.global_step - sharing.assignments[-1].start) // sharing.cycle_length
    if sharing.has_turns:
        return min(settled, _MAX_INTERVAL, int(_SECONDS_WITH_TURNS / step_seconds))
    return min(int(settled * _SETTLED_PART), _MAX_INTERVAL, int(_SECONDS_WITH_STEPS / step_seconds))


def may_only_compare(plan: Plan, statuses: Sequence[Status]) -> bool:
    """Return whether a round needs no weights if all scripts have the same ones.

    Beside shared steps, a machine whose script does not train needs them in each round: it may be the one to survive.
    """
    if plan.needs_full_sync or plan.admitted or plan.state.all_reduce.optimizers_differ or has_newcomer(statuses):
        return False
    if any(one.report.new or one.report.is_first or one.report.written for one in plan.participants):
        return False
    if not plan.state.use.exchanges:
        return bool(plan.weights) and not any(s.wants_weights for s in statuses if s.machine in plan.weights)
    return all(status.machine in plan.weights and not status.wants_weights for status in statuses)


def give_up_early(state: RunState, participants: Sequence[Participant]) -> RunState:
    """If no all-reduce has begun and none can, the first round is already one of local steps, and sends little."""
    return state if state.round or state.all_reduce.step else _give_up_if_needed(state, participants)


def _give_up_if_needed(state: RunState, participants: Sequence[Participant]) -> RunState:
    if any(one.report.hides_gradients for one in participants):
        state = events.note_obstacle(state, because(Cause.HIDDEN_GRADIENTS))
    return events.begin_local_steps(state) if state.all_reduce.obstacle else state


def _blame_drift(state: RunState) -> RunState:
    return events.part_optimizers(events.deviate(state, because(Cause.WEIGHTS_DRIFTED, state.global_step)))


def _find_common_tensors(plan: Plan) -> dict[int, frozenset[str]]:
    """If the scripts have begun with nearly equal weights, each has the run's values of those that were equal."""
    new = find_new_slots(plan.participants, ())
    first = plan.participants[0]
    found = {}
    for one in plan.participants:
        unequal = {slot.tensor for slot in new.keys() - matching_slots(one.report, new)}
        if one.global_step == first.global_step and (unequal or one.machine in plan.weights):
            found[one.machine] = frozenset(slot.tensor for slot in new) - unequal
    return found


def _note_deviations(plan: Plan) -> RunState:
    state = plan.state
    if plan.admitted and not plan.weights and state.restored_round != state.round:
        state = events.part_optimizers(events.deviate(state, because(Cause.OPTIMIZER_STATE_LOST)))
    for one in plan.participants:
        if one.machine not in plan.weights:
            continue
        if state.of(one.machine).follows_rates:
            state = events.deviate(state, because(Cause.UNEQUAL_RATES))
        elif one.report.deviation:
            state = events.deviate(state, one.report.deviation)
    return events.deviate(state, because(Cause.UNEQUAL_DATA)) if state.sharing.had_other_data else state
