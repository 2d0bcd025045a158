"""Whose update counts in a round, and the state of the run after it. All machines compute the same.

With divided epochs, a script that lags trains with the furthest script's learning rates. If those decay during an
interval, its update counts less by the same factor. While the furthest script is away, its last rates are only upper
limits. The first interval of a restarted script does not count if the script has loaded no optimizer state.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from stretto.joined.protocol import events, ledger, rates
from stretto.joined.protocol.attendance import is_current
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant, Report

# Checkpoints of the same step may differ by this many steps: optimizers do not count what a ``GradScaler`` skips.
_SKIPPED_STEPS: Final = 16
_STEPS_PER_SKIPPED: Final = 1000
_WRONG_RATE: Final = 0.1
"""A script's first steps are dropped if the leader's learning rate is less than this part of its own."""
_OUT_OF_LINE: Final = 20.0
"""An update is rejected if its norm is this many times that of the others, and that of all recent ones."""
_NORM_DECAY: Final = 0.99
"""The factor by which the largest recent norm fades in each step."""

type NewSlots = Mapping[Slot, tuple[int, int]]
"""Slots that the run does not have yet, each with the machine whose values win, and their checksum."""


@dataclass(frozen=True, slots=True)
class Plan:
    """One round.

    Attributes:
        weights: by machine, the weight of its update in the mean. Other machines have 0.
        steps: the steps of the run that the round covers.
        needs_full_sync: whether a script may save its model next.
        written: by machine, the tensors that its script has written. They become the exact mean of such machines.
        state: after the round, apart from what depends on the exchange.
        rejected: the machines whose updates are not finite, or far out of line.
        has_diverged: whether that is all of them. They then keep their weights, as they would alone.
        is_full: whether all scripts must wait, because others share the steps from now on.
        admitted: the machines whose scripts have caught up.
        is_exact: whether the round takes the uncompressed mean of weights that an all-reduce has kept equal.
        has_outer_step: false if a single machine trains whole steps, as it does alone.
        only_compares: whether the round exchanges no updates, and only shows that the scripts train the same model.
        has_whole_steps: whether each active script has computed all of its steps, without an all-reduce.
    """

    participants: Sequence[Participant]
    weights: dict[int, float]
    steps: int
    needs_full_sync: bool
    written: dict[int, frozenset[str]]
    state: RunState
    rejected: frozenset[int] = frozenset()
    has_diverged: bool = False
    is_full: bool = False
    admitted: frozenset[int] = frozenset()
    is_exact: bool = False
    has_outer_step: bool = True
    only_compares: bool = False
    has_whole_steps: bool = False

    def with_state(self, state: RunState) -> Plan:
        return replace(self, state=state)


def find_new_slots(participants: Sequence[Participant], known: Collection[Slot]) -> NewSlots:
    found: dict[Slot, tuple[int, int]] = {}
    for one in participants:
        for slot, checksum in one.report.new:
            if slot not in known:
                found.setdefault(slot, (one.machine, checksum))
    return found


def matching_slots(report: Report, new: NewSlots) -> set[Slot]:
    """Return the new slots that a script has begun to train from the values that win."""
    return {slot for slot, checksum in report.new if slot in new and new[slot][1] == checksum}


def plan_round(
    state: RunState,
    config: RunConfig,
    participants: Sequence[Participant],
    new: NewSlots,
    *,
    aligns_rates: bool = True,
    counts_repeated_steps: bool = True,
) -> Plan:
    """Return the plan of a round, before the updates are known. The division then decides the replicas' states.

    Args:
        aligns_rates: whether a script that has chosen other learning rates gets those of the leader.
        counts_repeated_steps: whether a script's steps count even if the run has been at their numbers before.
    """
    reach = {one.machine: state.of(one.machine).in_run(one.global_step) for one in participants}
    global_step = max(state.global_step, *reach.values())
    current = {one.machine for one in participants if _has_common_start(state, one, new)}
    replicas = _after_jump(state, participants, reach)
    for one in participants:
        before = replicas.get(one.machine, ReplicaProgress())
        replicas[one.machine] = _find_lag(state, before, one, global_step - reach[one.machine], one.machine in current)

    # The scripts at the run's step decide the learning rates, and only their edits of the weights count.
    leader = _choose_leader(state, replicas, participants)
    ahead = _find_ahead(participants, replicas, leader, global_step)
    run_rates = state.rates | ahead[0].report.rates if ahead else state.rates
    written = _find_written(state, ahead or participants[:1], current)

    weights = {}
    for one in participants:
        has_other_rates = aligns_rates and rates.differ(one.report.rates, run_rates) is not None
        follows = has_other_rates or one not in ahead
        replicas[one.machine] = structs.replace(replicas[one.machine], follows_rates=follows)
        discount = rates.discount(rates.used_by(state, one), run_rates) if follows else 1.0
        if weight := _weigh(state, config, one, discount, current, written):
            weights[one.machine] = weight

    steps, needs_full_sync, idle = _combine_reports(participants, ahead, weights)
    if not counts_repeated_steps:
        steps = min(steps, max(1, global_step - state.global_step))
    begun = events.begin_round(state, steps, global_step, leader, run_rates, idle, has_old_rates=not ahead)
    after = events.note_progress(begun, replicas)
    return Plan(participants, weights, steps, needs_full_sync or bool(written), written, after)


def _find_ahead(
    participants: Sequence[Participant], replicas: Mapping[int, ReplicaProgress], leader: int, global_step: int
) -> list[Participant]:
    """Return the scripts that do not lag, the leader first."""

    def is_ahead(one: Participant) -> bool:
        own = replicas[one.machine]
        return not own.missed or own.in_run(one.global_step) >= global_step

    return sorted(filter(is_ahead, participants), key=lambda one: one.machine != leader)


def _weigh(
    state: RunState,
    config: RunConfig,
    one: Participant,
    discount: float,
    current: Collection[int],
    written: Collection[int],
) -> float:
    """Return the weight of a script's update in the mean."""
    own = state.of(one.machine)
    # A share follows the speed too, so the two must not be multiplied.
    size = min(config.share_of(one.machine), max(config.shares, default=1) * own.speed)
    if one.report.written:
        return float(size) if one.machine in written else 0.0
    began_with_wrong_rate = not state.round and discount < _WRONG_RATE
    if one.machine not in current or own.warm_up or began_with_wrong_rate:
        return 0.0
    return discount * size


