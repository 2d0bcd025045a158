"""The messages between the ranks of a script and their machine process.

A rank sends an :class:`Arrival` from inside an optimizer step. It then follows orders, and confirms each one with an
empty message, until it gets :class:`Resume`. Weights travel through shared memory.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from ..encoding import Message
from ..shared.assignments import Assignment
from ..shared.reasons import Reason
from .data import DataOrder, DataState, Shortfall
from .gradients import Reply
from .leader import Briefing, Interrupt, RecordPiece, TrainingHistory

HEADER_BYTES: Final = 4096
"""The shared memory begins with numbers (int64), and weights follow."""
# Two numbers: the steps that rank 0 has begun since its last arrival, and whether it has updated any weights.
STEPS: Final = 0
HAS_STEPPED: Final = 1
HEARTBEAT: Final = 2
"""A number that changes while any rank shows signs of life."""
IS_UNFINISHED: Final = 3
"""Whether a framework has begun a training that has neither reached its end, nor was stopped by the leader."""
IS_FETCHING: Final = 4
"""Whether the machine process is fetching checkpoints that the script has missed."""
EVALUATION: Final = 5
"""See :mod:`~stretto.hooks.shared.evaluations`."""
HAS_FALSE_PAST: Final = 6
"""Whether the script has fast-forwarded, and has not got all that it knew before."""
APPLIED_SUMS: Final = 7
"""See :mod:`~stretto.hooks.messages.applied_sums`, which also has the numbers from 32 to 47."""
# Two numbers that the machine process or any rank may set: whether a save is wanted now, and whether it is the last.
IS_SAVE_WANTED: Final = 8
IS_LAST_SAVE: Final = 9
SYNC_STEP: Final = 10
"""The step after which several ranks that train alone come to the sync point for that save. Rank 0 chooses it."""
LAST_SAVES: Final = 11
"""Counts the last saves for which the machine process has got the state."""
IS_ENDING: Final = 12
"""Whether the machine process has asked the command to end."""
ENDS_BY_DEFAULT: Final = 13
"""Whether the script has no handler of its own for SIGTERM."""
IS_COPY_WANTED: Final = 14
"""Whether the machine process wants the state after this step for a regular save."""
# Two numbers: the seconds for which a rank has waited for its all-reduce, and those of its computing before that.
SUM_SECONDS: Final = 15
COMPUTING_SECONDS: Final = 16
# Two numbers: the process of rank 0, until it has ended well; and whether it has raised or has exited with an error.
TRAINING_PID: Final = 17
HAS_RAISED: Final = 18
CHECKSUMS: Final = range(128, HEADER_BYTES // 8)
"""A number for each rank: the checksum of the model with which it has ended, or 0."""

ENDS_WORKERS: Final[int] = getattr(signal, "SIGWINCH", 0)  # (the simulator also runs on Windows)
"""By this signal, a process ends its data workers, which outlast SIGTERM. Any other child ignores it."""
HOLD_SECONDS: Final = 10.0
"""How long a stop waits for the end of a step. A preemption may give half a minute, and the backup needs some of it."""

LOOP_TENSOR: Final = "tensor of the loop: "
"""Begins the names of ``script/history/loop_tensors.py``, which travel and are saved like optimizer state."""
ATTACHMENT: Final = "attachment: "
"""Begins the names of ``shared/attachments.py``, which are saved in the same way, but reach a script as files."""

Rates: TypeAlias = dict[str, list[float | None]]
"""For each optimizer, the learning rates of its parameter groups."""


@dataclass(frozen=True)
class NewTensor(Message):
    """A tensor that an optimizer of this rank has begun to train.

    Attributes:
        name: its place in the optimizers.
        shape: that of the part that this rank holds.
        shard: for a ``DTensor``, which part that is. None for other tensors.
        initial, present: checksums of its values before its first step, and now.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    shard: str | None
    initial: int
    present: int


class FrozenTensor(NamedTuple):
    """What machines compare of a tensor.

    Attributes:
        rounding: its dtype, and the half types that hold its values exactly. Libraries load a model in a half type and
            convert parts of it to float32, so the dtype alone does not tell how the values were rounded.
        values: some elements, and the root mean square of all. Empty if only the checksum can be compared.
        sketch: sums of all elements with arbitrary signs, divided by the norm. They tell how far two tensors differ.
    """

    name: str
    checksum: int
    size: int
    rounding: str = ""
    values: tuple[float, ...] = ()
    sketch: tuple[float, ...] = ()


@dataclass(frozen=True)
class StateTensor(Message):
    """A tensor of the training that is no trained weight: a buffer, a moving average, or optimizer state.

    Attributes:
        is_averaged: whether a mean of several machines makes sense. Otherwise all get the values of one.
    """

    name: str
    dtype: str
    nbytes: int
    checksum: int
    is_averaged: bool


