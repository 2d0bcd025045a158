"""Why a run trains as it does. ``joined/protocol/reporting/reasons.py`` has the sentence for each cause."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from ..encoding import Message


class Cause(Message, Enum):
    # Why the work is divided as it is
    ACCUMULATES = auto()
    HAS_PROMPTS = auto()
    SEPARABLE_LOSS = auto()
    NO_SLICES = auto()
    UNKNOWN_LOSS = auto()
    INSEPARABLE_LOSS = auto()
    OWN_DATA = auto()
    DIVIDED_CHECKPOINT = auto()
    DIVIDED_LAST_RUN = auto()
    UNEQUAL_STEPS = auto()
    ESTIMATED_METRICS = auto()

    # Why the shards have their sizes
    SHARE_OPTION = auto()
    FORMER_SPEEDS = auto()
    FORMER_SHARES = auto()
    GPU_SPEEDS = auto()
    GPU_COUNTS = auto()

    # Why the machines make local steps
    UNTIMED_BATCH_NORM = auto()
    SLOW_LINK = auto()
    HIDDEN_GRADIENTS = auto()
    UNEQUAL_PARAMETERS = auto()
    UNEQUAL_PRECISION = auto()

    # Why the model is not that of the script alone, despite the all-reduce
    UNEQUAL_START = auto()
    UNEQUAL_RATES = auto()
    UNEQUAL_DATA = auto()
    INCOMPLETE_STEP = auto()
    LOST_UPDATES = auto()
    WEIGHTS_DRIFTED = auto()
    OPTIMIZER_STATE_LOST = auto()
    OPTIMIZER_STATE_INCOMPLETE = auto()
    COUNTS_MICRO_BATCHES = auto()
    CHANGES_WITH_MICRO_BATCHES = auto()
    MISMATCHED_MICRO_BATCHES = auto()
    UNEQUAL_INPUTS = auto()
    INEXACT_TAKEOVER = auto()
    UNREDUCED_STEP = auto()
    DOUBTFUL_GRADIENTS = auto()
    EMPTY_BATCH = auto()
    FOLLOWS_OWN_METRIC = auto()
    UNEQUAL_METRICS = auto()
    CLIPS_UNTRAINED = auto()
    CLIPS_EARLY = auto()
    UNCOUNTED_TOKENS = auto()
    INEXACT_SLICES = auto()
    OUTDATED_SLICES = auto()
    SLICED_BATCH_NORM = auto()
    UNEQUAL_CHOICES = auto()
    UNEQUAL_ENDS = auto()
    EARLIER_LOCAL_STEPS = auto()
    LACKS_STATE = auto()
    OTHER_TRAINING = auto()
    TOOK_TURNS = auto()
    PAIRED_BATCHES = auto()

    # Why a machine is left out
    WRONG_GRADIENTS = auto()

    # A saved run keeps only the sentence, and whether that is a fault.
    SAVED = auto()
    SAVED_FAULT = auto()


_OF_SCRIPT: Final = frozenset(
    (
        Cause.COUNTS_MICRO_BATCHES,
        Cause.CHANGES_WITH_MICRO_BATCHES,
        Cause.UNEQUAL_INPUTS,
        Cause.UNREDUCED_STEP,
        Cause.EMPTY_BATCH,
        Cause.FOLLOWS_OWN_METRIC,
        Cause.CLIPS_UNTRAINED,
        Cause.CLIPS_EARLY,
        Cause.UNCOUNTED_TOKENS,
        Cause.INEXACT_SLICES,
        Cause.UNEQUAL_CHOICES,
    )
)
_FAULTS: Final = _OF_SCRIPT | {
    Cause.INCOMPLETE_STEP,
    Cause.WEIGHTS_DRIFTED,
    Cause.OPTIMIZER_STATE_INCOMPLETE,
    Cause.MISMATCHED_MICRO_BATCHES,
    Cause.INEXACT_TAKEOVER,
    Cause.DOUBTFUL_GRADIENTS,
    Cause.OUTDATED_SLICES,
    Cause.HIDDEN_GRADIENTS,
    Cause.UNEQUAL_PARAMETERS,
    Cause.UNEQUAL_PRECISION,
    Cause.SAVED_FAULT,
}


@dataclass(frozen=True)
class Reason(Message):
    """A cause, with the names and numbers that its sentence mentions."""

    cause: Cause
    details: tuple[str | int | float, ...] = ()

    @property
    def is_doubt(self) -> bool:
        """Whether the model may be that of the script alone all the same."""
        return self.cause is Cause.INEXACT_SLICES

    @property
    def needs_one_machine(self) -> bool:
        """Whether the script's own code makes shared steps differ, and not a failure or batch norm."""
        return self.cause in _OF_SCRIPT

    @property
    def is_fault(self) -> bool:
        """Whether it makes a run without options fail.

        Differences that another seed, DDP or a clock would cause too are no faults, nor are those that a user accepts.
        """
        return self.cause in _FAULTS

    def replaces(self, earlier: Reason | None) -> bool:
        """Return whether this deviation is graver than ``earlier``, so that the run reports it instead.

        A cause in the script's own code outranks any other fault, and a fault outranks a harmless cause, such as batch
        norm. Between equals, a certain one outranks a doubt.
        """
        if earlier is None:
            return True
        weight, earlier_weight = ((one.needs_one_machine, one.is_fault, not one.is_doubt) for one in (self, earlier))
        return weight > earlier_weight


def because(cause: Cause, *details: str | int | float) -> Reason:
    return Reason(cause, details)