def _combine_reports(
    participants: Sequence[Participant], ahead: Sequence[Participant], counted: Collection[int]
) -> tuple[int, bool, frozenset[str]]:
    """Return the steps of the round, whether a script that matters needs a full sync, and the idle tensors."""
    contributing = [one for one in participants if one.machine in counted]
    leading = [one for one in ahead if one.machine in counted] or contributing
    steps = max((max(1, one.report.steps) for one in contributing), default=0)
    needs_full_sync = any(one.report.needs_full_sync for one in leading or ahead)
    idle = frozenset.intersection(*(frozenset(one.report.idle) for one in leading)) if leading else frozenset()
    return steps, needs_full_sync, idle


def _has_common_start(state: RunState, one: Participant, new: NewSlots) -> bool:
    if state.round:
        return is_current(state, one.machine, one.report)
    return len(matching_slots(one.report, new)) == len(one.report.new)


def _find_lag(
    state: RunState, before: ReplicaProgress, one: Participant, behind: int, has_update: bool
) -> ReplicaProgress:
    """Return the progress of a script that is this number of steps ``behind`` the furthest one."""
    was_present = before.round == state.round and not one.report.is_first
    missed = before.missed if was_present and before.speed == 1 else behind
    if not state.round and missed <= max(_SKIPPED_STEPS, (one.global_step + behind) // _STEPS_PER_SKIPPED):
        missed = 0
    is_cold = not has_update and missed > 0 and one.report.is_first and not one.report.has_loaded_state
    return structs.replace(
        before,
        round=state.round + 1,
        missed=missed,
        reached=before.reached if state.round else one.global_step - one.report.steps,
        warm_up=state.cadence.parts if is_cold else max(0, before.warm_up - 1),
        needs_repair=False,
        was_stalled=before.was_stalled and not one.report.is_first,
    )


def _after_jump(
    state: RunState, participants: Sequence[Participant], reach: Mapping[int, int]
) -> dict[int, ReplicaProgress]:
    """Return the replicas' progress. If a script has resumed from a checkpoint ahead of the run, all others lag."""
    known = max([state.global_step, *(reach[one.machine] for one in participants if not one.report.is_first)])
    gap = max(0, max(reach.values()) - known)
    return {machine: structs.replace(own, missed=own.missed + gap) for machine, own in state.replicas.items()}


def _choose_leader(
    state: RunState, replicas: Mapping[int, ReplicaProgress], participants: Sequence[Participant]
) -> int:
    """The leader stays while its script evaluates, saves or ends. A leader that is lost has been removed already."""

    def lag(one: Participant) -> tuple[float, ...]:
        own = replicas[one.machine]
        shard = state.data.shards.get(one.machine, ledger.Shard())
        epoch, position = shard.mark or ledger.Mark()  # (after a power cut, all scripts may lag by the same steps)
        return own.missed, own.admitted_at, -own.pace, -epoch, -position, one.machine

    best = min(participants, key=lag)
    if state.leader is None or not state.round:
        return best.machine
    own = replicas[state.leader]
    return best.machine if own.missed > replicas[best.machine].missed and not own.was_stalled else state.leader


def _find_written(state: RunState, ahead: Sequence[Participant], current: Collection[int]) -> dict[int, frozenset[str]]:
    """A script may also roll back after an update that was rejected."""
    present = (one for one in ahead if one.machine in current or 0 < state.round == state.of(one.machine).round)
    return {one.machine: one.report.written for one in present if one.report.written}


def judge_updates(plan: Plan, norms: Mapping[int, float]) -> Plan:
    """Return the plan without the updates that are missing, not finite, or far out of line."""
    finite = {machine: norm for machine, norm in norms.items() if math.isfinite(norm)}
    usual = plan.state.usual_norm
    good = {m: norm for m, norm in finite.items() if m in plan.written or _is_in_line(m, finite, usual)}
    if not plan.written:
        usual = max([usual * _NORM_DECAY**plan.steps, *good.values()])
    return replace(
        plan,
        weights={machine: weight for machine, weight in plan.weights.items() if machine in good},
        written={machine: tensors for machine, tensors in plan.written.items() if machine in good},
        state=events.update(plan.state, usual_norm=usual),
        rejected=frozenset(norms.keys() - good.keys()),
        has_diverged=bool(norms) and not good,
    )


def _is_in_line(machine: int, norms: Mapping[int, float], usual: float) -> bool:
    others = [norm for other, norm in norms.items() if other != machine and norm]
    if not (usual and others):
        return True
    return norms[machine] <= _OUT_OF_LINE * max(usual, statistics.median(others))


def commit(plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
    """Return the state after the round.

    Args:
        fragments: those that were exchanged, of ``count``.
        survivors: the machines that were still there at the end of the exchange.
    """
    replicas = dict(plan.state.replicas)
    for one in plan.participants:
        own = replicas[one.machine]
        if one.machine not in survivors:
            own = structs.replace(own, round=own.round - 1)  # (its script has not got the weights of this round)
        elif one.machine in plan.weights:
            sent = own.sent | dict.fromkeys(fragments, one.global_step)
            reached = max(own.reached, min(sent.get(fragment, 0) for fragment in range(count)))
            own = structs.replace(own, reached=reached, sent={f: at for f, at in sent.items() if at > reached})
        else:
            lost = max(0, one.global_step - own.reached)
            own = structs.replace(own, reached=own.reached + lost, dropped=own.dropped + lost, sent={})
        needs_repair = one.machine in plan.rejected and 0 < len(fragments) < count and not plan.has_diverged
        replicas[one.machine] = structs.replace(own, needs_repair=needs_repair)
    return events.exchange_fragments(events.note_progress(plan.state, replicas), fragments, count, plan.steps)
