"""What the rounds ask of the way in which the work is divided."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from stretto.hooks.messages import Resume
from stretto.joined.protocol.divisions.step_tally import StepTally
from stretto.joined.protocol.divisions.tally import EpochTally
from stretto.joined.protocol.plan import NewSlots, Plan
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Participant, Report, Status


class Extent(NamedTuple):
    """How much the run has trained. What is not known is None."""

    unit: str
    trained: int | None
    epoch: float | None


class Pace(NamedTuple):
    """The units that a machine trains in a second, and those that it would train alone. What is not known is None."""

    joined: float | None
    alone: float | None


class Division(Protocol):
    """Has no state but that of the run, so all machines get the same answers.

    Attributes:
        has_shards: whether each script reads only its own shard of the data, and so has shorter epochs.
    """

    has_shards: bool

    def count_machines(self, state: RunState, statuses: Sequence[Status]) -> int:
        """Return how many machines run the command."""

    def select(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]
    ) -> list[Participant]:
        """Return the waiting scripts that take part in the next round. The others keep waiting."""

    def find_misfit(self, state: RunState, one: Participant) -> str | None:
        """Return the error of a script that cannot take part in this division; None if it can."""

    def prepare(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> RunState:
        """Check the scripts' data, and return the state from which a round is planned."""

    def plan(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], new: NewSlots
    ) -> Plan:
        """Return the plan of a round, before the updates are known."""

    def find_short(self, plan: Plan) -> dict[int, int]:
        """Return the scripts that must reach the end at which another one waits, with the steps that they get."""

    def commit(self, plan: Plan, fragments: range, count: int, survivors: Collection[int | None]) -> RunState:
        """Return the state after the round. See :func:`stretto.joined.protocol.plan.commit`."""

    def find_factor(self, state: RunState, plan: Plan) -> float:
        """Return the default factor on the learning rates of the next steps."""

    def measure_speeds(self, participants: Sequence[Participant]) -> Mapping[int, float]:
        """Return the speeds by which a later run should divide its work; nothing if there are none."""

    def complete(self, order: Resume, state: RunState, machine: int) -> Resume:
        """Return the order with what this machine's script is to train."""

    def tally(self, statuses: Sequence[Status], state: RunState) -> EpochTally | StepTally:
        """Count how much of the data the final model has."""

    def measure_extent(self, state: RunState) -> Extent: ...

    def measure_pace(self, state: RunState, report: Report) -> Pace: ...

    def fraction_of(self, state: RunState, machine: int) -> float:
        """Return a machine's part of the work, from 0 to 1."""
