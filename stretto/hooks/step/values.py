"""What goes into the controller of a step, and what comes out."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True)
class StepPlan:
    """What this rank does in one shared step.

    Attributes:
        count: the micro-batches of the whole step.
        assigned: the indices of those that this machine contributes. It may get none.
        slice_fraction: its fraction of each of them, on average; 1 unless batches are sliced.
        scales_loss: whether all factors must go on the loss, since the adapter cannot scale the finished gradients.
    """

    count: int
    assigned: range
    slice_fraction: float
    scales_loss: bool

    @property
    def computed(self) -> range:
        """A machine without work repeats the last micro-batch, because its script must make the step too."""
        return self.assigned or range(self.count - 1, self.count)


@dataclass(frozen=True)
class Contribution:
    """What a rank offers to an all-reduce.

    Attributes:
        global_step, turn: the number of the step, and of the all-reduce within that step.
        weight: the factor that makes its gradients a summand of the whole step's gradients.
        fraction: how much of the step's samples it covers.
        others: the micro-batches that it could still compute for a lost machine.
    """

    global_step: int
    turn: int
    weight: float
    fraction: float
    others: tuple[int, ...] = ()


class EpochProgress(NamedTuple):
    """What the training loader shows at an optimizer step. ``steps`` are those of a whole epoch, or 0 if unknown."""

    steps: int = 0
    may_have_ended: bool = False
