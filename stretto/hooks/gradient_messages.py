"""The messages by which the ranks of a script get the gradients of a whole shared step.

A rank sends :class:`Gradients` after a backward pass, and follows orders until it gets :class:`Proceed`.
"""

from __future__ import annotations

from dataclasses import dataclass

from .encoding import Message


@dataclass(frozen=True, kw_only=True)
class Gradients(Message):
    """A rank has computed its machine's part of a step.

    Attributes:
        global_step, turn: the number of the step, and of the all-reduce within that step.
        numel, is_double: the length and the precision of the vector that the rank would write.
        origin: in its first all-reduce, a checksum of its weights and of the shape of its steps.
        content: a checksum of its gradients, if the machine has several ranks.
        fraction: how much of the step's samples it has computed.
        others: the micro-batches of the step that it has not computed, if it still can.
        loss: its summand of the step's loss.
        seconds: how long it has computed since the last exchange.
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
    others: tuple[int, ...] = ()
    loss: float = 0.0
    seconds: float = 0.0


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
        recompute: first compute these micro-batches too, which another machine has left, and send the gradients again.
        loss: the loss of the whole step.
        needs_sync: stop at a sync point after this step.
    """

    is_reduced: bool = True
    recompute: tuple[int, ...] = ()
    loss: float = 0.0
    needs_sync: bool = False
