"""What goes into the controller of a step, and what comes out."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from ..messages.gradients import Gradients
from ..shared.cycles import Turn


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
        """The micro-batches to compute. A machine without work repeats the last one, since its script must step too."""
        return self.assigned or range(self.count - 1, self.count)

    @property
    def local_factor(self) -> float:
        """The factor that makes the gradients a mean over the computed micro-batches."""
        return self.count / len(self.computed)


@dataclass(frozen=True)
class Contribution:
    """What a rank offers to an all-reduce.

    Attributes:
        global_step, ordinal: the number of the step, and of the all-reduce within that step.
        weight: the factor on its gradients. The sum of all machines is divided by the sum of their denominators.
        fraction: how much of the step's samples it covers.
        tokens: how many it covers, if the loss is a mean over tokens of which the rank knows only its own.
        micro_batches, count: the indices of those that it covers, of this many. Empty without an adapter.
        can_recompute: whether it could also compute any other micro-batch, or without a plan may try its whole batch.
        checks: the machines whose doubtful micro-batches it includes.
    """

    global_step: int
    ordinal: int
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
        """Return the offer. ``norm`` is that of the unscaled gradients as the rank holds them."""
        return Gradients(
            global_step=self.global_step,
            ordinal=self.ordinal,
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
    """The tokens by which the framework divides a step's losses, and those of this machine's ``own`` work."""

    divisor: float
    own: float


class OwnPart(NamedTuple):
    """What a division is told about this machine's part of the step in progress.

    Attributes:
        usual_fraction: of a step, before it is rounded to micro-batches and samples.
        plan: None unless an adapter has begun the step.
        covered: how many micro-batches of the plan count from this machine, with those that it has taken over.
        tokens: None unless the loss is a mean over tokens.
        turn: None outside the cycles of turns.
        summed_steps: of how many steps its gradients are the sum.
    """

    usual_fraction: float
    plan: StepPlan | None
    covered: int
    tokens: TokenCount | None
    framework_accumulates: bool
    turn: Turn | None = None
    summed_steps: int = 1


class Weighting(NamedTuple):
    """How gradients count in an all-reduce. :class:`Contribution` explains the fields."""

    weight: float
    fraction: float
    tokens: float | None = None


class EpochProgress(NamedTuple):
    """What the training loader shows at an optimizer step. ``steps`` are those of a whole epoch, or 0 if unknown."""

    steps: int = 0
    may_have_ended: bool = False
