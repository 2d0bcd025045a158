"""The interface of a division, as the protocol, the saved run and the forecast use it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from stretto.hooks.messages.rounds import Resume
from stretto.hooks.shared.recipes import Recipe
from stretto.joined.protocol.divisions.descriptions import Introduction
from stretto.joined.protocol.divisions.step_tally import StepTally
from stretto.joined.protocol.divisions.tally import EpochTally
from stretto.joined.protocol.plan import NewSlots, Plan
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Participant, Report, Status
from stretto.joined.protocol.sync import SyncMode


class Extent(NamedTuple):
    """How much the run has trained. What is not known is None."""

    unit: str
    trained: int | None
    epoch: float | None


class Pace(NamedTuple):
    """The units that a machine trains in a second, and those that it would train alone. What is not known is None."""

    joined: float | None
    alone: float | None


class Workload(NamedTuple):
    """The largest fraction of a step that one of several equal machines computes: on average, and in a single step."""

    on_average: float
    at_most: float


class Division(Protocol):
    """One way to divide the work of a training among machines.

    It has no state but that of the run, so all machines get the same answers.

    Attributes:
        name: its name in messages between processes, in saved runs and in the forecast.
        option: the value of ``--divide`` that asks for it.
        activity: what the scripts do, to follow "to" in a sentence.
        has_shards: whether each script reads only its own shard of the data, and so has shorter epochs.
        reassigns_work: whether the others take over the work of a machine that is slow or lost.
        fast_forwards: whether a restarted script runs through the finished steps, and then adopts the run's history.
        shrinks_batches: whether the model gets smaller batches than the script has asked for.
        has_only_turns: whether shared steps are ruled out, so that the machines take turns or one trains alone.
        allows_all_reduce: whether the machines may all-reduce their gradients in each step.
        allows_short_intervals: whether local steps may be averaged too often for an outer step.
    """

    name: str
    option: str
    activity: str
    has_shards: bool
    reassigns_work: bool
    fast_forwards: bool
    shrinks_batches: bool
    has_only_turns: bool
    allows_all_reduce: bool
    allows_short_intervals: bool

    # Starting and resuming

    def describe(self, first: Report) -> Introduction:
        """Return the words that introduce this division for such a script."""

    def check_resume(self, participants: Sequence[Participant]) -> str | None:
        """Raise UsageError if the scripts cannot continue their checkpoints. Return a warning if that is not known."""

    def check_resize(self, machines: int) -> None:
        """Raise UsageError if the saved run cannot continue on this number of machines."""

    def count_steps_alike(self, machine: int, other: int) -> bool:
        """Return whether two machines count their steps alike, so that one can use the checkpoints of the other."""

    # Rounds

    def sync_mode(self, state: RunState) -> SyncMode:
        """Return the mode of the steps that follow this state."""

    def check_updates(self, state: RunState, statuses: Sequence[Status]) -> None:
        """Raise Disagreement if the updates of the machines show that the work is not divided."""

    def count_machines(self, state: RunState, statuses: Sequence[Status]) -> int:
        """Return how many machines run the command."""

    def select(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]
    ) -> list[Participant]:
        """Return the waiting scripts that take part in the next round. The others keep waiting."""

    def find_misfit(self, state: RunState, one: Participant) -> str | None:
        """Return the error of a script that cannot take part in this division; None if it can."""

    def needs_probe(self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant]) -> bool:
        """Return whether the link is probed before this round."""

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

    # Reports and forecasts

    def find_idle(self, plan: Plan) -> set[int]:
        """Return the machines whose scripts have come to this round without work, as while they fast-forward."""

    def list_warnings(self, state: RunState, statuses: Sequence[Status]) -> list[str]:
        """Return a line for each script that cannot get work, or has left work which no other one will do."""

    def predict_workload(self, recipe: Recipe) -> Workload | None:
        """Return how much of a step the busiest machine would compute; None if each makes whole steps."""

    def tally(self, statuses: Sequence[Status], state: RunState) -> EpochTally | StepTally:
        """Count how much of the data the final model has."""

    def measure_extent(self, state: RunState) -> Extent:
        """Return how much the run has trained."""

    def measure_pace(self, state: RunState, report: Report) -> Pace:
        """Return how fast the script of this report trains."""

    def fraction_of(self, state: RunState, machine: int) -> float:
        """Return a machine's part of the work, from 0 to 1."""
