"""The messages about the gradients of a shared step. :mod:`~stretto.hooks.script.gradients.sums` has their order."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from ..encoding import Message
from ..shared.reasons import Reason
from ..shared.tiles import EXACT, Precision


@dataclass(frozen=True)
class ScalerState(Message):
    """A ``GradScaler``'s factor on the loss, its steps since that has changed, and those of each ``LambdaLR``."""

    scale: float
    growth_tracker: int
    scheduler_steps: tuple[int, ...] = ()


@dataclass(frozen=True)
class GradientSizes(Message):
    """A checksum of the shapes of a rank's gradients, and their bytes with each precision."""

    shapes: int
    exact: int
    int8: int
    int4: int

    @property
    def by_bits(self) -> dict[int, int]:
        return {EXACT: self.exact, 8: self.int8, 4: self.int4}


@dataclass(frozen=True)
class SummandMeasures(Message):
    """What the check of quantization needs to know of a rank's weighted gradients.

    Attributes:
        int8, int4: the squared norm of the error that this precision causes.
        sketch: a random projection that keeps distances. It is the same one on all machines.
    """

    int8: float
    int4: float
    sketch: tuple[float, ...]

    @property
    def errors(self) -> dict[int, float]:
        return {8: self.int8, 4: self.int4}

    def __add__(self, other: SummandMeasures) -> SummandMeasures:
        """Return those of two shards of the gradients together."""
        return SummandMeasures(self.int8 + other.int8, self.int4 + other.int4, self.sketch + other.sketch)


@dataclass(frozen=True)
class Routine(Message):
    """What ranks need to judge an all-reduce themselves. ``AllReduceState`` explains the last three.

    Attributes:
        senior: the machine whose seed counts.
        next_check: the step from which on the machine processes want to check the quantization.
    """

    senior: int
    next_check: int | None
    all_reduces: int
    usual_norm: float
    late_sums: int


@dataclass(frozen=True, kw_only=True)
class SumPlan(Message):
    """How some machines all-reduce, until one of them revokes it.

    Attributes:
        number: that of the communicators' round in which the machines have agreed on it.
        machines, labels: the members. This machine is at ``position``.
        summands: the machines whose gradients count. The others add zeros.
        sizes, positions, order: which gradients it is for, and in which order they travel; see :class:`Gradients`.
        places: for each rank that sums, its range of the shared memory. Any further ranks read from the first one.
        routine: None if the machine processes want to see each all-reduce.
    """

    number: int
    machines: tuple[int, ...]
    labels: tuple[int, ...]
    position: int
    summands: frozenset[int]
    precision: Precision
    sizes: GradientSizes
    positions: int
    order: tuple[int, ...]
    places: tuple[tuple[int, int], ...]
    routine: Routine | None = None

    def sends(self, rank: int) -> bool:
        """Return whether this rank needs the communicator."""
        return len(self.labels) > 1 and rank < len(self.places)


@dataclass(frozen=True)
class HeldSum(Message):
    """The result of the all-reduce with this ``number`` in its ``plan``, which a rank has not applied yet."""

    plan: int
    number: int
    precision: Precision
    summands: frozenset[int]


