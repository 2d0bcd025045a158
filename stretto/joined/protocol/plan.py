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
from typing import Final, TypeAlias

from msgspec import structs

from stretto.joined.protocol import ledger, rates
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import ReplicaProgress, RunConfig, RunState
from stretto.joined.protocol.status import Participant, Report

_SKIPPED_STEPS, _STEPS_PER_SKIPPED = 16, 1000
"""Checkpoints of the same step may differ by this many steps: optimizers do not count what a ``GradScaler`` skips."""
_WRONG_RATE: Final = 0.1
"""A script's first steps are dropped if the leader's learning rate is less than this part of its own."""
_OUT_OF_LINE: Final = 20.0
"""An update is rejected if its norm is this many times that of the others, and that of all recent ones."""
_NORM_DECAY: Final = 0.99
"""For each step."""

NewSlots: TypeAlias = Mapping[Slot, tuple[int, int]]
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
        is_exact: whether the scripts have summed their gradients, so that all of them have all updates.
        has_outer_step: false if a single machine trains whole steps, as it does alone.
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


def is_current(state: RunState, machine: int, report: Report) -> bool:
    """Return whether a script has trained on from the weights of the last round."""
    own = state.of(machine)
    return own.round == state.round and not (report.is_first or own.needs_repair or own.is_behind)


def plan_round(state: RunState, config: RunConfig, participants: Sequence[Participant], new: NewSlots) -> Plan:
    """Return the plan of a round, before the updates are known."""
    reach = {one.machine: state.of(one.machine).in_run(one.global_step) for one in participants}
    global_step = max(state.global_step, *reach.values())
    replicas = _after_jump(state, participants, reach)
    current = {one.machine for one in participants if _has_common_start(state, one, new)}
    for one in participants:
        replicas[one.machine] = _find_lag(
            state,
            replicas.get(one.machine, ReplicaProgress()),
            one,
            global_step - reach[one.machine],
            one.machine in current,
        )
    ahead = [one for one in participants if not replicas[one.machine].missed or reach[one.machine] >= global_step]
    leader = _choose_leader(state, replicas, participants)
    ahead.sort(key=lambda one: one.machine != leader)
    present = state.rates | ahead[0].report.rates if ahead else state.rates
    written = _find_written(state, ahead or participants[:1], current)
    weights = {}
    for one in participants:
        own, report = replicas[one.machine], one.report
        differs = config.is_default and rates.differ(report.rates, present) is not None
        follows = all(one is not other for other in ahead) or differs
        replicas[one.machine] = structs.replace(own, follows_rates=follows)
        weight = rates.discount(rates.used_by(state, one), present) if follows else 1.0
        if report.written:
            weight = float(one.machine in written)
        elif one.machine not in current or state.of(one.machine).warm_up or (not state.round and weight < _WRONG_RATE):
            weight = 0.0
        if weight:
            by_steps = max(config.shares, default=1) * state.of(one.machine).speed  # (a share follows the speed, too)
            weights[one.machine] = weight * min(config.share_of(one.machine), by_steps)
    contributing = [one for one in participants if one.machine in weights]
    leading = [one for one in ahead if one.machine in weights] or contributing
    steps = max((max(1, one.report.steps) for one in contributing), default=0)
    needs_full_sync = bool(written) or any(one.report.needs_full_sync for one in leading or ahead)
    after = structs.replace(
        state,
        round=state.round + 1,
        global_step=global_step,
        leader=leader,
        rates=present,
        has_old_rates=not ahead,
        idle=frozenset.intersection(*(frozenset(one.report.idle) for one in leading)) if leading else frozenset(),
        steps=state.steps + steps,
        calls=0,
        replicas=replicas,
    )
    return Plan(participants, weights, steps, needs_full_sync, written, after)


def _has_common_start(state: RunState, one: Participant, new: NewSlots) -> bool:
    if state.round:
        return is_current(state, one.machine, one.report)
    return len(matching_slots(one.report, new)) == len(one.report.new)


def _find_lag(
    state: RunState, before: ReplicaProgress, one: Participant, behind: int, has_update: bool
) -> ReplicaProgress:
    """Return the contribution of a script that is this number of steps ``behind`` the furthest one."""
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
        is_stalled=False,
        was_stalled=before.was_stalled and not one.report.is_first,
    )


def _after_jump(
    state: RunState, participants: Sequence[Participant], reach: Mapping[int, int]
) -> dict[int, ReplicaProgress]:
    """Return the contributions. If a script has resumed from a checkpoint ahead of the run, all others lag."""
    known = max([state.global_step, *(reach[one.machine] for one in participants if not one.report.is_first)])
    gap = max(0, max(reach.values()) - known)
    return {machine: structs.replace(own, missed=own.missed + gap) for machine, own in state.replicas.items()}


def _choose_leader(
    state: RunState, replicas: Mapping[int, ReplicaProgress], participants: Sequence[Participant]
) -> int:
    """The leader stays while its script evaluates, saves or ends. A leader that is lost has been removed already."""

    def lag(one: Participant) -> tuple[float, ...]:
        own, shard = replicas[one.machine], state.data.shards.get(one.machine, ledger.Shard())
        epoch, position = shard.mark or ledger.Mark()  # (after a power cut, all scripts may lag by the same steps)
        return own.missed, -own.pace, -epoch, -position, one.machine

    best = min(participants, key=lag)
    if state.leader is None:
        return best.machine
    own = replicas[state.leader]
    return best.machine if own.missed > replicas[best.machine].missed and not own.was_stalled else state.leader


def _find_written(state: RunState, ahead: Sequence[Participant], current: Collection[int]) -> dict[int, frozenset[str]]:
    """A script may also roll back after an update that was rejected."""
    present = (one for one in ahead if one.machine in current or 0 < state.round == state.of(one.machine).round)
    return {one.machine: one.report.written for one in present if one.report.written}


def judge_updates(plan: Plan, norms: Mapping[int, float]) -> Plan:
    """Return the plan without the updates that are missing, not finite, or far out of line."""
    finite, usual = {m: norm for m, norm in norms.items() if math.isfinite(norm)}, plan.state.usual_norm

    def is_in_line(machine: int) -> bool:
        others = [norm for other, norm in finite.items() if other != machine and norm]
        return not (usual and others) or finite[machine] <= _OUT_OF_LINE * max(usual, statistics.median(others))

    good = {machine: norm for machine, norm in finite.items() if machine in plan.written or is_in_line(machine)}
    if not plan.written:
        usual = max([usual * _NORM_DECAY**plan.steps, *good.values()])
    return replace(
        plan,
        weights={machine: weight for machine, weight in plan.weights.items() if machine in good},
        written={machine: tensors for machine, tensors in plan.written.items() if machine in good},
        state=structs.replace(plan.state, usual_norm=usual),
        rejected=frozenset(norms.keys() - good.keys()),
        has_diverged=bool(norms) and not good,
    )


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
    before = plan.state.ages if len(plan.state.ages) == count else (0,) * count
    ages = tuple(0 if fragment in fragments else age + plan.steps for fragment, age in enumerate(before))
    intervals = plan.state.intervals + (fragments.stop == count)
    return structs.replace(
        plan.state, replicas=replicas, intervals=intervals, ages=ages, next_fragment=fragments.stop % count
    )
