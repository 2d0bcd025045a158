"""What machines tell each other before each round. Fields with their default value do not travel."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from msgspec import Struct

from stretto.hooks.messages.data import DataState
from stretto.hooks.messages.gradients import AppliedSums, Gradients
from stretto.hooks.messages.leader import Question
from stretto.hooks.messages.rounds import Rates, StepParts, Work
from stretto.hooks.shared.first_steps import Mismatch
from stretto.hooks.shared.reasons import Reason
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import RunState

type State = Literal["spare", "starting", "stepping", "waiting", "ending", "finished", "failed"]
"""``spare``: it runs no script; ``starting``: the script has yet to make its first steps; ``waiting``: it
has made its steps for the next round; ``ending``: its ranks have ended, but not its command.
"""
RUNNING: tuple[State, ...] = ("starting", "stepping", "waiting", "ending")


class Effort(Struct, frozen=True, array_like=True):
    """The steps of a script since its start, and its seconds outside and inside sync points.

    Other machines have ``spared`` it so many seconds of evaluation.
    """

    steps: int = 0
    working: float = 0.0
    waiting: float = 0.0
    spared: float = 0.0


class Overhead(Struct, frozen=True, array_like=True):
    """The seconds that Stretto takes from a script: in a step, at a sync point, and to write and read all weights."""

    step: float = 0.0
    sync_point: float = 0.0
    copies: float = 0.0


class Report(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The arrivals of a machine's ranks, in one. See :class:`~stretto.hooks.messages.rounds.Arrival`.

    Attributes:
        steps: how many it has made since the last round.
        is_first: whether this start of the script has not arrived before.
        new: the slots that it has begun to train, each with the checksum of its initial values.
        unequalized: if there are new slots, the tensors that are embeddings or factors of LoRA.
        idle: the tensors that it has trained before, and has kept frozen since the last round.
        optimizers: those whose tensors it has trained since the last round.
        frozen: in its first report, the packed description of its frozen weights.
        first_steps: the records of its first steps that the run lacks, by their topics.
        former_machines: in its first report, the number of machines that trained in its folder last time; else 0.
    """

    steps: int
    step_seconds: float = 0.0
    effort: Effort = Effort()
    overhead: Overhead = Overhead()
    loss: float | None = None
    loss_weight: float = 0.0
    used_rate: float | None = None
    ignores_factor: bool = False
    is_first: bool = False
    needs_full_sync: bool = False
    written: frozenset[str] = frozenset()
    has_changed_buffers: bool = False
    new: list[tuple[Slot, int]] = []
    unequalized: frozenset[str] = frozenset()
    idle: list[str] = []
    optimizers: frozenset[str] = frozenset()
    optimizers_since: int = 0
    optimizer_calls: int = 0
    rates: Rates = {}
    data: DataState = DataState()
    frozen: bytes = b""
    has_loaded_state: bool = False
    has_replayed_checkpoint: bool = False
    lacks_past: bool = False
    is_unannounced: bool = False
    takes_past_after: int | None = None
    former_machines: int = 0
    work: Work | None = None
    whole_seconds: float = 0.0
    parts: StepParts | None = None
    hides_gradients: bool = False
    deviation: Reason | None = None
    finished_process: str = ""
    first_steps: dict[str, str] = {}

    @property
    def initial_checksums(self) -> list[int]:
        return [checksum for _, checksum in self.new]


class Status(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One machine.

    Attributes:
        label: its number as an agent.
        host: its host name; empty if it is imitated.
        machine: its number in the run; None if the run has no place for it.
        global_step: the steps of its script.
        quiet_seconds: for how long its script has made no step, or has been ended.
        report: what its script has said, if that is at a sync point.
        question: if its script waits for an answer.
        gradients: if its script waits for their all-reduce.
        applied: the all-reduces that its rank has applied unasked.
        sum_wait: if its rank waits for other members, the seconds so far, and those for which it has computed.
        evaluation: the step and the loss of the latest one that its framework has made.
        norm: the norm of its update, if it has taken the fragments that are due from its script.
        is_released: whether its script has gone on since the report.
        lacks_state: whether it has just joined or returned.
        incomplete: the furthest step that has lacked samples, and how often the run has gone back without passing it.
        sees_newcomer: whether a machine waits to join.
        wants_weights: whether it wants a copy of the weights in the next round, even if the scripts all have the same.
        wants_round: whether it wants that round after the present step.
        state_of_script: if the script has finished, the state of the run when it last got weights.
        has_shared_weights: whether its script has ended with weights that all machines had.
        has_false_past: whether its script has fast-forwarded, and has not got all that it knew before.
        suspects: if its script has failed, the shortcuts that it had come to.
        may_restart: whether its script has failed in a way that need not repeat.
        reason_to_train_again: why its script has failed, if a replay cannot give it what it trains on.
        mismatch: why its script has ended, if that is not the training which the run has saved.
        record_end: how far it has the record of the script's reads; None once that is full.
        checksum: that of the model with which its script has ended; 0 if that is not known.
        folder: in which its script has run, if that has finished.
        error: why the run cannot go on.
        sketch: a random projection of its update, in the first intervals.
        exchange_seconds: how long it takes to exchange all weights, apart from delays; 0 until that is measured.
        sent: the bytes that it has sent to other machines since its start.
        cores: the threads with which it computes an exchange; 0 if a GPU does that.
        mark: before the training, the name of a file that it has put into its working folder.
    """

    label: int
    machine: int | None
    state: State
    host: str = ""
    global_step: int = 0
    exit_code: int = 0
    quiet_seconds: float = 0.0
    report: Report | None = None
    gradients: Gradients | None = None
    applied: AppliedSums | None = None
    sum_wait: tuple[float, float] | None = None
    question: Question | None = None
    evaluation: tuple[int, float] | None = None
    norm: float | None = None
    is_released: bool = False
    lacks_state: bool = False
    is_stopping: bool = False
    incomplete: tuple[int, int] = (0, 0)
    sees_newcomer: bool = False
    wants_weights: bool = False
    wants_round: bool = False
    state_of_script: RunState | None = None
    has_shared_weights: bool = False
    has_false_past: bool = False
    suspects: frozenset[str] = frozenset()
    may_restart: bool = False
    reason_to_train_again: str = ""
    mismatch: Mismatch | None = None
    record_end: int | None = -1
    checksum: int = 0
    folder: str = ""
    error: str = ""
    sketch: list[float] = []
    exchange_seconds: float = 0.0
    sent: int = 0
    cores: int = 1
    mark: str = ""

    @property
    def name(self) -> str:
        """Its number, with its host."""
        return f"{self.machine} ({self.host})" if self.host else str(self.machine)


@dataclass(frozen=True, slots=True)
class Participant:
    """A machine whose script takes part in this round. ``global_step`` counts the steps of that script."""

    machine: int
    global_step: int
    report: Report


def has_newcomer(statuses: Sequence[Status]) -> bool:
    """Return whether a new machine process waits for a round to let it into the group."""
    return any(status.sees_newcomer for status in statuses)


def find_participants(statuses: Sequence[Status], state: RunState) -> list[Participant]:
    """Return the machines whose scripts have made their steps, the furthest one first."""
    found = [Participant(s.machine, s.global_step, s.report) for s in statuses if s.machine is not None and s.report]
    return furthest_first(found, state)


def furthest_first(participants: Sequence[Participant], state: RunState) -> list[Participant]:
    return sorted(participants, key=lambda one: (-state.of(one.machine).in_run(one.global_step), one.machine))