@dataclass(frozen=True)
class Buffer(Message):
    """A small tensor. ``data`` has its bytes in Base64."""

    dtype: str
    shape: list[int]
    data: str


@dataclass(frozen=True)
class Work(Message):
    """The latest shared steps of a script, on average.

    Attributes:
        fraction: how much of a step the script has computed.
        seconds: the time of a step, without exchanges.
    """

    fraction: float
    seconds: float


@dataclass(frozen=True)
class StepParts(Message):
    """The seconds of a warm step on one machine.

    Attributes:
        divided: what all its micro-batches take.
        repeated: what each machine repeats, such as the update.
        spread: the standard deviation of a micro-batch.
    """

    divided: float
    repeated: float
    spread: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Arrival(Message):
    """A rank has made the steps that it was told to make, or has reached the end of an epoch.

    Attributes:
        ranks: the size of the script's world.
        global_step: the steps of the script so far, with those of a checkpoint that it has loaded.
        steps, seconds: how much it has trained since the last arrival.
        pause_seconds: if an epoch ended with the last arrival, the part of ``seconds`` until the next step was made.
        waited_seconds: at all earlier sync points but the first, in which the script waits for the others to start.
        spared_seconds: what it would have needed so far for the batches that other machines have evaluated.
        hook_seconds: what the search for edits usually adds to a step.
        sync_seconds, copy_seconds: what the rank usually needs to arrive, and to write and read all its weights.
        needs_full_sync: whether the script may save its model next, so that all machines need the same weights.
        written: the tensors that it has written since the last arrival, unless it does so routinely.
        names: if there are new tensors, the name that each tensor has in its model, if it is in one.
        unequalized: if there are new tensors, those that are embeddings or factors of LoRA.
        changed_buffers: the buffers and moving averages that the training has changed, if it ``needs_full_sync``.
        buffers: from rank 0 now and then, for the saved state.
        loss, loss_weight: the mean loss of its steps since the last arrival, and their work in whole steps.
        trained: the names of the tensors that were not frozen since the last arrival.
        rates: the script's own, whatever :class:`Resume` has put in their place.
        optimizers_since: the first step by whose end its newest optimizer had been called.
        optimizer_calls: how often the script has called ``optimizer.step()`` in this step of its loop.
        used_rate: the learning rate of the first parameter group that was trained since the last arrival, inside its
            latest step.
        ignores_factor: whether an optimizer is of a kind that gets no default factor on its learning rate.
        frozen: in the first arrival, a JSON list with a ``FrozenTensor`` for each tensor that is not trained.
        has_loaded_state: whether the first optimizer had a state before its first step.
        has_replayed_checkpoint: whether a script that was fast-forwarding has saved that state.
        lacks_past: whether it has restarted with divided epochs, and its callbacks and schedulers are not the run's.
        is_unannounced: whether a plain loop waits where a script that catches up does not: it saves, evaluates or
            exits, has called an optimizer that steps only now and then, or ends an epoch between two optimizers.
        takes_past_after: set once it has caught up in its shard. It then waits for a history of a later step than this.
        is_elastic_restart: whether torchrun has restarted the ranks.
        process: names its process among those of the command, if that may start several trainings.
        work, parts: the times of its shared steps, once enough of them are measured.
        whole_seconds: the time of its latest steps, if it has computed all of them, and they are enough; else 0.
        hides_gradients: whether its optimizers use gradients that the machines cannot all-reduce.
        deviation: why it may not train as it does alone, even with the all-reduce.
        history: from rank 0, while a framework trains.
        record: what any other loop has read since the last arrival.
    """

    rank: int
    ranks: int
    global_step: int
    steps: int
    seconds: float = 0.0
    needs_full_sync: bool = False
    new: list[NewTensor] = field(default_factory=list)
    written: list[str] = field(default_factory=list)
    names: dict[str, str] = field(default_factory=dict)
    unequalized: list[str] = field(default_factory=list)
    changed_buffers: list[StateTensor] = field(default_factory=list)
    buffers: dict[str, Buffer] = field(default_factory=dict)
    loss: float | None = None
    loss_weight: float = 0.0
    used_rate: float | None = None
    ignores_factor: bool = False
    pause_seconds: float = 0.0
    waited_seconds: float = 0.0
    spared_seconds: float = 0.0
    hook_seconds: float = 0.0
    sync_seconds: float = 0.0
    copy_seconds: float = 0.0
    trained: list[str] = field(default_factory=list)
    rates: Rates = field(default_factory=dict)
    optimizers_since: int = 0
    optimizer_calls: int = 0
    data: DataState = field(default_factory=DataState)
    frozen: str = ""
    has_loaded_state: bool = False
    has_replayed_checkpoint: bool = False
    lacks_past: bool = False
    is_unannounced: bool = False
    takes_past_after: int | None = None
    is_elastic_restart: bool = False
    process: str = ""
    work: Work | None = None
    whole_seconds: float = 0.0
    parts: StepParts | None = None
    hides_gradients: bool = False
    deviation: Reason | None = None
    history: TrainingHistory | None = None
    record: RecordPiece | None = None


