"""Each machine trains a fixed shard of each epoch, so its script makes fewer steps than alone."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from stretto.errors import UsageError
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.shared.recipes import EPOCHS, Recipe
from stretto.joined.protocol import agreement, data_checks, equal_inputs, events, ledger, rates
from stretto.joined.protocol.attendance import find_final
from stretto.joined.protocol.divisions import descriptions, paces, tally
from stretto.joined.protocol.divisions.interface import Extent, Pace, Workload
from stretto.joined.protocol.divisions.tally import EpochTally
from stretto.joined.protocol.plan import NewSlots, Plan, commit, plan_round
from stretto.joined.protocol.replicas import ReplicaEvent
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import RUNNING, Participant, Report, Status, furthest_first
from stretto.joined.protocol.sync import SyncMode, choose_sync_mode


class DividedEpochs:
    """The :class:`~stretto.joined.protocol.divisions.interface.Division` that gives each machine a shard of data."""

    name = EPOCHS
    option = "epochs"
    has_only_turns = False
    activity = "divide their epochs"
    has_shards = True
    reassigns_work = False
    fast_forwards = False
    shrinks_batches = False
    allows_short_intervals = False

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        # It also stands in until the division is settled. Scripts that share their steps all-reduce from the first one.
        self.allows_all_reduce = (config.division or config.options.divide) != EPOCHS

    def describe(self, first: Report) -> descriptions.Introduction:
        return descriptions.describe_epochs(first, self._config)

    def check_resume(self, participants: Sequence[Participant]) -> str | None:
        return data_checks.check_resume(participants, self._config.machines)

    def check_resize(self, machines: int) -> None:
        if machines != self._config.machines:
            raise UsageError(
                f"the saved run has divided its epochs among {self._config.machines} machines, and continues only "
                "with that number. With --min-machines, fewer of them may begin"
            )

    def count_steps_alike(self, machine: int, other: int) -> bool:
        return self._config.share_of(machine) == self._config.share_of(other)

    def sync_mode(self, state: RunState) -> SyncMode:
        return choose_sync_mode(
            self._config, state, allows_all_reduce=self.allows_all_reduce, allows_short=self.allows_short_intervals
        )

    def check_updates(self, state: RunState, statuses: Sequence[Status]) -> None:
        if state.intervals <= agreement.FIRST_INTERVALS:
            data_checks.check_updates(statuses)

    def count_machines(self, state: RunState, statuses: Sequence[Status]) -> int:
        return self._config.machines

    def select(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]
    ) -> list[Participant]:
        return list(participants)

    def find_misfit(self, state: RunState, one: Participant) -> str | None:
        # A script that has loaded its generators may have drawn other data, which does no harm here.
        return None if one.report.has_loaded_state else data_checks.find_other_data(state, one)

    def needs_probe(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> bool:
        return False

    def prepare(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> RunState:
        state = paces.set_paces(state, participants)
        data_checks.check_data(furthest_first(participants, state), state)
        inputs = equal_inputs.compare(state.inputs, {one.machine: one.report.data for one in participants})
        running = {status.machine for status in statuses if status.state in RUNNING}
        last_step = participants[0].report.data.recipe.last_step
        vacant = frozenset(range(self._config.machines)) - running
        data = replace(state.data, vacant=vacant)
        return events.update(state, inputs=inputs, data=data, last_step=last_step)

    def plan(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], new: NewSlots
    ) -> Plan:
        mode = self.sync_mode(state)
        plan = plan_round(state, self._config, participants, new, aligns_rates=mode.is_managed)
        admissions = {one.machine: ReplicaEvent.ADMITTED for one in participants}
        return plan.with_state(events.change_replicas(plan.state, admissions))

    def find_short(self, plan: Plan) -> dict[int, int]:
        return paces.find_short(plan, self._config)

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        reports = {one.machine: one.report for one in plan.participants if one.machine in survivors}
        started = {m: report.initial_checksums for m, report in reports.items() if report.is_first}
        readings = {machine: report.data.reading for machine, report in reports.items()}
        data = ledger.commit(plan.state.data, readings, started, plan.weights)
        state = events.update(commit(plan, fragments, count, survivors), data=data)
        if self.sync_mode(state).is_managed:
            return paces.slow_down(state, self._config, plan.participants)
        return state

    def find_factor(self, state: RunState, plan: Plan) -> float:
        data = plan.participants[0].report.data
        if state.last_step or not rates.has_default_factor(self._config.options, is_divided=data.is_divided):
            return 1.0
        return rates.default_factor(state, [*map(self._config.share_of, plan.weights)], data.max_shortening)

    def measure_speeds(self, participants: Sequence[Participant]) -> Mapping[int, float]:
        return paces.measure_speeds(self._config, participants)

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        data = ledger.order_for(state.data, machine)
        shortfall = ledger.shortfall_for(state.data, machine)
        return dataclasses.replace(order, data=data, shortfall=shortfall, shortening=rates.shortening_of(state.factor))

    def find_idle(self, plan: Plan) -> set[int]:
        return set()

    def list_warnings(self, state: RunState, statuses: Sequence[Status]) -> list[str]:
        finished = (s for s in statuses if s.state == "finished" and s.machine != state.leader)
        return [
            f"the script of machine {s.name} has ended early, after step {s.global_step:,}. The others "
            "go on without its shard of the data"
            for s in finished
            if 0 < state.of(s.machine).round < state.of(state.leader).round and not _is_trained(s, state)
        ]

    def predict_workload(self, recipe: Recipe) -> Workload | None:
        return None

    def tally(self, statuses: Sequence[Status], state: RunState) -> EpochTally:
        final = find_final(statuses, state)
        included = state.data
        if final is not None and final.state_of_script is not None:
            included = final.state_of_script.data
        if included.first is None:
            return EpochTally(None)
        on_time = [status for status in statuses if status is final or not state.of(status.machine).missed]
        finished = [status.machine for status in on_time if status.state == "finished" and status.machine is not None]
        samples = tally.count(included, self._config.all_shares, finished)
        return EpochTally(included.first, samples, tally.is_exact(included, self._config.machines, samples))

    def measure_extent(self, state: RunState) -> Extent:
        if state.data.first is None:
            return Extent("steps", None, None)
        shares = state.data.shards.values()
        epochs = (one.mark.epoch + one.mark.position / one.size for one in shares if one.mark and one.size)
        return Extent(state.data.first.unit, sum(share.trained for share in shares), max(epochs, default=None))

    def measure_pace(self, state: RunState, report: Report) -> Pace:
        reading = report.data.reading
        speed = (reading.trained / report.effort.steps if reading else 1.0) / report.step_seconds
        without_hooks = report.step_seconds - report.overhead.step
        return Pace(speed, speed * report.step_seconds / without_hooks if without_hooks > 0 else speed)

    def fraction_of(self, state: RunState, machine: int) -> float:
        return self._config.share_of(machine) / sum(self._config.all_shares)


def _is_trained(status: Status, state: RunState) -> bool:
    """Return whether the share of a machine is trained to the end of the leader's epoch."""
    own, leading = (None if m is None else state.data.shards.get(m) for m in (status.machine, state.leader))
    return bool(
        own and own.mark and own.size and leading and leading.mark and own.mark >= (leading.mark.epoch, own.size)
    )
