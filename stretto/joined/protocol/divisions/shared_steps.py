"""The machines train each step together, so each script makes the steps that it makes alone.

The scripts with a part are *level*: they meet after the same step. Any other script *passes* through the steps that the
run has made, and nobody waits for it. Once it is near the run, a full round admits it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.data_messages import DataOrder
from stretto.hooks.messages import Resume
from stretto.hooks.shared.assignments import Assignment, assignment_at
from stretto.hooks.shared.recipes import BATCHES, SLICES
from stretto.joined.protocol import data_checks
from stretto.joined.protocol.attendance import find_done, find_final, is_active
from stretto.joined.protocol.divisions import step_tally
from stretto.joined.protocol.divisions.balancing import Balancer, update_speeds
from stretto.joined.protocol.divisions.interface import Extent, Pace
from stretto.joined.protocol.ledger import origin_of
from stretto.joined.protocol.plan import NewSlots, Plan, commit, plan_round
from stretto.joined.protocol.run_state import FIRST_STEPS, MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Participant, Report, Status

_NEAR: Final = 2
"""A script is admitted if it has at most this number of intervals left to pass."""


class SharedSteps:
    """Implements :class:`~stretto.joined.protocol.divisions.interface.Division`."""

    vacancy = "The others take over its part of each step"

    def __init__(self, config: RunConfig) -> None:
        self._config = config

    def count_machines(self, state: RunState, statuses: Sequence[Status]) -> int:
        if not state.round:
            return self._config.machines
        numbers = [status.machine + 1 for status in statuses if status.machine is not None]
        return max(state.sharing.machines, len(statuses), *numbers)

    def select(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]
    ) -> list[Participant]:
        """A script waits while it is ahead of the run, or while the run does not need one that cannot catch up."""
        active = {status.machine for status in statuses if is_active(status, state)}
        placed = [one for one in participants if can_catch_up(one.report, one.global_step, state)]
        if not active:
            return placed or list(participants)
        front = max((one.global_step for one in participants if one.machine in active), default=None)
        if front is not None:
            return [one for one in placed if one.global_step <= front]
        is_ending = any(status.machine in active and status.state != "finished" for status in statuses)
        return [] if is_ending else placed

    def prepare(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> RunState:
        sharing, first = state.sharing, participants[0]
        active = [one for one in participants if one.machine in _find_active(state, statuses, participants)]
        data_checks.check_data([one for one in active if one.machine not in sharing.returned], state)
        if not (state.round and can_catch_up(first.report, first.global_step, state)):
            state = self._count_from(state, first)
        sharing = replace(state.sharing, machines=self._config.machines)
        if active:
            sharing = step_tally.compare_orders(sharing, active)
        recipe = first.report.data.recipe
        return replace(state, sharing=sharing, last_step=recipe.last_step or recipe.steps or None)

    def _count_from(self, state: RunState, first: Participant) -> RunState:
        """Begin the count of the steps with this script's."""
        begun = first.global_step - first.report.steps if first.report.has_loaded_state else 0
        sharing = Sharing(
            assignments=(Assignment(0, self._config.first_fractions),),
            first=begun - (state.global_step - state.sharing.first),
            settled=dict.fromkeys(range(self._config.machines), begun),
            missed=state.sharing.missed,
            origin=_origin(first.report),
            had_other_data=state.round > 0,
        )
        machines = {machine: replace(own, reached=0, sent={}) for machine, own in state.replicas.items()}
        return replace(state, sharing=sharing, global_step=0, replicas=machines)

    def plan(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], new: NewSlots
    ) -> Plan:
        plan, active = plan_round(state, self._config, participants, new), _find_active(state, statuses, participants)
        global_step = plan.state.global_step
        steps = min(plan.steps, max(1, global_step - state.global_step))
        near = -1 if active and any(s.sees_newcomer for s in statuses) else _NEAR * max(MIN_INTERVAL, steps)
        ready = [one for one in participants if one.machine in active or global_step - one.global_step <= near]
        if not active and _is_finished(statuses, state, global_step):
            ready = []
        delay = state.cadence.stride if any(status.is_released for status in statuses) else 0
        sharing = self._assign(state, ready, global_step, delay) if ready else state.sharing
        sharing = replace(sharing, last_full_sync=global_step) if plan.needs_full_sync else sharing
        horizon = max(global_step + 1, sharing.assignments[-1].start)
        members = {
            one.machine
            for one in ready
            if sharing.work(one.machine, global_step if one.machine in active else horizon - 1, horizon)
        }
        weights = {
            m: self._weigh(state, m, global_step - steps, global_step) for m in sorted(active) if m in plan.weights
        }
        weights = {machine: weight for machine, weight in weights.items() if weight}
        after = _seat(plan.state, active, members, find_done(statuses))
        return dataclasses.replace(
            plan,
            state=replace(
                after, sharing=replace(sharing, returned=sharing.returned | members - active), steps=state.steps + steps
            ),
            steps=steps,
            weights=weights,
            written={machine: tensors for machine, tensors in plan.written.items() if machine in weights},
            is_full=members != active,
            admitted=frozenset(members - active),
            has_outer_step=len(weights) > 1,
        )

    def _weigh(self, state: RunState, machine: int, after: int, until: int) -> float:
        """An update has its machine's work since each fragment was sent. With sums, each update has all work."""
        if state.all_reduces(self._config):
            return 1.0
        return state.sharing.work(machine, min(after, state.sharing.settled.get(machine, after)), until)

    def _assign(self, state: RunState, ready: Sequence[Participant], global_step: int, delay: int) -> Sharing:
        """A new deal begins beyond all steps that the scripts make or load before they get it."""
        sharing, config, recipe = state.sharing, self._config, ready[0].report.data.recipe
        speeds = update_speeds(sharing.speeds, ready, global_step)
        balancer = Balancer(
            micro_batches=recipe.micro_batches,
            slices=recipe.slices if ready[0].report.data.division == SLICES else 1,
            machines=config.machines,
            is_synchronous=state.all_reduces(config),
        )
        if config.has_given_shares:
            fractions = balancer.by_shares({one.machine: config.share_of(one.machine) for one in ready})
        else:
            measured = {machine: speed for machine, (speed, _) in speeds.items()}
            fractions = balancer.by_speeds([one.machine for one in ready], measured, sharing.assignments[-1].fractions)
        if fractions == sharing.assignments[-1].fractions:
            return replace(sharing, speeds=speeds)
        start = global_step + 1 + delay + max(_count_lead(one.report) for one in ready)
        assignments = (
            *(assignment for assignment in sharing.assignments if assignment.start < start),
            Assignment(start, fractions),
        )
        return replace(sharing, speeds=speeds, assignments=assignments)

    def find_short(self, plan: Plan) -> dict[int, int]:
        """Without a framework's count, a script that has left out a step ends a pass at a lower number."""
        active = [one for one in plan.participants if one.machine in plan.weights]
        end = max((one.global_step for one in active if one.report.needs_full_sync), default=None)
        if end is None or plan.written:
            return {}
        active = [one for one in active if not one.report.new]
        if all(one.report.data.recipe.counts_steps for one in active):
            return {one.machine: end - one.global_step for one in active if one.global_step < end}
        return {
            one.machine: max(0, end - one.global_step) + FIRST_STEPS for one in active if not one.report.needs_full_sync
        }

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        state = commit(plan, fragments, count, survivors)
        return replace(state, sharing=step_tally.settle(state, plan, survivors))

    def find_factor(self, state: RunState, plan: Plan) -> float:
        return 1.0

    def measure_speeds(self, participants: Sequence[Participant]) -> Mapping[int, float]:
        return {}

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        """A script that passes stops at the run's step, so that it never ends before the run."""
        sharing, behind = state.sharing, max(0, state.global_step - order.global_step)
        if state.of(machine).is_behind:
            steps = max(1, behind)
            return Resume(
                steps,
                order.global_step,
                assignments=sharing.assignments,
                fast_forward_until=order.global_step + steps,
                is_active=False,
            )
        epoch, seed = sharing.seeds.get(machine, (0, None))
        return dataclasses.replace(
            order,
            steps=(order.steps or 0) + behind,
            assignments=sharing.assignments,
            fast_forward_until=sharing.settled.get(machine, 0)
            if sharing.settled.get(machine, 0) > order.global_step
            else 0,
            last_full_sync=sharing.last_full_sync,
            all_reduces=state.all_reduces(self._config),
            data=None if seed is None else DataOrder(epoch=epoch, seed=seed),
        )

    def describe(self, statuses: Sequence[Status], state: RunState) -> str:
        return step_tally.describe(find_final(statuses, state), state, self._config)

    def warn_of_loss(self, statuses: Sequence[Status], state: RunState) -> str:
        return step_tally.warn(find_final(statuses, state), state, self._config)

    def measure_extent(self, state: RunState) -> Extent:
        sharing = state.sharing
        trained = round((state.global_step - sharing.first - sharing.missed) * (sharing.samples or 1))
        return Extent("samples" if sharing.samples else "steps", max(0, trained), sharing.epoch)

    def measure_pace(self, state: RunState, report: Report) -> Pace:
        """How long a whole batch would take is not known from its slices."""
        if (work := report.work) is None or not work.seconds:
            return Pace(None, None)
        units = state.sharing.samples or 1
        alone = max(work.batch_seconds, work.seconds - report.overhead.step) + work.batch_seconds * (
            1 / work.fraction - 1
        )
        return Pace(
            units * work.fraction / work.seconds, units / alone if report.data.division == BATCHES and alone else None
        )

    def fraction_of(self, state: RunState, machine: int) -> float:
        return assignment_at(
            state.sharing.assignments or [Assignment(0, self._config.first_fractions)], state.global_step + 1
        ).fraction_of(machine)


