"""The messages by which the ranks of a script get the gradients of a whole shared step.

A rank sends :class:`Gradients` after a backward pass, and follows orders until it gets :class:`Proceed`.
"""

from __future__ import annotations

from dataclasses import dataclass

from ..encoding import Message
from ..shared.reasons import Reason
from ..shared.tiles import Precision, TileLayout


@dataclass(frozen=True)
class ScalerState(Message):
    """A ``GradScaler``'s factor on the loss, its steps since that has changed, and those of each ``LambdaLR``."""

    scale: float
    growth_tracker: int
    scheduler_steps: tuple[int, ...] = ()


@dataclass(frozen=True)
class Grant(Message):
    """The permission to write the next gradients unasked (``script/link/grants.py``). It names the last sum."""

    global_step: int
    ordinal: int
    machines: frozenset[int]


@dataclass(frozen=True, kw_only=True)
class Gradients(Message):
    """A rank has computed its machine's part of a step.

    Attributes:
        global_step, ordinal: the number of the step, and of the all-reduce within that step.
        all_reduces: how many all-reduces its latest steps usually had.
        tiles, is_double: what the rank would write. A machine has tiles for each of its ranks, unless they are equal.
        orthogonalizes: whether one of its optimizers does that to the gradients, as Muon does.
        positions: a checksum of which of the optimizers' parameters these are. Layers of one shape have equal tiles.
        origin: in its first all-reduce, a checksum of the shape of its steps, and ``sketch_weights()``.
        content: a checksum of its gradients, if the machine has several ranks.
        fraction, tokens, micro_batches, count, can_recompute, checks: see ``Contribution`` in ``step/values.py``.
        norm: that of its unscaled gradients, as a mean over its own samples or tokens.
        scaler: None without a ``GradScaler``. The rank writes unscaled gradients.
        loss: its summand of the step's loss.
        seconds: how long it has computed since the last exchange. An early offer expects as long as the last one.
        deviation: why it does not train as it does alone.
        inputs: from a plain loop now and then, a number for each micro-batch, on which all machines must agree.
        noise_source: with ``inputs``, the model of its GPU if the loop draws there. Other models draw other numbers.
        seed: what the script has given to ``torch.manual_seed()``.
        is_whole: with slices or turns, whether it has all samples, as of a batch that was read ahead uncut.
        steps: how many the all-reduce stands for. With turns, those of a cycle.
        can_go_alone: whether it has computed all of its first step, with the script's own random numbers.
        rates, factors: with slices, its learning rates, and the factors in its loss that do not follow the size of
            the slice. None stands for one that does. The machines must agree on both.
        is_early: whether the last backward pass has only begun. The rank writes each bucket once it is finished, reads
            nothing, and makes another offer afterward.
        is_sent: in that second offer, whether its gradients are still those that it has written.
        grant: with which it has already written these gradients.
    """

    rank: int = 0
    ranks: int = 1
    global_step: int
    ordinal: int = 0
    all_reduces: int = 1
    tiles: tuple[TileLayout, ...]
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
    is_early: bool = False
    is_sent: bool = False
    grant: Grant | None = None


@dataclass(frozen=True)
class WriteGradients(Message):
    """Encode one bucket. The first bucket begins at this offset of the shared memory."""

    offset: int
    precision: Precision
    bucket: int


@dataclass(frozen=True)
class ReadGradients(Message):
    """Overwrite the gradients with the buckets at this offset, times a factor.

    If there are ``summands``, take the sum of their exact buckets instead. Each is the descriptor of a memory, and an
    offset. The descriptors follow this message on the socket, since a rank in a container cannot open them by a path.
    """

    offset: int
    precision: Precision
    factor: float
    summands: tuple[tuple[int, int], ...] = ()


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
        factor: in a granted step, first overwrite the gradients with the sum of the last summands, times this.
        grant: for the next offer.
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
    grant: Grant | None = None
