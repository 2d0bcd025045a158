"""Synchronous data parallelism: the replicas all-reduce their gradients in each step, and so keep equal weights.

:class:`GradientReducer` makes the all-reduce of one step. :class:`AllReduce` shapes the rounds in between, which only
save the weights, repair what unlike processors have rounded differently, and admit replicas.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from stretto.errors import Disagreement
from stretto.hooks.gradient_messages import Gradients, Proceed
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.joined.protocol import events
from stretto.joined.protocol.attendance import can_catch_up, find_done, is_active
from stretto.joined.protocol.events import apply
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.ports import Group, Host, Script, Weights
from stretto.joined.protocol.replicas import ReplicaEvent
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunState
from stretto.joined.protocol.sharing import Timing
from stretto.joined.protocol.status import Status
from stretto.joined.protocol.sync import contributions, slowdown
from stretto.joined.protocol.sync.contributions import Offers
from stretto.joined.protocol.sync.interface import Scope

_PROBED_NUMEL: Final = 1 << 20
_DRIFT: Final = 0.001
"""Updates whose norms differ by this fraction are not just rounded differently."""
_DECLINED: Final = Proceed(is_reduced=False, needs_sync=True)


class GradientReducer:
    """The scripts keep their own gradients until all machines have the result. So a failed all-reduce is repeated.

    ``dismiss`` ends the script of a machine for good.
    """

    def __init__(self, host: Host, group: Group, weights: Weights, dismiss: Callable[[int, Reason], None]) -> None:
        self._dismiss = dismiss
        self._host = host
        self._group = group
        self._weights = weights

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
        """All-reduce the gradients of the waiting scripts, and return the new state. All machines call it together."""
        waiting = {s.machine: s.gradients for s in statuses if s.machine is not None and s.gradients}
        if state.round and self._is_required and self._dismiss_other_precision(state, waiting):
            return state
        if objections := self._find_objections(state, statuses, waiting):
            _answer(_if_among(script, waiting), _DECLINED)
            return apply(state, *objections)

        offers = _find_earliest(waiting)
        script = _if_among(script, offers)
        if work := contributions.find_work(offers, state.all_reduce):
            # These scripts compute further micro-batches, and come back. The others keep waiting.
            if script is not None and script.machine in work:
                script.proceed(work[script.machine])
            return state
        verdict = contributions.judge(offers, state.all_reduce)
        if verdict.faulty:
            self._leave_out(verdict)
            return state

        counted = verdict.counted
        denominator = contributions.find_denominator(counted)
        scaler = offers[_find_senior(state, offers)].scaler
        seconds = self._reduce(statuses, counted, script, denominator, 1.0 if scaler is None else scaler.scale)
        if seconds is None:
            return state

        absent = state.replicas.keys() - waiting.keys() - find_done(statuses)
        after = apply(state, verdict.event, events.ReplicasChanged(dict.fromkeys(absent, ReplicaEvent.MISSED_STEP)))
        after = self._count(after, verdict, seconds)
        loss = sum(offer.loss for offer in counted.values()) / denominator
        needs_round = _needs_round(state, after, statuses) or _may_spoil_weights(counted)
        _answer(script, Proceed(loss=loss, scaler=scaler, needs_sync=needs_round))
        return after

    def _leave_out(self, verdict: contributions.Verdict) -> None:
        for machine in verdict.faulty:
            if machine in verdict.counted:
                raise _unchecked_suspect(machine, "far larger than the others, or not finite, in most recent steps")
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
        return self._weights.config.options.strategy is not None

    def _find_objections(self, state: RunState, statuses: Sequence[Status], waiting: Offers) -> list[events.Event]:
        """Return why the scripts must keep their own gradients until the next round; nothing if they need not."""
        starts = {(offer.global_step, offer.numel, offer.origin) for offer in waiting.values()}
        if not state.round and (len(starts) > 1 or any(status.report for status in statuses)):
            return [events.DeviationFound(because(Cause.UNEQUAL_START), optimizers_differ=True)]
        if len({(offer.numel, offer.is_double) for offer in waiting.values()}) > 1:
            step = next(iter(waiting.values())).global_step
            if self._is_required:
                raise Disagreement(
                    f"the optimizers of the machines hold different parameters in step {step:,}, so their gradients "
                    "cannot be all-reduced; leave --strategy out"
                )
            return [events.ObstacleFound(because(Cause.UNEQUAL_PARAMETERS, step))]
        if reason := _compare_precisions(waiting):
            if self._is_required:
                raise Disagreement(
                    f"machine {reason.details[0]} trains in float16 with a GradScaler, and machine {reason.details[1]} "
                    "has none, so it could not skip an overflow; give them the same precision, or leave --strategy out"
                )
            return [events.ObstacleFound(reason)]
        is_first = not (state.round or state.all_reduce.timings)
        if is_first and not self._is_required and (ratio := self._probe(waiting)) > slowdown.CLEARLY_SLOWER:
            return [events.ObstacleFound(because(Cause.SLOW_LINK, ratio)), events.LocalStepsBegun()]
        return []

    def _probe(self, waiting: Offers) -> float:
        """Estimate the slowdown from a small all-reduce. On a slow link, a whole one would take minutes."""
        numel = max(offer.numel * offer.ranks for offer in waiting.values())
        if numel <= _PROBED_NUMEL:
            return 1.0
        begun = self._host.now()
        self._weights.gradients.all_reduce(None, Gradients(global_step=0, numel=_PROBED_NUMEL, fraction=0.0), 1.0)
        seconds = min(gather(self._group, self._host.now() - begun, float).values())
        computing = max(1e-6, *(offer.seconds for offer in waiting.values()))
        return 1 + seconds / _PROBED_NUMEL * numel / computing

    def _reduce(
        self, statuses: Sequence[Status], offers: Offers, script: Script | None, denominator: float, scale: float
    ) -> float | None:
        """Give the script the result, and return the seconds; None if a machine or a script has failed meanwhile."""
        begun = self._host.now()
        layout = max(offers.values(), key=lambda offer: offer.ranks)
        # The agents take a mean over all machines, of which those without an offer add zeros.
        offsets = self._weights.gradients.all_reduce(
            _if_among(script, offers), layout, scale * len(statuses) / denominator
        )

        # The result counts only if all machines confirm that their summand was whole.
        has_written = script is None or script.gradients is not None
        votes = gather(self._group, (has_written, self._host.now() - begun), tuple[bool, float])
        if len(votes) != len(statuses) or not all(has_written for has_written, _ in votes.values()):
            return None
        if script is not None:
            script.copy_gradients(offsets, writes=False)
        return max(seconds for _, seconds in votes.values())

    def _count(self, state: RunState, verdict: contributions.Verdict, seconds: float) -> RunState:
        offers = verdict.counted
        step = next(iter(offers.values())).global_step
        timing = Timing(seconds + state.delay, {machine: offer.seconds for machine, offer in offers.items()})
        reasons = [offer.deviation for offer in offers.values() if offer.deviation]
        reasons += [because(Cause.DOUBTFUL_GRADIENTS, machine, step) for machine in verdict.doubtful]
        if not contributions.is_each_once(offers):
            reasons.append(because(Cause.MISMATCHED_MICRO_BATCHES, step))
        reduced = events.StepReduced(step, contributions.add_fractions(offers), timing)
        state = apply(state, *map(events.DeviationFound, reasons), reduced)
        if not self._is_required and (ratio := slowdown.find_excessive(state.all_reduce.timings)):
            return apply(state, events.ObstacleFound(because(Cause.SLOW_LINK, ratio)))
        return state


def _if_among(script: Script | None, machines: Collection[int]) -> Script | None:
    return script if script is not None and script.machine in machines else None


def _answer(script: Script | None, order: Proceed) -> None:
    if script is not None:
        script.proceed(order)


def _find_earliest(waiting: Offers) -> dict[int, Gradients]:
    """A script that has skipped a backward pass is further, and waits until the others get there."""
    earliest = min((offer.global_step, offer.turn) for offer in waiting.values())
    return {machine: offer for machine, offer in waiting.items() if (offer.global_step, offer.turn) == earliest}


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


def _unchecked_suspect(machine: int, finding: str) -> Disagreement:
    return Disagreement(
        f"the gradients of machine {machine} were {finding}. No other machine can recompute them in this loop, so the "
        "run stops before its good checkpoints are replaced. Check that machine's hardware and data, and resume "
        "without it; or use --divide steps --strategy diloco, which leaves such updates out"
    )


def _needs_round(before: RunState, after: RunState, statuses: Sequence[Status]) -> bool:
    """Return whether a round should follow this step. It costs only about as much as an all-reduce."""
    if after.replicas != before.replicas or after.all_reduce.obstacle:
        return True
    return any(_waits_for_admission(status, after) for status in statuses)


def _waits_for_admission(status: Status, state: RunState) -> bool:
    if (report := status.report) is None:
        return status.sees_newcomer
    if status.global_step > state.all_reduce.step or not can_catch_up(report, status.global_step, state):
        return False
    # A spare has fast-forwarded through just one interval, and can wait for the regular round.
    return report.is_first or report.steps > state.cadence.interval


class AllReduce:
    """Implements :class:`~stretto.joined.protocol.sync.interface.SyncMode`."""

    is_synchronous = True
    is_managed = True

    def amend(self, before: RunState, plan: Plan, statuses: Sequence[Status], slots: Iterable[Slot]) -> Plan:
        """Each round is full, and takes the uncompressed mean of weights that are equal, or nearly."""
        plan = plan.after(*_find_deviations(plan))
        if any(one.report.data.slices_unknown_loss for one in plan.participants):
            plan = plan.after(events.UnknownLossSliced())
        if any(one.report.hides_gradients for one in plan.participants):
            plan = plan.after(events.ObstacleFound(because(Cause.HIDDEN_GRADIENTS)))
        if plan.state.all_reduce.obstacle:
            plan = plan.after(events.LocalStepsBegun())
        written = dict.fromkeys(plan.weights, frozenset(slot.tensor for slot in slots))
        return dataclasses.replace(plan, written=written, is_exact=True, is_full=True, has_outer_step=False)

    def find_scope(self, before: RunState, plan: Plan, weights: Weights) -> Scope:
        return Scope.of_whole_model(plan, weights)

    def check_updates(self, plan: Plan, norms: Mapping[int, float]) -> Plan:
        """The mean repairs weights that have drifted apart. The optimizers must then be made equal too."""
        finite = [norm for norm in norms.values() if math.isfinite(norm)]
        if not finite:
            for machine, suspicion in plan.state.all_reduce.suspects.items():
                if norms and suspicion.last_step >= plan.state.global_step - 1:
                    raise _unchecked_suspect(machine, f"not finite in step {suspicion.last_step:,}")
            return plan
        if len(finite) == len(norms) and min(finite) >= (1 - _DRIFT) * max(finite):
            return plan
        reason = because(Cause.WEIGHTS_DRIFTED, plan.state.global_step)
        return plan.after(events.DeviationFound(reason, optimizers_differ=True))

    def find_receivers(self, state: RunState, plan: Plan, statuses: Sequence[Status]) -> Collection[int]:
        if state.all_reduce.optimizers_differ:
            return [one.machine for one in plan.participants if not state.of(one.machine).is_behind]
        return plan.admitted

    def adapt(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], weights: Weights, *, may_switch: bool
    ) -> RunState:
        return state

    def steps_to_next_round(self, state: RunState, plan: Plan, weights: Weights) -> int:
        return MIN_INTERVAL


def _find_deviations(plan: Plan) -> Iterable[events.DeviationFound]:
    if plan.admitted and not plan.weights and plan.state.restored_round != plan.state.round:
        yield events.DeviationFound(because(Cause.OPTIMIZER_STATE_LOST), optimizers_differ=True)
    for one in plan.participants:
        if one.machine not in plan.weights:
            continue
        if plan.state.of(one.machine).follows_rates:
            yield events.DeviationFound(because(Cause.UNEQUAL_RATES))
        elif one.report.deviation:
            yield events.DeviationFound(one.report.deviation)
    if plan.state.sharing.had_other_data:
        yield events.DeviationFound(because(Cause.UNEQUAL_DATA))