def can_catch_up(report: Report, global_step: int, state: RunState) -> bool:
    """Return whether a script counts its steps as the run does. One that has loaded only weights may be anywhere."""
    if not (state.round and report.is_first) or _origin(report) == state.sharing.origin:
        return True
    return report.data.recipe.counts_steps or (report.has_loaded_state and global_step > report.steps)


def _origin(report: Report) -> int:
    return origin_of([checksum for _, checksum in report.new])


def _count_lead(report: Report) -> int:
    """A loader that reads ahead may reach one step further than it has so far."""
    return report.data.read_ahead + bool(report.data.read_ahead)


def _is_finished(statuses: Sequence[Status], state: RunState, global_step: int) -> bool:
    """Return whether a script has trained up to this step, and has ended well. Then no other one takes its place."""
    return any(
        s.state == "finished" and s.global_step >= global_step and not state.of(s.machine).is_behind for s in statuses
    )


def _find_active(state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> set[int]:
    if state.round:
        return {s.machine for s in statuses if s.machine is not None and s.report and is_active(s, state)}
    return {one.machine for one in participants if one.global_step == participants[0].global_step}


def _seat(state: RunState, active: set[int], members: set[int], done: set[int | None]) -> RunState:
    """Return the state in which the ``members`` are level from now on, and all other scripts pass or are done."""
    machines = {m: own if m in done else replace(own, is_behind=True, missed=1) for m, own in state.replicas.items()}
    for machine in members:
        own = state.of(machine)
        follows = own.follows_rates and machine in active
        machines[machine] = replace(own, is_behind=False, missed=0, warm_up=0, follows_rates=follows)
    leader = state.leader
    if members and leader not in members | done:
        leader = min(members, key=lambda machine: (machine not in active, machine in state.sharing.returned, machine))
    return replace(state, replicas=machines, leader=leader if leader in members | done else None)
