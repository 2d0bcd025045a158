"""The phases of a rank's step, and the table of the calls that each one allows.

::

    IDLE ─► COMPUTING ⇄ REDUCING ─► UPDATING ─► IDLE ⇄ SYNCING
                └──── local steps ─────┘
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from ..shared.errors import StrettoError


class Phase(Enum):
    IDLE = auto()
    """Between two steps."""
    COMPUTING = auto()
    """The rank accumulates its own gradients."""
    REDUCING = auto()
    """It waits for the all-reduce."""
    UPDATING = auto()
    """It has the gradients that the optimizer is to apply."""
    SYNCING = auto()
    """It waits at a sync point."""
    INTERRUPTED = auto()
    """An exception, such as that of Ctrl-C, has ended one of these waits. The script may catch it and go on."""


class PhaseEvent(Enum):
    BEGIN_STEP = auto()
    AFTER_BACKWARD = auto()
    FINISH_LOCALLY = auto()
    CONTRIBUTE = auto()
    RECOMPUTE = auto()
    END_ALL_REDUCE = auto()
    END_STEP = auto()
    ABANDON_STEP = auto()
    BEGIN_SYNC = auto()
    END_SYNC = auto()
    END_SYNC_INSIDE_STEP = auto()
    INTERRUPT = auto()


# A script may skip its backward pass or its update, repeat either, and save at any point.
_WHILE_SCRIPT_RUNS: Final = {
    PhaseEvent.BEGIN_STEP: Phase.COMPUTING,
    PhaseEvent.AFTER_BACKWARD: Phase.COMPUTING,
    PhaseEvent.FINISH_LOCALLY: Phase.UPDATING,
    PhaseEvent.END_STEP: Phase.IDLE,
    PhaseEvent.ABANDON_STEP: Phase.IDLE,
    PhaseEvent.BEGIN_SYNC: Phase.SYNCING,
}
TRANSITIONS: Final[dict[Phase, dict[PhaseEvent, Phase]]] = {
    Phase.IDLE: _WHILE_SCRIPT_RUNS,
    Phase.COMPUTING: {**_WHILE_SCRIPT_RUNS, PhaseEvent.CONTRIBUTE: Phase.REDUCING},
    Phase.REDUCING: {
        PhaseEvent.AFTER_BACKWARD: Phase.REDUCING,  # Another thread may compute gradients, as for a saliency map.
        PhaseEvent.RECOMPUTE: Phase.COMPUTING,
        PhaseEvent.END_ALL_REDUCE: Phase.UPDATING,
        PhaseEvent.INTERRUPT: Phase.INTERRUPTED,
    },
    Phase.UPDATING: {**_WHILE_SCRIPT_RUNS, PhaseEvent.CONTRIBUTE: Phase.REDUCING},  # L-BFGS repeats its closure.
    Phase.SYNCING: {
        PhaseEvent.END_SYNC: Phase.IDLE,
        PhaseEvent.END_SYNC_INSIDE_STEP: Phase.COMPUTING,
        PhaseEvent.AFTER_BACKWARD: Phase.SYNCING,
        PhaseEvent.INTERRUPT: Phase.INTERRUPTED,
    },
    Phase.INTERRUPTED: _WHILE_SCRIPT_RUNS,
}


class PhaseError(StrettoError):
    """A call that the present phase does not allow."""


class Phases:
    """The present phase, which changes only by the table."""

    def __init__(self) -> None:
        self.current = Phase.IDLE

    def advance(self, call: PhaseEvent) -> None:
        """Enter the phase that follows this call.

        Raises:
            PhaseError: the table has none.
        """
        if call not in TRANSITIONS[self.current]:
            raise PhaseError(
                f"this rank's step is {self.current.name.lower()}, which allows no {call.name.lower()}. If a thread or "
                "a signal handler of the script trains, move that into its loop. Otherwise, report this as a bug"
            )
        self.current = TRANSITIONS[self.current][call]

    @property
    def is_waiting(self) -> bool:
        """Whether the rank waits for the other machines."""
        return self.current in (Phase.REDUCING, Phase.SYNCING)
