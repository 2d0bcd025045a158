"""The messages by which the ranks of a script get the gradients of a whole shared step.

A rank sends :class:`Gradients` after a backward pass, and follows orders until it gets :class:`Proceed`.
"""

from __future__ import annotations

from dataclasses import dataclass

from .encoding import Message
from .shared.reasons import Reason


@dataclass(frozen=True)
class ScalerState(Message):
    """A ``GradScaler``'s factor on the loss, its steps since that has changed, and those of each ``LambdaLR``."""

    scale: float
    growth_tracker: int
    scheduler_steps: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Gradients(Message):
    """A rank has computed its machine's part of a step.

    Attributes:
        global_step, turn: the number of the step, and of the all-reduce within that step.
        numel, is_double: the length and the precision of the vector that the rank would write.
        origin: in its first all-reduce, a checksum of its weights and of the shape of its steps.
        content: a checksum of its gradients, if the machine has several ranks.
        fraction, tokens, micro_batches, count, can_recompute, checks: see ``Contribution`` in ``step/values.py``.
        norm: that of its unscaled gradients, as a mean over its own samples or tokens.
        scaler: None without a ``GradScaler``. The rank writes unscaled gradients.
        loss: its summand of the step's loss.
        seconds: how long it has computed since the last exchange.
        deviation: why it does not train as it does alone.
    """

    rank: int = 0
    ranks: int = 1
    global_step: int
    turn: int = 0
    numel: int
    is_double: bool = False
    origin: int = 0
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


@dataclass(frozen=True)
class CopyGradients(Message):
    """Write the gradients to this offset of the shared memory, or overwrite them with what is there."""

    offset: int
    writes: bool


@dataclass(frozen=True, kw_only=True)
class Proceed(Message):
    """Go on with the step.

    Attributes:
        is_reduced: if false, keep this machine's own gradients, and send none until the next sync point.
        recompute: first compute these micro-batches too, which are missing or in doubt, and send the gradients again.
        checks: the machines that are in doubt.
        loss: the loss of the whole step.
        scaler: the state that all scalers adopt. The result is scaled by it.
        needs_sync: stop at a sync point after this step.
    """

    is_reduced: bool = True
    recompute: tuple[int, ...] = ()
    checks: tuple[int, ...] = ()
    loss: float = 0.0
    scaler: ScalerState | None = None
    needs_sync: bool = False
