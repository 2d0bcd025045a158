"""What goes into the controller of a step, and what comes out."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from ..gradient_messages import Gradients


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
        weight: the factor on its gradients. The sum of all machines is divided by the sum of their denominators.
        fraction: how much of the step's samples it covers.
        tokens: how many it covers, if the loss is a mean over tokens of which the rank knows only its own.
        micro_batches, count: the indices of those that it covers, of this many. Empty without an adapter.
        can_recompute: whether it could also compute any other micro-batch.
        checks: the machines whose doubtful micro-batches it includes.
    """

    global_step: int
    turn: int
    weight: float
    fraction: float
    tokens: float | None = None
    micro_batches: tuple[int, ...] = ()
    count: int = 0
    can_recompute: bool = False
    checks: tuple[int, ...] = ()

    @property
    def mean_factor(self) -> float:
        """The factor that makes its gradients a mean over its own samples or tokens."""
        denominator = self.fraction if self.tokens is None else self.tokens
        return self.weight / denominator if denominator else 0.0

    def to_message(self, *, norm: float, **details: Any) -> Gradients:
        """``norm`` is that of the unscaled gradients as the rank holds them."""
        return Gradients(
            global_step=self.global_step,
            turn=self.turn,
            fraction=self.fraction,
            tokens=self.tokens,
            micro_batches=self.micro_batches,
            count=self.count,
            checks=self.checks,
            can_recompute=self.can_recompute,
            norm=norm * self.mean_factor if self.mean_factor else 0.0,
            **details,
        )


class TokenCount(NamedTuple):
    """The framework divides the losses of a step by the ``loaded`` tokens. The machine's own slices have ``own``."""

    loaded: float
    own: float


class EpochProgress(NamedTuple):
    """What the training loader shows at an optimizer step. ``steps`` are those of a whole epoch, or 0 if unknown."""

    steps: int = 0
    may_have_ended: bool = False
