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
from stretto.hooks.shared.deals import Deal, deal_at
from stretto.hooks.shared.recipes import BATCHES, SLICES
from stretto.joined.protocol import data_checks
from stretto.joined.protocol.attendance import find_done, find_final, is_level
from stretto.joined.protocol.divisions import step_tally
from stretto.joined.protocol.divisions.dealing import Dealer, update_speeds
from stretto.joined.protocol.divisions.interface import Extent, Pace
from stretto.joined.protocol.ledger import origin_of
from stretto.joined.protocol.plan import NewSlots, Plan, commit, plan_round
from stretto.joined.protocol.run_state import FIRST_STEPS, MIN_INTERVAL, Record, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Report, Status, Training

_NEAR: Final = 2
"""A script is admitted if it has at most this number of intervals left to pass."""


class SharedSteps:
    """Implements :class:`~stretto.joined.protocol.divisions.interface.Division`."""

    vacancy = "The others take over its part of each step"

    def __init__(self, record: Record) -> None:
        self._record = record

    def count_machines(self, state: RunState, statuses: Sequence[Status]) -> int:
        if not state.round:
            return self._record.machines
        numbers = [status.machine + 1 for status in statuses if status.machine is not None]
        return max(state.sharing.machines, len(statuses), *numbers)

    def select(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training]) -> list[Training]:
        """A script waits while it is ahead of the run, or while the run does not need one that cannot catch up."""
        level = {status.machine for status in statuses if is_level(status, state)}
        placed = [one for one in training if can_catch_up(one.report, one.position, state)]
        if not level:
            return placed or list(training)
        front = max((one.position for one in training if one.machine in level), default=None)
        if front is not None:
            return [one for one in placed if one.position <= front]
        is_ending = any(status.machine in level and status.state != "finished" for status in statuses)
        return [] if is_ending else placed

    def prepare(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training]) -> RunState:
        sharing, first = state.sharing, training[0]
        level = [one for one in training if one.machine in _find_level(state, statuses, training)]
        data_checks.check_data([one for one in level if one.machine not in sharing.returned], state)
        if not (state.round and can_catch_up(first.report, first.position, state)):
            state = self._count_from(state, first)
        sharing = replace(state.sharing, machines=self._record.machines)
        if level:
            sharing = step_tally.compare_orders(sharing, level)
        recipe = first.report.data.recipe
        return replace(state, sharing=sharing, last_step=recipe.last_step or recipe.steps or None)

    def _count_from(self, state: RunState, first: Training) -> RunState:
        """Begin the count of the steps with this script's."""
        begun = first.position - first.report.steps if first.report.has_loaded_state else 0
        sharing = Sharing(
            deals=(Deal(0, self._record.first_parts),),
            first=begun - (state.position - state.sharing.first),
            settled=dict.fromkeys(range(self._record.machines), begun),
            missed=state.sharing.missed,
            origin=_origin(first.report),
            is_rough=state.round > 0,
        )
        machines = {machine: replace(own, reached=0, sent={}) for machine, own in state.machines.items()}
        return replace(state, sharing=sharing, position=0, machines=machines)

    def plan(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training], new: NewSlots) -> Plan:
        plan, level = plan_round(state, self._record, training, new), _find_level(state, statuses, training)
        position = plan.state.position
        steps = min(plan.steps, max(1, position - state.position))
        near = -1 if level and any(s.sees_newcomer for s in statuses) else _NEAR * max(MIN_INTERVAL, steps)
        ready = [one for one in training if one.machine in level or position - one.position <= near]
        if not level and _is_finished(statuses, state, position):
            ready = []
        delay = state.cadence.stride if any(status.is_released for status in statuses) else 0
        sharing = self._deal(state, ready, position, delay) if ready else state.sharing
        sharing = replace(sharing, ended_pass=position) if plan.is_last else sharing
        horizon = max(position + 1, sharing.deals[-1].start)
        members = {
            one.machine
            for one in ready
            if sharing.work(one.machine, position if one.machine in level else horizon - 1, horizon)
        }
        weights = {m: self._weigh(state, m, position - steps, position) for m in sorted(level) if m in plan.weights}
        weights = {machine: weight for machine, weight in weights.items() if weight}
        after = _seat(plan.state, level, members, find_done(statuses))
        return dataclasses.replace(
            plan,
            state=replace(
                after, sharing=replace(sharing, returned=sharing.returned | members - level), steps=state.steps + steps
            ),
            steps=steps,
            weights=weights,
            written={machine: tensors for machine, tensors in plan.written.items() if machine in weights},
            is_full=members != level,
            admitted=frozenset(members - level),
            has_outer_step=len(weights) > 1,
        )

    def _weigh(self, state: RunState, machine: int, after: int, until: int) -> float:
        """An update has its machine's work since each fragment was sent. With sums, each update has all work."""
        if state.sums_gradients(self._record):
            return 1.0
        return state.sharing.work(machine, min(after, state.sharing.settled.get(machine, after)), until)

    def _deal(self, state: RunState, ready: Sequence[Training], position: int, delay: int) -> Sharing:
        """A new deal begins beyond all steps that the scripts make or load before they get it."""
        sharing, record, recipe = state.sharing, self._record, ready[0].report.data.recipe
        speeds = update_speeds(sharing.speeds, ready, position)
        dealer = Dealer(
            batches=recipe.batches,
            slices=recipe.slices if ready[0].report.data.division == SLICES else 1,
            machines=record.machines,
            is_synchronous=state.sums_gradients(record),
        )
        if record.has_given_shares:
            parts = dealer.by_shares({one.machine: record.share_of(one.machine) for one in ready})
        else:
            measured = {machine: speed for machine, (speed, _) in speeds.items()}
            parts = dealer.by_speeds([one.machine for one in ready], measured, sharing.deals[-1].parts)
        if parts == sharing.deals[-1].parts:
            return replace(sharing, speeds=speeds)
        start = position + 1 + delay + max(_count_lead(one.report) for one in ready)
        deals = (*(deal for deal in sharing.deals if deal.start < start), Deal(start, parts))
        return replace(sharing, speeds=speeds, deals=deals)

    def find_short(self, plan: Plan) -> dict[int, int]:
        """Without a framework's count, a script that has left out a step ends a pass at a lower number."""
        level = [one for one in plan.training if one.machine in plan.weights]
        end = max((one.position for one in level if one.report.is_last), default=None)
        if end is None or plan.written:
            return {}
        level = [one for one in level if not one.report.new]
        if all(one.report.data.recipe.counts_steps for one in level):
            return {one.machine: end - one.position for one in level if one.position < end}
        return {one.machine: max(0, end - one.position) + FIRST_STEPS for one in level if not one.report.is_last}

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        state = commit(plan, fragments, count, survivors)
        return replace(state, sharing=step_tally.settle(state, plan, survivors))

    def find_factor(self, state: RunState, plan: Plan) -> float:
        return 1.0

    def measure_speeds(self, training: Sequence[Training]) -> Mapping[int, float]:
        return {}

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        """A script that passes stops at the run's step, so that it never ends before the run."""
        sharing, behind = state.sharing, max(0, state.position - order.position)
        if state.of(machine).is_passing:
            steps = max(1, behind)
            return Resume(
                steps, order.position, deals=sharing.deals, passes_until=order.position + steps, is_level=False
            )
        epoch, seed = sharing.seeds.get(machine, (0, None))
        return dataclasses.replace(
            order,
            steps=(order.steps or 0) + behind,
            deals=sharing.deals,
            passes_until=sharing.settled.get(machine, 0) if sharing.settled.get(machine, 0) > order.position else 0,
            ended_pass=sharing.ended_pass,
            sums_gradients=state.sums_gradients(self._record),
            data=None if seed is None else DataOrder(epoch=epoch, seed=seed),
        )

    def describe(self, statuses: Sequence[Status], state: RunState) -> str:
        return step_tally.describe(find_final(statuses, state), state, self._record)

    def warn_of_loss(self, statuses: Sequence[Status], state: RunState) -> str:
        return step_tally.warn(find_final(statuses, state), state, self._record)

    def measure_extent(self, state: RunState) -> Extent:
        sharing = state.sharing
        trained = round((state.position - sharing.first - sharing.missed) * (sharing.samples or 1))
        return Extent("samples" if sharing.samples else "steps", max(0, trained), sharing.epoch)

    def measure_pace(self, state: RunState, report: Report) -> Pace:
        """How long a whole batch would take is not known from its slices."""
        if (work := report.work) is None or not work.seconds:
            return Pace(None, None)
        units = state.sharing.samples or 1
        alone = max(work.batch_seconds, work.seconds - report.overhead.step) + work.batch_seconds * (1 / work.part - 1)
        return Pace(
            units * work.part / work.seconds, units / alone if report.data.division == BATCHES and alone else None
        )

    def part_of(self, state: RunState, machine: int) -> float:
        return deal_at(state.sharing.deals or [Deal(0, self._record.first_parts)], state.position + 1).part_of(machine)


