"""The machines train each step together or take turns, so each script makes the steps that it makes alone.

The active replicas reach each sync point after the same step. Any other replica catches up, and nobody waits for it:

1. It comes to a round, and is told to fast-forward to the run's step (:meth:`SharedSteps.complete`).
2. The run has moved on meanwhile. So that repeats, until a round finds the replica near (:func:`_find_ready`).
3. That round is a full one. It admits the replica, assigns it work, and gives it the weights and the optimizer state.
4. The replica fast-forwards through its last few steps, which change neither. The others now wait for it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.errors import DataError
from stretto.hooks.messages.data import DataOrder
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.shared.assignments import Assignment, assignment_at
from stretto.hooks.shared.recipes import BATCHES, SLICES, TURNS, Recipe
from stretto.hooks.shared.shortcuts import TURN_TAKING
from stretto.joined.protocol import data_checks, events, rates
from stretto.joined.protocol.attendance import (
    can_catch_up,
    find_awaited,
    find_done,
    find_final,
    find_first_step,
    is_active,
    is_ahead,
)
from stretto.joined.protocol.divisions import broken_cycles, descriptions, step_tally, step_times
from stretto.joined.protocol.divisions.assigning import Assigner
from stretto.joined.protocol.divisions.balancing import find_workloads
from stretto.joined.protocol.divisions.deciding import RoundDecider
from stretto.joined.protocol.divisions.interface import Extent, Pace, Workload
from stretto.joined.protocol.leadership import seniority
from stretto.joined.protocol.ledger import origin_of
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.plan import NewSlots, Plan, commit, plan_round
from stretto.joined.protocol.replicas import FIRST_STEPS, ReplicaEvent, ReplicaProgress
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Participant, Report, Status, has_newcomer
from stretto.joined.protocol.sync import SyncMode, choose_sync_mode

_NEAR: Final = 2
"""A script is admitted if it has at most this number of intervals left to fast-forward."""


class SharedSteps:
    """The :class:`~stretto.joined.protocol.divisions.interface.Division` into micro-batches, slices or turns."""

    has_shards = False
    reassigns_work = True
    fast_forwards = True
    allows_all_reduce = True
    allows_short_intervals = True

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self.name = config.division
        self.shrinks_batches = config.division == SLICES
        self.has_only_turns = config.division == TURNS
        self.option = "turns" if config.division == TURNS else "steps"
        self.activity = "take turns" if config.division == TURNS else "share their steps"

    def describe(self, first: Report) -> descriptions.Introduction:
        if self.name == TURNS:
            return descriptions.describe_turns(first)
        if self.shrinks_batches:
            return descriptions.describe_slices(first)
        return descriptions.describe_micro_batches(first)

    def check_resume(self, participants: Sequence[Participant]) -> str | None:
        return None

    def check_resize(self, machines: int) -> None:
        """Accept any number of machines."""

    def count_steps_alike(self, machine: int, other: int) -> bool:
        return True

    def sync_mode(self, state: RunState) -> SyncMode:
        return choose_sync_mode(
            self._config, state, allows_all_reduce=self.allows_all_reduce, allows_short=self.allows_short_intervals
        )

    def check_updates(self, state: RunState, statuses: Sequence[Status]) -> None:
        """Accept equal updates, which all-reduces produce."""

    def count_machines(self, state: RunState, statuses: Sequence[Status]) -> int:
        if not state.round:
            return self._config.machines
        numbers = [status.machine + 1 for status in statuses if status.machine is not None]
        return max(state.sharing.machines, len(statuses), *numbers)

    def select(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]
    ) -> list[Participant]:
        # A script waits while it is ahead of the run, or while the run does not need one that cannot catch up.
        active = {status.machine for status in statuses if is_active(status, state)}
        placed = [one for one in participants if can_catch_up(one.report, one.global_step, state)]
        if not active:
            candidates = placed or list(participants)
            is_exact = state.round and self.sync_mode(state).is_synchronous
            return _leave_out_ahead(state, statuses, candidates) if is_exact else candidates
        front = max((one.global_step for one in participants if one.machine in active), default=None)
        if front is not None:
            return [one for one in placed if one.global_step <= front]
        is_ending = any(status.machine in active and status.state != "finished" for status in statuses)
        return [] if is_ending else placed

    def find_misfit(self, state: RunState, one: Participant) -> str | None:
        shape = one.report.data.recipe.shape
        if not one.report.is_first or shape == self._config.shape:
            return data_checks.find_other_data(state, one)
        return (
            f"the run has {self._config.shape}, and machine {one.machine} has {shape}. Make them equal, and start it "
            "again"
        )

    def needs_probe(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> bool:
        active = [one for one in participants if one.machine in _find_active(state, statuses, participants)]
        return bool(active) and RoundDecider(self._config, statuses, active).needs_probe(state)

    def prepare(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> RunState:
        first = participants[0]
        machines = _find_active(state, statuses, participants)
        active = [one for one in participants if one.machine in machines]
        data_checks.check_data([one for one in active if one.machine not in state.sharing.returned], state)
        if not (state.round and can_catch_up(first.report, first.global_step, state)):
            state = self._count_from(state, first)
        sharing = replace(state.sharing, machines=self._config.machines)
        if active:
            is_synchronous = self.sync_mode(state).is_synchronous
            is_lone = state.use.is_undivided and len(active) == 1
            sharing = step_tally.compare_orders(sharing, active, is_synchronous=is_synchronous, is_lone=is_lone)
        if data_checks.have_tolerated_differences(state, participants):
            sharing = replace(sharing, had_other_data=True)
        recipe = first.report.data.recipe
        skips_batches = bool(recipe.framework) and recipe.micro_batches > 1 and not recipe.counts_steps
        sharing = replace(sharing, has_own_loop=not recipe.counts_steps, skips_batches=skips_batches)
        were_whole = not state.round or (sharing.has_whole_metrics and sharing.turns_since is None)
        sharing = replace(sharing, has_whole_metrics=were_whole and all(map(_has_whole_metrics, participants)))
        last_step = recipe.last_step or recipe.steps or None
        state = events.update(state, sharing=sharing, last_step=last_step)
        if active:
            return RoundDecider(self._config, statuses, active).review(state)
        if _is_finished(statuses, state, state.global_step):
            return state
        return self._leave_out_absent(self._continue_turns(state), participants)

    def _continue_turns(self, state: RunState) -> RunState:
        """All scripts are new. A saved run knows only by its assignments that it takes turns."""
        sharing = broken_cycles.drop_cycle(state.sharing, state.global_step)
        if TURN_TAKING in self._config.disabled_shortcuts or self._config.keeps_training:
            sharing = broken_cycles.drop_turns(sharing)
        is_unsliced = self._config.keeps_training and state.sharing.has_turns and self.name != BATCHES
        use = replace(state.use, takes_turns=sharing.has_turns, needs_timing=is_unsliced and state.use.trainer is None)
        return events.update(state, sharing=sharing, use=use)

    def _leave_out_absent(self, state: RunState, participants: Sequence[Participant]) -> RunState:
        """After all scripts have restarted, give the next steps to one of them if an assigned machine is absent."""
        assignments = state.sharing.assignments
        start = state.global_step + 1
        coming = assignments[assignments.index(assignment_at(assignments, start)) :]
        present = {one.machine for one in participants}
        if not (state.round and self._config.keeps_training) or all(one.workers <= present for one in coming):
            return state
        to_one = dataclasses.replace(Assignment.to_one(participants[0].machine, self._config.machines), start=start)
        earlier = (one for one in assignments if one.start < start)
        return events.update(state, sharing=replace(state.sharing, assignments=(*earlier, to_one)))

    def _count_from(self, state: RunState, first: Participant) -> RunState:
        """Begin the count of the steps with this script's."""
        begun = first.global_step - first.report.steps if first.report.has_loaded_state else 0
        assignment = Assignment(0, self._config.first_fractions)
        if state.use.trainer is not None:
            assignment = Assignment.to_one(state.use.trainer, self._config.machines)
        sharing = Sharing(
            assignments=(assignment,),
            first=begun - (state.global_step - state.sharing.first),
            settled=dict.fromkeys(range(self._config.machines), begun),
            missed=state.sharing.missed,
            origin=origin_of(first.report.initial_checksums),
            had_other_data=state.round > 0,
            turns_since=state.sharing.turns_since,
            has_paired_batches=state.sharing.has_paired_batches,
        )
        return events.restart_count(state, sharing)

    def plan(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], new: NewSlots
    ) -> Plan:
        is_managed = self.sync_mode(state).is_managed
        plan = plan_round(state, self._config, participants, new, aligns_rates=is_managed, counts_repeated_steps=False)
        global_step = plan.state.global_step

        # The active replicas have trained up to this round. Of those that are ready, the assigned ones train after it.
        active = _find_active(state, statuses, participants)
        ready = _find_ready(state, statuses, plan, active)
        is_released = any(status.is_released for status in statuses)
        reached = state.find_next_round(global_step) if is_released else global_step
        assigner = Assigner(self._config, state, participants, ready, active, self.sync_mode(state).is_synchronous)
        sharing = assigner.assign(global_step, reached) if ready else state.sharing
        assigned = {one.machine for one in ready if _has_work(sharing, one.machine, global_step, active)}
        admitted = frozenset(assigned - active)

        if data := next((one.report.data for one in participants if one.machine in active), None):
            sharing = replace(sharing, pending_steps=broken_cycles.count_pending(plan.state, data))
        if admitted:
            calls = max((one.report.optimizer_calls for one in participants if one.machine in active), default=0)
            sharing = replace(sharing, returned=sharing.returned | admitted, calls_before_admission=calls)
        sharing = _note_estimates(sharing, participants, has_admitted=bool(admitted))
        sharing = replace(sharing, whole_until=max(sharing.whole_until, assigner.find_whole_until()))
        if plan.needs_full_sync:
            sharing = replace(sharing, last_full_sync=global_step)
        done = find_done(statuses)
        transitions = _find_transitions(plan, ready, assigned, done)
        after = events.note_progress(plan.state, _reset_lags(plan.state, transitions, active))
        after = events.change_replicas(after, transitions)
        leader = _choose_leader(state, self._config, active, assigned, done)
        use = self._update_use(state, sharing, ready, assigned, has_admitted=bool(admitted))
        plan = plan.with_state(events.update(after, leader=leader, sharing=sharing, use=use))
        weights = self._weigh(state, plan, sorted(active & plan.weights.keys()))
        return dataclasses.replace(
            plan,
            steps=-(-plan.steps * state.sharing.most_turns // state.sharing.cycle_length),
            weights=weights,
            written={machine: tensors for machine, tensors in plan.written.items() if machine in weights},
            is_full=assigned != active,
            admitted=admitted,
            has_outer_step=len(weights) > 1,
        )

    def _update_use(
        self, state: RunState, sharing: Sharing, ready: Sequence[Participant], assigned: set[int], *, has_admitted: bool
    ) -> MachineUse:
        """Return the phase that follows from the new assignment."""
        use = state.use
        newest = sharing.assignments[-1]
        is_undivided = use.is_undivided and (newest.is_whole or len(newest.workers) == 1)
        use = replace(use, is_undivided=is_undivided, is_apart=use.is_apart and not has_admitted)
        # Only an all-reduce counts what the slices that are already loaded lack after a loss.
        has_loaded_slices = any(newest.start > one.global_step + 1 for one in ready if one.machine == use.chosen)
        if assigned == {use.chosen} and self.sync_mode(state).is_synchronous and not has_loaded_slices:
            return replace(use, trainer=use.chosen, has_trained=True, chosen=None)
        # A spare that has caught up and gets no work is stopped again, unless the next round would call it back.
        if assigned == {use.trainer} and (self._config.may_train_alone or len(ready) == 1):
            wants_all = has_admitted and self._config.machines > 1 and self._config.options.divide != "auto"
            return replace(use, has_trained=True, calls_spares=(use.calls_spares or wants_all) and len(ready) == 1)
        return replace(use, trainer=None, has_trained=False, calls_spares=False) if assigned else use

    def _weigh(self, state: RunState, plan: Plan, machines: Sequence[int]) -> dict[int, float]:
        """Return how much work each update has. After all-reduces, each has all of it."""
        if self.sync_mode(state).is_synchronous:
            return dict.fromkeys(machines, 1.0)
        weights = {}
        begun = plan.state.global_step - plan.steps
        for machine in machines:
            unsent_after = min(begun, state.sharing.settled.get(machine, begun))
            if work := state.sharing.work(machine, unsent_after, plan.state.global_step):
                weights[machine] = work
        return weights

    def find_short(self, plan: Plan) -> dict[int, int]:
        # Without a framework's count, a script that has left out a step ends an epoch at a lower number.
        active = [one for one in plan.participants if one.machine in plan.weights]
        end = max((one.global_step for one in active if one.report.needs_full_sync), default=None)
        if end is None or plan.written:
            return {}
        active = [one for one in active if not one.report.new]
        if all(one.report.data.recipe.counts_steps for one in active):
            return {one.machine: end - one.global_step for one in active if one.global_step < end}
        short = [one for one in active if not one.report.needs_full_sync]
        return {one.machine: max(0, end - one.global_step) + FIRST_STEPS for one in short}

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        state = commit(plan, fragments, count, survivors)
        return events.update(state, sharing=step_tally.settle(state, plan, survivors))

    def find_factor(self, state: RunState, plan: Plan) -> float:
        if self._has_local_turns(state) and self._config.options.strategy is None:
            return rates.default_factor(state, [*filter(None, state.sharing.assignments[-1].turns)])
        return rates.factor_for_mean(len(plan.weights), state.agreement) if state.cadence.is_short else 1.0

    def _has_local_turns(self, state: RunState) -> bool:
        """Return whether each machine makes fewer updates than the script, as it does with divided epochs."""
        return state.sharing.has_turns and not self.sync_mode(state).is_synchronous

    def measure_speeds(self, participants: Sequence[Participant]) -> Mapping[int, float]:
        return {}

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        """Tell a script what to train next, or how far to fast-forward."""
        sharing = state.sharing
        lag = max(0, state.global_step - order.global_step)
        use = state.use
        if state.of(machine).is_behind:
            # It stops at the run's step, so that it never ends before the run.
            steps = max(1, lag)
            until = order.global_step + steps
            return Resume(
                steps,
                order.global_step,
                assignments=sharing.assignments,
                whole_until=sharing.whole_until,
                fast_forward_until=until,
                is_active=False,
                is_alone=machine == use.trainer,
                is_undivided=use.is_undivided,
                turns_since=sharing.turns_since,
            )
        # A replica that was just admitted has the weights of a step that its script has yet to reach.
        settled = sharing.settled.get(machine, 0)
        epoch, seed = sharing.seeds.get(machine, (0, None))
        until = sharing.end_of_cycle(order.global_step + (order.steps or 0) + lag)
        return dataclasses.replace(
            order,
            steps=until - order.global_step,
            shortening=rates.shortening_of(state.factor) if self._has_local_turns(state) else order.shortening,
            turns_since=sharing.turns_since,
            measures_noise=use.decision.needs_noise,
            assignments=sharing.assignments,
            whole_until=sharing.whole_until,
            fast_forward_until=settled if settled > order.global_step else 0,
            calls_before_admission=sharing.calls_before_admission,
            last_full_sync=sharing.last_full_sync,
            all_reduces=self.sync_mode(state).is_synchronous,
            is_alone=not use.exchanges,
            is_undivided=use.is_undivided,
            data=None if seed is None else DataOrder(epoch=epoch, seed=seed),
        )

    def find_idle(self, plan: Plan) -> set[int]:
        return {one.machine for one in plan.participants} - plan.weights.keys()

    def list_warnings(self, state: RunState, statuses: Sequence[Status]) -> list[str]:
        return [
            f"the script of machine {s.name} cannot catch up, because it has loaded weights without the state "
            "of their optimizer, which tells the step. The others train without it"
            for s in statuses
            if s.report and not s.report.finished_process and not can_catch_up(s.report, s.global_step, state)
        ]

    def predict_workload(self, recipe: Recipe) -> Workload | None:
        return Workload(*find_workloads(recipe, self.name, self._config.machines))

    def tally(self, statuses: Sequence[Status], state: RunState) -> step_tally.StepTally:
        return step_tally.count(find_final(statuses, state), state, is_synchronous=self.sync_mode(state).is_synchronous)

    def measure_extent(self, state: RunState) -> Extent:
        sharing = state.sharing
        trained = round((state.global_step - sharing.first - sharing.missed) * (sharing.samples or 1))
        return Extent("samples" if sharing.samples else "steps", max(0, trained), sharing.epoch)

    def measure_pace(self, state: RunState, report: Report) -> Pace:
        if (work := report.work) is None or not work.seconds:
            return Pace(None, None)
        units = state.sharing.samples or 1
        alone = min(state.use.times.whole.values(), default=0.0) or step_times.add_micro_batches(report)
        return Pace(units * work.fraction / work.seconds, units / alone if alone else None)

    def fraction_of(self, state: RunState, machine: int) -> float:
        assignments = state.sharing.assignments or (Assignment(0, self._config.first_fractions),)
        return assignment_at(assignments, state.global_step + 1).fraction_of(machine)


def _leave_out_ahead(
    state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]
) -> list[Participant]:
    """Return the new scripts that can continue the run's weights. One that has loaded a later checkpoint must wait.

    It would skip the steps in between.

    Raises:
        DataError: all must wait, and a replay has written their checkpoints.
    """
    ahead = [one for one in participants if is_ahead(one, state)]
    others = [one for one in participants if one not in ahead]
    usable = others or [one for one in ahead if not one.report.has_replayed_checkpoint]
    if ahead and not (usable or find_awaited(statuses, state)):
        raise DataError(
            "all scripts that had the latest weights were lost, and the run's last copy ends after step "
            f"{state.global_step:,}. The script of machine {ahead[0].machine} loads a later checkpoint, which was "
            "written during a replay, with the weights of another step. The save stays. Delete that checkpoint, and "
            "add --resume"
        )
    return usable