@dataclass(frozen=True)
class AppliedSums(Message):
    """The ``count`` all-reduces of a ``plan`` that a rank has applied unasked.

    Attributes:
        step, steps, late, usual_norm: what ``AllReduceState`` has after the last one.
    """

    plan: int = 0
    count: int = 0
    step: int = 0
    steps: int = 1
    late: int = 0
    usual_norm: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Gradients(Message):
    """A rank has computed its machine's part of a step.

    Attributes:
        global_step, ordinal: the number of the step, and of the all-reduce within that step.
        all_reduces: how many all-reduces its latest steps usually had.
        sizes, is_double: what the rank would write. A machine has sizes for each of its ranks, unless they are equal.
        order: the numbers of the parameters, as a backward pass has finished them; empty if it has watched none.
        orthogonalizes: whether one of its optimizers does that to the gradients, as Muon does.
        positions: a checksum of which of the optimizers' parameters these are. Layers of one shape have equal sizes.
        origin: in its first all-reduce, a checksum of the shape of its steps, and ``sketch_weights()``.
        content: a checksum of its gradients, if the machine has several ranks.
        fraction, tokens, micro_batches, count, can_recompute, checks: see ``Contribution`` in ``step/values.py``.
        norm: that of its unscaled gradients, as a mean over its own samples or tokens.
        scaler: None without a ``GradScaler``. The rank writes unscaled gradients.
        loss: its summand of the step's loss.
        seconds: how long it has computed since the last exchange.
        deviation: why it does not train as it does alone.
        inputs: from a plain loop now and then, a number for each micro-batch, on which all machines must agree.
        noise_source: with ``inputs``, the model of its GPU if the loop draws there. Other models draw other numbers.
        seed: what the script has given to ``torch.manual_seed()``.
        is_whole: with slices or turns, whether it has all samples, as of a batch that was read ahead uncut.
        steps: how many the all-reduce stands for. With turns, those of a cycle.
        can_go_alone: whether it has computed all of its first step, with the script's own random numbers.
        rates, factors: with slices, its learning rates, and the factors in its loss that do not follow the size of
            the slice. None stands for one that does. The machines must agree on both.
        is_sent: whether most of its buckets have left during the backward pass.
        has_news: whether the machine processes must see this offer.
        held: the sum that it has of these very gradients.
        measures: after :class:`MeasureSummand`.
    """

    rank: int = 0
    ranks: int = 1
    global_step: int
    ordinal: int = 0
    all_reduces: int = 1
    sizes: tuple[GradientSizes, ...]
    order: tuple[int, ...] = ()
    is_double: bool = False
    orthogonalizes: bool = False
    positions: int = 0
    origin: tuple[float, ...] = ()
    content: int = 0
    fraction: float
    tokens: float | None = None
    micro_batches: tuple[int, ...] = ()
    count: int = 0
    can_recompute: bool = False
    checks: tuple[int, ...] = ()
    norm: float = 0.0
    scaler: ScalerState | None = None
    loss: float = 0.0
    seconds: float = 0.0
    deviation: Reason | None = None
    inputs: tuple[float, ...] = ()
    noise_source: str = ""
    seed: int = 0
    is_whole: bool = False
    steps: int = 1
    can_go_alone: bool = False
    rates: tuple[float, ...] = ()
    factors: tuple[float | None, ...] = ()
    is_sent: bool = False
    has_news: bool = False
    held: HeldSum | None = None
    measures: SummandMeasures | None = None


@dataclass(frozen=True)
class StartSum(Message):
    """Make the all-reduce with this plan. A rank that sends gets a socket to the communicator after this message."""

    plan: SumPlan


@dataclass(frozen=True)
class ApplySum(Message):
    """Apply the held sum as an ordinary one."""


@dataclass(frozen=True)
class MeasureSummand(Message):
    """Make the same offer again, with its ``measures``."""


@dataclass(frozen=True, kw_only=True)
class Proceed(Message):
    """Go on with the step.

    Attributes:
        is_reduced: if false, keep this machine's own gradients, and send none until the next sync point.
        is_alone: if they are not reduced, compute all of each step until then.
        recompute: first compute these micro-batches too, which are missing or in doubt, and send the gradients again.
        checks: the machines that are in doubt.
        loss: the loss of the whole step.
        scaler: the state that all scalers adopt. The result is scaled by it.
        seed: for the random numbers of the optimizers, if the gradients are reduced.
        needs_sync: stop at a sync point after this step.
        factor: if given, first overwrite the gradients with the held sum, times this.
        plan: for the next all-reduce.
    """

    is_reduced: bool = True
    is_alone: bool = False
    recompute: tuple[int, ...] = ()
    checks: tuple[int, ...] = ()
    loss: float = 0.0
    scaler: ScalerState | None = None
    seed: int | None = None
    needs_sync: bool = False
    factor: float | None = None
    plan: SumPlan | None = None


Reply: TypeAlias = Proceed | StartSum | ApplySum | MeasureSummand
"""The answer to an offer."""
