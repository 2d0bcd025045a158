"""An all-reduce that the ranks bring to their machines: whose gradients count, and what the run learns from it."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from stretto.errors import Disagreement
from stretto.hooks.messages.gradients import Gradients, MeasureSummand, Proceed
from stretto.hooks.messages.offers import Offers, conclude, find_unequal_choice, have_same_inputs, is_each_once
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.hooks.shared.tiles import EXACT, Precision
from stretto.joined.protocol import events
from stretto.joined.protocol.attendance import can_catch_up, find_done, is_active
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.ports import Group, Script
from stretto.joined.protocol.replicas import ReplicaEvent, ReplicaState
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status
from stretto.joined.protocol.sync import contributions, quantization_check
from stretto.joined.protocol.sync.link_monitor import LinkMonitor
from stretto.joined.protocol.sync.sum_plans import SumPlans

_NEARLY_EQUAL: Final = 1e-6
"""The sums of such weights differ by at most this fraction of their norm."""
_EXIT_SECONDS: Final = 30
"""How long a step waits for the exit code of a script that has ended. After that, the script counts as finished."""
_DECLINED: Final = Proceed(is_reduced=False, needs_sync=True)


class IncompleteStep(Exception):
    """A ``step`` lacks samples that no script can compute. ``survivor`` is a machine that has computed its part."""

    def __init__(self, step: int, survivor: int) -> None:
        super().__init__(step, survivor)
        self.step = step
        self.survivor = survivor


class GradientReducer:
    """Judges the gradients that the scripts offer.

    The scripts keep their own gradients until all machines have the result. So a failed all-reduce is repeated.
    ``config`` returns that of the run, and ``dismiss`` ends the script of a machine for good.
    """

    def __init__(
        self,
        group: Group,
        plans: SumPlans,
        config: Callable[[], RunConfig],
        link: LinkMonitor,
        dismiss: Callable[[int, Reason], None],
    ) -> None:
        self._link = link
        self._dismiss = dismiss
        self._group = group
        self._plans = plans
        self._config = config

    def decline_stray(self, state: RunState, status: Status, script: Script | None) -> Status:
        """Return the status without gradients that belong to no step of the run.

        A script that starts or lags keeps its own gradients, until a round has told it where the run is.
        """
        if status.gradients is None:
            return status
        is_expected = is_active(status, state) if state.round else not state.of(status.machine).is_stalled
        if is_expected and state.all_reduce.until is None:
            return status
        if status.label == self._group.label:
            _answer(script, _DECLINED)
        return structs.replace(status, gradients=None)

    def run(self, state: RunState, statuses: Sequence[Status], script: Script | None) -> RunState:
        """Answer the offers of the waiting scripts, and return the new state. All machines call it together.

        Raises:
            IncompleteStep: only in a run without options. Any other goes on without those samples.
        """
        waiting = _find_offers(statuses)
        if state.round and self._is_required and self._dismiss_other_precision(state, waiting):
            return state
        if self._link.must_begin(state, waiting, len(statuses)):
            state = self._link.begin(state, waiting, len(statuses))
        if self._config().may_train_alone and _should_go_apart(state, statuses, waiting):
            _answer(script, Proceed(is_reduced=False, is_alone=True))
            return events.update(state, use=MachineUse(is_apart=True, is_undivided=True))
        if (declined := self._note_objection(state, statuses, waiting)) is not None:
            _answer(_if_among(script, waiting), _DECLINED)
            return declined

        offers = _find_earliest(waiting)
        script = _if_among(script, offers)
        if work := contributions.find_work(offers, state.all_reduce):
            # These scripts compute further micro-batches, and come back. The others keep waiting.
            if script is not None and script.machine in work:
                script.proceed(work[script.machine])
            return state
        if self._config().keeps_training and not _may_make_step(state, statuses, offers):
            return state
        verdict = contributions.judge(offers, state.all_reduce)
        if verdict.faulty:
            self._leave_out(verdict)
            return state

        if not state.round and len({offer.origin[:2] for offer in offers.values()}) > 1:
            state = events.deviate(state, because(Cause.UNEQUAL_START))
        state = self._link.limit_bits(state, offers)
        counted = contributions.select_summands(verdict.counted)
        if quantization_check.is_due(state, self._config(), counted):
            if unmeasured := [machine for machine, offer in counted.items() if offer.measures is None]:
                _answer(_if_among(script, unmeasured), MeasureSummand())
                return state
            state = quantization_check.judge(state, counted)
        precision = _find_precision(state, counted)
        senior = _find_senior(state, offers)
        if not _hold_sum(offers, counted, precision):
            return self._plans.start_sum(
                state, statuses, offers, script, summands=counted, precision=precision, senior=senior
            )

        absent = state.replicas.keys() - waiting.keys() - find_done(statuses)
        after = _count(events.change_replicas(state, dict.fromkeys(absent, ReplicaEvent.MISSED_STEP)), verdict)
        needs_round = _needs_round(state, after, statuses) or _may_spoil_weights(counted)
        may_stand = not needs_round and after.all_reduce.all_reduces == state.all_reduce.all_reduces
        next_check = quantization_check.find_next_step(after, self._config())
        after, plan = self._plans.plan_next(
            after, statuses, offers, script, senior=senior, may_stand=may_stand, next_check=next_check
        )
        _answer(script, replace(conclude(counted, offers[senior]), needs_sync=needs_round, plan=plan))
        return after

    def _leave_out(self, verdict: contributions.Judgment) -> None:
        for machine in verdict.faulty:
            if machine in verdict.counted:
                raise contributions.unchecked_suspect(machine, "huge or not finite in most recent steps")
            self._dismiss(machine, because(Cause.WRONG_GRADIENTS))

    def _dismiss_other_precision(self, state: RunState, waiting: Offers) -> bool:
        """Leave out the newcomers whose precision does not fit the run's. Return whether there were any."""
        if (reason := _compare_precisions(waiting)) is None:
            return False
        senior = waiting[_find_senior(state, waiting)]
        for machine, offer in waiting.items():
            if (offer.scaler is None) != (senior.scaler is None):
                self._dismiss(machine, reason)
        return True

    @property
    def _is_required(self) -> bool:
        """Whether the user has asked for the all-reduce, so that the run must not change to DiLoCo."""
        return self._config().options.strategy is not None

    def _note_objection(self, state: RunState, statuses: Sequence[Status], waiting: Offers) -> RunState | None:
        """Return the new state if the scripts must keep their own gradients until the next round; else None."""
        if not (state.round or state.all_reduce.step) and state.all_reduce.obstacle:
            return events.begin_local_steps(state)
        if not state.round and (not _start_alike(waiting) or any(status.report for status in statuses)):
            return events.part_optimizers(events.deviate(state, because(Cause.UNEQUAL_START)))
        if not _have_same_parameters(waiting):
            step = next(iter(waiting.values())).global_step
            if self._is_required:
                raise Disagreement(
                    f"the optimizers of the machines train different parameters in step {step:,}, so their gradients "
                    "cannot be all-reduced; leave --strategy out"
                )
            return events.note_obstacle(state, because(Cause.UNEQUAL_PARAMETERS, step))
        if reason := _compare_precisions(waiting):
            if self._is_required:
                raise Disagreement(
                    f"machine {reason.details[0]} trains in float16 with a GradScaler, and machine {reason.details[1]} "
                    "has none, so it could not skip an overflow; give them the same precision, or leave --strategy out"
                )
            return events.note_obstacle(state, reason)
        return None


