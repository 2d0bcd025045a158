"""Each machine trains a fixed share of each epoch, so its script makes fewer steps than alone."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from stretto.hooks.messages import Resume
from stretto.joined.protocol import data_checks, equal_inputs, ledger, rates
from stretto.joined.protocol.attendance import find_final
from stretto.joined.protocol.divisions import paces, tally
from stretto.joined.protocol.plan import NewSlots, Plan, commit, plan_round
from stretto.joined.protocol.run_state import Record, RunState
from stretto.joined.protocol.status import RUNNING, Status, Training, furthest_first


class EpochShares:
    """Implements :class:`~stretto.joined.protocol.divisions.interface.Division`."""

    def __init__(self, record: Record) -> None:
        self._record = record

    def prepare(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training]) -> RunState:
        state = paces.set_paces(state, training)
        data_checks.check_data(furthest_first(training, state), state)
        inputs = equal_inputs.compare(state.inputs, {one.machine: one.report.data for one in training})
        running = {status.machine for status in statuses if status.state in RUNNING}
        vacant = frozenset(range(self._record.machines)) - running
        return replace(state, inputs=inputs, data=replace(state.data, vacant=vacant))

    def plan(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training], new: NewSlots) -> Plan:
        return plan_round(state, self._record, training, new)

    def find_short(self, plan: Plan) -> dict[int, int]:
        return paces.find_short(plan, self._record)

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        reports = {one.machine: one.report for one in plan.training if one.machine in survivors}
        started = {m: [checksum for _, checksum in report.new] for m, report in reports.items() if report.is_first}
        readings = {machine: report.data.reading for machine, report in reports.items()}
        data = ledger.commit(plan.state.data, readings, started, plan.weights)
        state = replace(commit(plan, fragments, count, survivors), data=data)
        return paces.slow_down(state, self._record, plan.training) if self._record.is_default else state

    def find_factor(self, state: RunState, plan: Plan) -> float:
        if not rates.has_default_factor(self._record.options, is_divided=plan.training[0].report.data.is_divided):
            return 1.0
        return rates.default_factor(state, [*map(self._record.share_of, plan.weights)])

    def measure_speeds(self, training: Sequence[Training]) -> Mapping[int, float]:
        return paces.measure_speeds(self._record, training)

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        data, shortfall = ledger.order_for(state.data, machine), ledger.shortfall_for(state.data, machine)
        return dataclasses.replace(order, data=data, shortfall=shortfall)

    def describe(self, statuses: Sequence[Status], state: RunState) -> str:
        final, record = find_final(statuses, state), self._record
        included = ((final and final.state_of_script) or state).data
        level = [status for status in statuses if status is final or not state.of(status.machine).missed]
        finished = [status.machine for status in level if status.state == "finished" and status.machine is not None]
        parts = [*map(record.share_of, range(record.machines))]
        line = tally.describe(included, parts, finished, has_own_data=record.options.data == "own")
        return f"{line}; at first, the machines trained the same batches" if state.inputs.was_equal else line
