"""Synchronous data parallelism: the replicas all-reduce their gradients in each step, and so keep equal weights.

:class:`GradientReducer` makes the all-reduce of one step. :class:`AllReduce` shapes the rounds in between, which only
save the weights, repair what unlike processors have rounded differently, and admit replicas.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from stretto.errors import Disagreement
from stretto.hooks.gradient_messages import Gradients, Proceed
from stretto.hooks.shared.reasons import Cause, because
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
from stretto.joined.protocol.sync import slowdown
from stretto.joined.protocol.sync.interface import Scope

_PROBED_NUMEL: Final = 1 << 20
_DRIFT: Final = 0.001
"""Updates whose norms differ by this fraction are not just rounded differently."""
_DECLINED: Final = Proceed(is_reduced=False, needs_sync=True)


class GradientReducer:
    """The scripts keep their own gradients until all machines have the result. So a failed all-reduce is repeated."""

    def __init__(self, host: Host, group: Group, weights: Weights) -> None:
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
        if objections := self._find_objections(state, statuses, waiting):
            _answer(_if_among(script, waiting), _DECLINED)
            return apply(state, *objections)

        offers = _find_earliest(waiting)
        script = _if_among(script, offers)
        if rest := _assign_rest(offers):
            # These scripts compute the micro-batches of a lost machine, and come back. The others keep waiting.
            if script is not None and script.machine in rest:
                script.proceed(Proceed(recompute=rest[script.machine]))
            return state

        # If samples are missing all the same, the result is a mean over the others.
        fraction = _add_fractions(offers)
        seconds = self._reduce(statuses, offers, script, fraction or 1.0)
        if seconds is None:
            return state

        absent = state.replicas.keys() - waiting.keys() - find_done(statuses)
        after = apply(state, events.ReplicasChanged(dict.fromkeys(absent, ReplicaEvent.MISSED_STEP)))
        after = self._count(after, offers, fraction, seconds)
        loss = sum(offer.loss for offer in offers.values()) / (fraction or 1.0)
        _answer(script, Proceed(loss=loss, needs_sync=_needs_round(state, after, statuses)))
        return after

    @property
    def _is_required(self) -> bool:
        """Whether the user has asked for the all-reduce, so that the run must not change to DiLoCo."""
        return self._weights.config.options.strategy is not None

    def _find_objections(
        self, state: RunState, statuses: Sequence[Status], waiting: Mapping[int, Gradients]
    ) -> list[events.Event]:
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
        is_first = not (state.round or state.all_reduce.timings)
        if is_first and not self._is_required and (ratio := self._probe(waiting)) > slowdown.CLEARLY_SLOWER:
            return [events.ObstacleFound(because(Cause.SLOW_LINK, ratio)), events.LocalStepsBegun()]
        return []

    def _probe(self, waiting: Mapping[int, Gradients]) -> float:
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
        self, statuses: Sequence[Status], offers: Mapping[int, Gradients], script: Script | None, fraction: float
    ) -> float | None:
        """Give the script the result, and return the seconds; None if a machine or a script has failed meanwhile."""
        begun = self._host.now()
        layout = max(offers.values(), key=lambda offer: offer.ranks)
        offsets = self._weights.gradients.all_reduce(script, layout, len(statuses) / fraction)

        # The result counts only if all machines confirm that their summand was whole.
        has_written = script is None or script.gradients is not None
        votes = gather(self._group, (has_written, self._host.now() - begun), tuple[bool, float])
        if len(votes) != len(statuses) or not all(has_written for has_written, _ in votes.values()):
            return None
        if script is not None:
            script.copy_gradients(offsets, writes=False)
        return max(seconds for _, seconds in votes.values())

    def _count(self, state: RunState, offers: Mapping[int, Gradients], fraction: float, seconds: float) -> RunState:
        step = next(iter(offers.values())).global_step
        timing = Timing(seconds + state.delay, {machine: offer.seconds for machine, offer in offers.items()})
        state = apply(state, events.StepReduced(step, fraction, timing))
        if not self._is_required and (ratio := slowdown.find_excessive(state.all_reduce.timings)):
            return apply(state, events.ObstacleFound(because(Cause.SLOW_LINK, ratio)))
        return state


def _if_among(script: Script | None, machines: Collection[int]) -> Script | None:
    return script if script is not None and script.machine in machines else None


def _answer(script: Script | None, order: Proceed) -> None:
    if script is not None:
        script.proceed(order)


def _find_earliest(waiting: Mapping[int, Gradients]) -> dict[int, Gradients]:
    """A script that has skipped a backward pass is further, and waits until the others get there."""
    earliest = min((offer.global_step, offer.turn) for offer in waiting.values())
    return {machine: offer for machine, offer in waiting.items() if (offer.global_step, offer.turn) == earliest}


def _assign_rest(offers: Mapping[int, Gradients]) -> dict[int, tuple[int, ...]]:
    """Return who computes the micro-batches that no script has computed. Faster machines come first."""
    rest = sorted(set.intersection(*(set(offer.others) for offer in offers.values())))
    machines = sorted(offers, key=lambda machine: (-offers[machine].fraction, machine))
    return {machine: tuple(rest[turn :: len(machines)]) for turn, machine in enumerate(machines[: len(rest)])}


def _add_fractions(offers: Mapping[int, Gradients]) -> float:
    fraction = math.fsum(offer.fraction for offer in offers.values())
    return 1.0 if math.isclose(fraction, 1) else fraction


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
    if plan.admitted and not plan.weights:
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