@dataclass(frozen=True)
class Proposal(Message):
    """A rank guesses that this position is the last. It gets the message back if all ranks do, and else a refusal."""

    ranks: int
    global_step: int


@dataclass(frozen=True)
class Write(Message):
    """Write these tensors to these offsets of the shared memory.

    Attributes:
        initial: as they were before their first step.
        rows: of these tensors, write only this range of dimension 0, to its place within the whole tensor.
    """

    offsets: dict[str, int]
    initial: bool = False
    rows: dict[str, tuple[int, int]] = field(default_factory=dict)


@dataclass(frozen=True)
class Add(Message):
    """Add the values that begin at these offsets to these tensors, or to their ``rows``."""

    offsets: dict[str, int]
    rows: dict[str, tuple[int, int]] = field(default_factory=dict)


@dataclass(frozen=True)
class Read(Message):
    """Overwrite these tensors with the values at these offsets.

    Attributes:
        repairs: the script has computed NaN or a wild update, so also restart its optimizers and heal its buffers.
    """

    offsets: dict[str, int]
    repairs: bool = False


@dataclass(frozen=True)
class DigestWeights(Message):
    """Answer with the ``checksum`` of all trained tensors, or with None if they are not finite."""

    checksum: int | None = None


@dataclass(frozen=True)
class WriteState(Message):
    """Write the bytes of these tensors to these offsets."""

    offsets: dict[str, int]


@dataclass(frozen=True)
class ReadState(Message):
    """Overwrite those of these tensors that this rank has, also if they have not changed here."""

    offsets: dict[str, int]


@dataclass(frozen=True)
class ListOptimizerState(Message):
    """Answer with the state of the optimizers in ``found``. It can be copied until the sync point ends."""

    found: list[StateTensor] = field(default_factory=list)


@dataclass(frozen=True)
class RestoreStatistics(Message):
    """Overwrite those of these buffers that are the statistics of a norm."""

    buffers: dict[str, Buffer]


@dataclass(frozen=True)
class Resume(Message):
    """Go on training.

    Attributes:
        steps: arrive again after this number of steps. None: never, because another rank has ended.
        global_step: see :class:`Arrival`. All ranks get the same one.
        rates: use these learning rates instead of the script's.
        rates_are_limits: use them only where the script's own are higher.
        factor: the default factor on the learning rates.
        shortening: with that factor, the steps of the script alone for which a step stands.
        averages_weights: whether the default strategy averages the weights of several machines.
        data: how far the run has trained this machine's share.
        shortfall: what stays untrained of the script's present epoch.
        assignments: the machines' fractions of the shared steps, the earliest first.
        whole_until: up to this step, slice no batch.
        fast_forward_until: up to this step, fast-forward without training, since the run has made those steps.
        is_active: whether the script has the weights of that step, and so evaluates and saves after it.
        calls_before_admission: how many optimizer calls of that step those weights include.
        last_full_sync: the latest step after which the active replicas have made a full sync.
        all_reduces: whether each step has an all-reduce.
        record: what the script is to read in the steps or epochs that it repeats.
        is_alone, is_undivided: see :class:`~stretto.hooks.step.training.ScriptTraining`.
        turns_since: the step in which the machines have first taken turns.
        measures_noise: whether the gradient noise decides on turns, so that the rank must measure it.
    """

    steps: int | None
    global_step: int = 0
    rates: Rates = field(default_factory=dict)
    rates_are_limits: bool = False
    factor: float = 1.0
    data: DataOrder | None = None
    shortfall: Shortfall | None = None
    assignments: tuple[Assignment, ...] = ()
    whole_until: int = 0
    fast_forward_until: int = 0
    is_active: bool = True
    calls_before_admission: int = 0
    last_full_sync: int = 0
    all_reduces: bool = False
    record: tuple[RecordPiece, ...] = ()
    shortening: float = 1.0
    averages_weights: bool = False
    is_alone: bool = False
    is_undivided: bool = False
    turns_since: int | None = None
    measures_noise: bool = False


@dataclass(frozen=True)
class Refuse(Message):
    """This process cannot take part."""

    reason: str


Order: TypeAlias = (
    Write
    | Add
    | Read
    | DigestWeights
    | WriteState
    | ReadState
    | RestoreStatistics
    | ListOptimizerState
    | Reply
    | Resume
    | Refuse
    | Briefing
    | TrainingHistory
    | Interrupt
)