def _is_finished(statuses: Sequence[Status], state: RunState, global_step: int) -> bool:
    """Return whether a script has trained up to this step, and has ended well. Then no other one takes its place."""
    finished = (status for status in statuses if status.state == "finished" and status.global_step >= global_step)
    return any(not state.of(status.machine).is_behind for status in finished)


def _find_active(state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> set[int]:
    if state.round:
        return {s.machine for s in statuses if s.machine is not None and s.report and is_active(s, state)}
    return {one.machine for one in participants if one.global_step == participants[0].global_step}


def _find_ready(state: RunState, statuses: Sequence[Status], plan: Plan, active: set[int]) -> list[Participant]:
    """Return the replicas that could train the next steps: the active ones, and those that have almost caught up."""
    global_step = plan.state.global_step
    if not active and _is_finished(statuses, state, global_step):
        return []
    if active and not _can_admit(state, statuses, plan):
        return [one for one in plan.participants if one.machine in active]
    max_lag = _NEAR * max(MIN_INTERVAL, plan.steps)
    earliest = max(global_step - max_lag, find_first_step(state, global_step))
    if state.sharing.has_own_loop or not active:
        # A script can take only the state of optimizers that it has. If no other trains, it must come all the way.
        since = (one.report.optimizers_since for one in plan.participants if one.machine in active)
        earliest = max(earliest, max(since, default=global_step))
    near = {one.machine for one in plan.participants if one.global_step >= earliest}
    if active:
        near -= {one.machine for one in plan.participants if _has_loaded_own_work(state, one, global_step)}
    return [one for one in plan.participants if one.machine in active | near]


def _has_loaded_own_work(state: RunState, one: Participant, global_step: int) -> bool:
    """A restarted script may have cut batches before it knew the part that its machine still has in them.

    It also lacks the earlier batches of a cycle that has begun.
    """
    loaded = max(one.global_step + one.report.data.read_ahead, state.sharing.end_of_cycle(global_step))
    return loaded > global_step and state.sharing.work(one.machine, global_step, loaded) > 0


def _can_admit(state: RunState, statuses: Sequence[Status], plan: Plan) -> bool:
    """Return whether a replica can join the active ones in this round."""
    if has_newcomer(statuses):
        return False  # A round that lets a new machine process in ends before any optimizer state could be copied.
    if any(one.report.is_unannounced for one in plan.participants):
        return False  # The scripts have moved on since their step, and may have dropped their optimizers.
    # A further optimizer repeats the full sync of a step. An admitted script continues from the first one.
    return not state.sharing.has_own_loop or state.sharing.last_full_sync != plan.state.global_step


def _has_work(sharing: Sharing, machine: int, global_step: int, active: set[int]) -> bool:
    """Return whether the newest assignment includes a machine. An active one also finishes the earlier assignments."""
    start = max(global_step + 1, sharing.assignments[-1].start)
    return sharing.work(machine, global_step if machine in active else start - 1, start) > 0


def _find_transitions(
    plan: Plan, ready: Sequence[Participant], assigned: set[int], done: set[int | None]
) -> dict[int, ReplicaEvent]:
    """Return what this round means for each replica. Each group is a subset of the one before it."""
    transitions = {machine: ReplicaEvent.MISSED_STEP for machine in plan.state.replicas if machine not in done}
    transitions |= {one.machine: ReplicaEvent.REPORTED_BEHIND for one in plan.participants}
    transitions |= {one.machine: ReplicaEvent.NOT_NEEDED for one in ready}
    return transitions | dict.fromkeys(assigned, ReplicaEvent.ADMITTED)


def _reset_lags(
    state: RunState, transitions: Mapping[int, ReplicaEvent], active: set[int]
) -> dict[int, ReplicaProgress]:
    # An admitted script will be at the run's step when it trains, so its own schedule has the right rates.
    replicas = {}
    for machine, event in transitions.items():
        own = state.of(machine)
        if event is ReplicaEvent.ADMITTED:
            own = own if machine in active else replace(own, admitted_at=state.global_step)
            replicas[machine] = replace(own, missed=0, warm_up=0, follows_rates=own.follows_rates and machine in active)
        else:
            replicas[machine] = replace(own, missed=1)
    return replicas


def _choose_leader(
    state: RunState, config: RunConfig, active: set[int], assigned: set[int], done: set[int | None]
) -> int | None:
    """Keep the leader if it has work or is done. Otherwise choose the replica with the longest history."""
    if state.leader in assigned | done:
        return state.leader
    return min(assigned, key=lambda m: (m not in active, seniority(m, state, config)), default=None)


def _note_estimates(sharing: Sharing, participants: Sequence[Participant], *, has_admitted: bool) -> Sharing:
    """Record whether the scripts' metrics are estimates.

    Call it after a round has chosen the division, so that the run can still discard the steps that it has shared.
    """
    found = [one.report.data for one in participants]
    clauses = [sharing.lasting_estimates, *(data.lasting_estimates for data in found)]
    lacks_sums = has_admitted and any(data.has_late_sums for data in found)
    return replace(
        sharing,
        lasting_estimates=next(filter(None, clauses), ""),
        has_whole_metrics=sharing.has_whole_metrics and not lacks_sums,
    )


def _has_whole_metrics(participant: Participant) -> bool:
    data = participant.report.data
    is_followed = data.recipe.is_filled if data.division == SLICES else data.recipe.micro_batches > 1
    return is_followed and not (data.recipe.framework or data.recipe.ranks > 1 or data.has_estimates)