def _find_offers(statuses: Sequence[Status]) -> dict[int, Gradients]:
    return {s.machine: s.gradients for s in statuses if s.machine is not None and s.gradients}


def _should_go_apart(state: RunState, statuses: Sequence[Status], waiting: Offers) -> bool:
    """In their first steps, plain loops all compute the same. They need no all-reduce until they divide the work."""
    if state.has_begun or state.all_reduce.deviation or len(waiting) < len(statuses):
        return False
    offers = waiting.values()
    are_alike = len({(x.global_step, x.origin) for x in offers}) == 1 and not _compare_precisions(waiting)
    return are_alike and all(offer.can_go_alone for offer in offers)


def _may_make_step(state: RunState, statuses: Sequence[Status], offers: Offers) -> bool:
    """Return whether a step that needs all its samples may be made; False until a script's exit code is known.

    Raises:
        IncompleteStep: it lacks some, and the run can go back.
    """
    if contributions.find_coverage(offers) >= 1 or not _can_go_back(state, statuses, offers):
        return True
    if any(status.state == "ending" and status.quiet_seconds < _EXIT_SECONDS for status in statuses):
        return False
    if find_done(statuses):
        return True
    raise IncompleteStep(offers[min(offers)].global_step, min(offers))


def _can_go_back(state: RunState, statuses: Sequence[Status], offers: Offers) -> bool:
    """Return whether restarting the scripts could repair an incomplete step.

    The first steps of a resumed run, and those of scripts that accumulate differently, are left to the first round.
    """
    if not state.round and (state.has_begun or len({offer.count for offer in offers.values()}) > 1):
        return False
    can_replay = not any(status.record_end is None or status.has_false_past for status in statuses)
    return can_replay and not all(status.is_stopping for status in statuses if status.machine in offers)


def _hold_sum(offers: Offers, summands: Offers, precision: Precision) -> bool:
    """Return whether all these scripts hold the same sum, and it is the one that the step needs."""
    held, *others = {offer.held for offer in offers.values()}
    return held is not None and not others and (held.summands, held.precision) == (frozenset(summands), precision)


def _find_precision(state: RunState, offers: Offers) -> Precision:
    """Rounding spreads an infinity. A ``GradScaler`` skips such a step, but any other script may repair it."""
    may_be_repaired = any(offer.scaler is None and not math.isfinite(offer.norm) for offer in offers.values())
    is_double = any(offer.is_double for offer in offers.values())
    return Precision(EXACT if may_be_repaired else state.all_reduce.bits, is_double)