def can_catch_up(report: Report, position: int, state: RunState) -> bool:
    """Return whether a script counts its steps as the run does. One that has loaded only weights may be anywhere."""
    if not (state.round and report.is_first) or _origin(report) == state.sharing.origin:
        return True
    return report.data.recipe.counts_steps or (report.has_loaded_state and position > report.steps)


def _origin(report: Report) -> int:
    return origin_of([checksum for _, checksum in report.new])


def _count_lead(report: Report) -> int:
    """A loader that reads ahead may reach one step further than it has so far."""
    return report.data.read_ahead + bool(report.data.read_ahead)


def _is_finished(statuses: Sequence[Status], state: RunState, position: int) -> bool:
    """Return whether a script has trained up to this step, and has ended well. Then no other one takes its place."""
    return any(
        s.state == "finished" and s.position >= position and not state.of(s.machine).is_passing for s in statuses
    )


def _find_level(state: RunState, statuses: Sequence[Status], training: Sequence[Training]) -> set[int]:
    if state.round:
        return {s.machine for s in statuses if s.machine is not None and s.report and is_level(s, state)}
    return {one.machine for one in training if one.position == training[0].position}


def _seat(state: RunState, level: set[int], members: set[int], done: set[int | None]) -> RunState:
    """Return the state in which the ``members`` are level from now on, and all other scripts pass or are done."""
    machines = {m: own if m in done else replace(own, is_passing=True, missed=1) for m, own in state.machines.items()}
    for machine in members:
        own = state.of(machine)
        follows = own.follows_rates and machine in level
        machines[machine] = replace(own, is_passing=False, missed=0, warm_up=0, follows_rates=follows)
    leader = state.leader
    if members and leader not in members | done:
        leader = min(members, key=lambda machine: (machine not in level, machine in state.sharing.returned, machine))
    return replace(state, machines=machines, leader=leader if leader in members | done else None)
