"""What the rounds ask of the way in which the work is divided."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from stretto.hooks.messages import Resume
from stretto.joined.protocol.plan import NewSlots, Plan
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status, Training


class Division(Protocol):
    """Has no state but that of the run, so all machines get the same answers."""

    def prepare(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training]) -> RunState:
        """Check the scripts' data, and return the state from which a round is planned."""

    def plan(self, state: RunState, statuses: Sequence[Status], training: Sequence[Training], new: NewSlots) -> Plan:
        """Return the plan of a round, before the updates are known."""

    def find_short(self, plan: Plan) -> dict[int, int]:
        """Return the scripts that must reach the end at which another one waits, with the steps that they get."""

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        """Return the state after the round. See :func:`stretto.joined.protocol.plan.commit`."""

    def find_factor(self, state: RunState, plan: Plan) -> float:
        """Return the default factor on the learning rates of the next steps."""

    def measure_speeds(self, training: Sequence[Training]) -> Mapping[int, float]:
        """Return the speeds by which a later run should divide its work; nothing if there are none."""

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        """Return the order with what this machine's script is to train."""

    def describe(self, statuses: Sequence[Status], state: RunState) -> str:
        """Return the last line about the data."""