def _count(state: RunState, verdict: contributions.Judgment) -> RunState:
    offers = verdict.counted
    step = next(iter(offers.values())).global_step
    reasons = [offer.deviation for offer in offers.values() if offer.deviation]
    reasons += [because(Cause.DOUBTFUL_GRADIENTS, machine, step) for machine in verdict.doubtful]
    summands = contributions.select_summands(offers)
    if not is_each_once(summands) or contributions.has_mixed_batches(summands):
        reasons.append(because(Cause.MISMATCHED_MICRO_BATCHES, step))
    if not have_same_inputs(offers):
        reasons.append(because(Cause.UNEQUAL_INPUTS, step))
    for reason in reasons:
        state = events.deviate(state, reason)
    state = events.note_suspects(state, verdict.suspects, verdict.usual_norm)
    return events.count_all_reduce(
        _compare_choices(state, step, offers),
        step,
        all_reduces=max(offer.all_reduces for offer in offers.values()),
        fraction=contributions.find_coverage(offers),
        steps=max(offer.steps for offer in offers.values()),
        was_early=all(offer.is_sent for offer in offers.values()),
    )


def _compare_choices(state: RunState, step: int, offers: Offers) -> RunState:
    # A GradScaler may have skipped a local step on one machine only. This all-reduce aligns their schedulers.
    follows_local_steps = state.all_reduce.step < step - 1
    returned = frozenset(offers) if follows_local_steps else state.sharing.returned
    if (choice := find_unequal_choice(offers, returned)) is None:
        return state
    return events.deviate(state, because(Cause.UNEQUAL_CHOICES, choice, step), is_grave=True)


def _have_same_parameters(offers: Offers) -> bool:
    """A machine whose ranks have equal gradients names their sizes only once."""
    longest = max((offer.sizes for offer in offers.values()), key=len)
    are_equal = all(longest in (offer.sizes, offer.sizes * offer.ranks) for offer in offers.values())
    return are_equal and len({(offer.is_double, offer.positions) for offer in offers.values()}) == 1


def _start_alike(offers: Offers) -> bool:
    """In step 1, weights may differ in last bits. The optimizers then stay equal, and only these weights travel."""
    starts = {(offer.global_step, offer.origin[:1]) for offer in offers.values()}
    if len(starts) > 1 or not _have_same_parameters(offers):
        return False
    origins = {offer.origin for offer in offers.values()}
    if len({origin[:2] for origin in origins}) == 1:
        return True
    _, _, sums, norms = zip(*origins, strict=True)
    spread = max(max(sums) - min(sums), max(norms) - min(norms))
    return spread < _NEARLY_EQUAL * min(norms) and next(iter(offers.values())).global_step == 1


def _if_among(script: Script | None, machines: Collection[int]) -> Script | None:
    return script if script is not None and script.machine in machines else None


def _answer(script: Script | None, order: Proceed | MeasureSummand) -> None:
    if script is not None:
        script.proceed(order)


def _find_earliest(waiting: Offers) -> dict[int, Gradients]:
    """A script that has skipped a backward pass is further, and waits until the others get there."""
    earliest = min((offer.global_step, offer.ordinal) for offer in waiting.values())
    return {machine: offer for machine, offer in waiting.items() if (offer.global_step, offer.ordinal) == earliest}


def _find_senior(state: RunState, offers: Offers) -> int:
    """Return the machine whose ``GradScaler`` counts. That of a replica which has fast-forwarded may have moved on."""
    return min(offers, key=lambda machine: (machine != state.leader, machine in state.sharing.returned, machine))


def _compare_precisions(offers: Offers) -> Reason | None:
    scaled = [machine for machine, offer in offers.items() if offer.scaler is not None]
    unscaled = [machine for machine, offer in offers.items() if offer.scaler is None]
    return because(Cause.UNEQUAL_PRECISION, scaled[0], unscaled[0]) if scaled and unscaled else None


def _may_spoil_weights(offers: Offers) -> bool:
    """Return whether only some machines bring in NaN, which no scaler skips. A round must look before any save."""
    are_finite = [math.isfinite(offer.norm) for offer in offers.values() if offer.scaler is None]
    return any(are_finite) and not all(are_finite)


def _needs_round(before: RunState, after: RunState, statuses: Sequence[Status]) -> bool:
    """Return whether a round should follow this step. It costs only about as much as an all-reduce."""
    if after.replicas != before.replicas or after.all_reduce.obstacle:
        return True
    if after.sharing.has_turns and after.sharing.assignments[-1].workers - _find_offers(statuses).keys():
        return True  # Nobody makes up for a lost machine's turns until they are dealt anew.
    return any((s.wants_round and s.gradients) or _waits_for_admission(s, after) for s in statuses)


def _waits_for_admission(status: Status, state: RunState) -> bool:
    if (report := status.report) is None:
        return status.sees_newcomer
    if status.global_step > state.all_reduce.step or not can_catch_up(report, status.global_step, state):
        return False
    # A round at an unannounced save or evaluation admits nobody. If those are frequent, no regular round comes.
    if state.of(status.machine).state is ReplicaState.FAST_FORWARDING:
        return True
    # A spare has fast-forwarded through just one interval, and can wait for the regular round.
    return report.is_first or report.steps > state.cadence.interval * state.sharing.cycle_length
