"""What a round does, computed from the statuses of all machines. All machines compute the same."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from stretto.hooks.messages import Rates
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.status import RUNNING, Contribution, Report, RoundProgress, Status

_SKIPPED_STEPS, _STEPS_PER_SKIPPED = 16, 1000
"""Checkpoints of the same step may differ by this many steps: optimizers do not count what a ``GradScaler`` skips."""


@dataclass(frozen=True, slots=True)
class Training:
    """A machine whose script waits in this round."""

    machine: int
    position: int
    report: Report


@dataclass(frozen=True, slots=True)
class Plan:
    """One round.

    Attributes:
        weights: by machine, the weight of its update in the mean. Other machines have 0.
        steps: the steps that the round covers; 0 if no machine has an update.
        is_last: whether a script may save its model next.
        idle: the tensors that the furthest scripts keep frozen.
        has_leader: whether the furthest script takes part. Otherwise its learning rates may be old.
        replaced_by: the machine whose weights all machines get, because its script has loaded other ones.
        progress: after the round.
    """

    weights: dict[int, float]
    steps: int
    is_last: bool
    idle: frozenset[str]
    has_leader: bool
    replaced_by: int | None
    progress: RoundProgress


def newest_progress(statuses: Sequence[Status]) -> RoundProgress:
    return max((status.progress for status in statuses), key=lambda progress: progress.round)


def assign_machines(statuses: Sequence[Status], machines: int) -> dict[int, int]:
    """Return the share of the data of each agent that gets one, by label. The oldest agent comes first in ``statuses``.

    An agent keeps its share. A new one gets the share with its own number if that is free, and else any free one.
    """
    holders: dict[int, int] = {}
    for status in statuses:
        if status.machine is not None:
            holders.setdefault(status.machine, status.label)
    for status in statuses:
        if status.label < machines and status.label not in holders.values():
            holders.setdefault(status.label, status.label)
    spares = [status.label for status in statuses if status.label not in holders.values()]
    holders |= dict(zip((m for m in range(machines) if m not in holders), spares, strict=False))
    return {label: machine for machine, label in holders.items()}


def find_training(statuses: Sequence[Status]) -> list[Training]:
    """Return the machines whose scripts wait, the furthest one first."""
    found = [Training(s.machine, s.position, s.report) for s in statuses if s.machine is not None and s.report]
    return sorted(found, key=lambda one: (-one.position, one.machine))


def find_new_slots(training: Sequence[Training], known: Collection[Slot]) -> dict[Slot, tuple[int, int]]:
    """Return the slots that the run does not have yet, each with the machine whose values win, and their checksum."""
    found: dict[Slot, tuple[int, int]] = {}
    for one in training:
        for slot, checksum in one.report.new:
            if slot not in known:
                found.setdefault(slot, (one.machine, checksum))
    return found


def matching_slots(report: Report, new: Mapping[Slot, tuple[int, int]]) -> set[Slot]:
    """Return the new slots that a script has begun to train from the values that win."""
    return {slot for slot, checksum in report.new if slot in new and new[slot][1] == checksum}


def plan_round(
    progress: RoundProgress, training: Sequence[Training], new: Mapping[Slot, tuple[int, int]], interval: int
) -> Plan:
    """Return the plan of a round. ``interval``: the steps after which the strategy exchanges."""
    position, rates = progress.position, progress.rates
    if training[0].position >= position:
        position, rates = training[0].position, rates | training[0].report.rates
    machines, weights, leading = _after_jump(progress, training), {}, []
    replaced_by = _find_replacement(progress, training)
    for one in training:
        report = one.report
        before = machines.get(one.machine, Contribution(reached=0 if progress.round else one.position - report.steps))
        if progress.round:
            is_current = not report.is_first and before.round == progress.round
        else:
            is_current = len(matching_slots(report, new)) == len(report.new)
        missed = before.missed if is_current and progress.round else position - one.position
        if not progress.round and missed <= max(_SKIPPED_STEPS, position // _STEPS_PER_SKIPPED):
            missed = 0
        weight = float(is_current and not before.is_warming_up)
        if replaced_by is not None or report.has_replaced_weights:
            weight = float(one.machine == replaced_by)
        elif missed:
            weight *= _discount(report.rates, rates)
        if weight:
            weights[one.machine] = weight
            leading += [] if missed and one.position < position else [one]
        machines[one.machine] = replace(
            before,
            round=progress.round + 1,
            missed=missed,
            reached=before.reached if weight else max(before.reached, one.position),
            dropped=before.dropped + (0 if weight else max(0, one.position - before.reached)),
            is_warming_up=not is_current and missed > 0,
        )
    contributing = [one for one in training if one.machine in weights]
    leading = leading or contributing
    steps = min(interval, max((max(1, one.report.steps) for one in contributing), default=0))
    is_last = replaced_by is not None or any(one.report.is_last for one in leading)
    for one in contributing if is_last or steps == interval else ():
        machines[one.machine] = replace(machines[one.machine], reached=max(machines[one.machine].reached, one.position))
    idle = frozenset.intersection(*(frozenset(one.report.idle) for one in leading)) if leading else frozenset()
    after = RoundProgress(round=progress.round + 1, position=position, rates=rates, machines=machines)
    return Plan(weights, steps, is_last, idle, training[0].position >= position, replaced_by, after)


def _after_jump(progress: RoundProgress, training: Sequence[Training]) -> dict[int, Contribution]:
    """Return the contributions. If a script has resumed from a checkpoint ahead of the run, all others lag."""
    known = max([progress.position, *(one.position for one in training if not one.report.is_first)])
    gap = max(0, training[0].position - known)
    return {machine: replace(own, missed=own.missed + gap) for machine, own in progress.machines.items()}


def _find_replacement(progress: RoundProgress, training: Sequence[Training]) -> int | None:
    """Return the first machine whose script has loaded other weights, unless that script lags."""
    for one in training:
        own = progress.machines.get(one.machine, Contribution())
        lags = own.round != progress.round or (own.missed > 0 and one.position < training[0].position)
        if one.report.has_replaced_weights and not lags:
            return one.machine
    return None


def _discount(used: Rates, present: Rates) -> float:
    """Return the weight of a machine that lags.

    It has trained with the learning rates that the furthest machine had in the last round. If these have decayed since,
    its update counts less.
    """
    pairs = [pair for name in used.keys() & present.keys() for pair in zip(used[name], present[name], strict=False)]
    return min([1.0, *(now / before for before, now in pairs if before and now is not None)])


def find_final(statuses: Sequence[Status], progress: RoundProgress) -> Status | None:
    """Return the machine whose finished script has the final model: the furthest one."""

    def precedence(status: Status) -> tuple[int, ...]:
        own = progress.machines[status.machine or 0]
        return status.position, -own.missed, own.round, -(status.machine or 0)

    finished = [status for status in statuses if status.state == "finished" and status.machine in progress.machines]
    return max(finished, key=precedence, default=None)


def is_over(statuses: Sequence[Status], progress: RoundProgress) -> bool:
    """Return whether no script runs, or only scripts that lag behind one that has finished."""
    running = [status for status in statuses if status.state in RUNNING]
    final = find_final(statuses, progress)
    if final is None or any(status.position > final.position for status in running):
        return not running
    own = progress.machines[final.machine or 0]

    def lags(status: Status) -> bool:
        other = progress.machines.get(status.machine or 0)
        is_new = status.state == "starting" or (status.report is not None and status.report.is_first)
        if other is None or is_new:
            return final.position >= progress.position
        return other.missed > own.missed or (other.round < own.round and status.state != "ending")

    return all(map(lags, running))
