"""What a rank asks of the way in which the machines divide its training."""

from __future__ import annotations

from typing import Protocol

from ...messages.rounds import Resume
from ...shared.assignments import Assignment, StepAssignment
from ..values import OwnPart, Weighting


class RankDivision(Protocol):
    """A way to divide a training. It has no state, so a rank can change it when it learns more about its script.

    Attributes:
        name: for messages and the saved run. Nothing outside the divisions decides by it.
        shards_epochs: whether the training loader yields only this machine's shard, and so has a smaller ``len()``.
        cuts_batches: whether that loader passes each batch through :meth:`cut`.
        skips_batches: whether it may leave the micro-batches of other machines unloaded.
        plans_steps: whether a framework's adapter begins each step, and computes only the micro-batches of its plan.
        is_in_lockstep: whether a step's number means the same on all machines. Then they can all-reduce its gradients,
            and meet before a save.
    """

    name: str
    shards_epochs: bool
    cuts_batches: bool
    skips_batches: bool
    plans_steps: bool
    is_in_lockstep: bool

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        """Return how much of each of its script's steps a machine computes, on average."""

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        """Return a machine's work in a step of ``count`` micro-batches. A whole step has the ``usual`` number."""

    def cut(self, own: StepAssignment, samples: int, batch_size: int, number: int) -> range:
        """Return this machine's samples of the batch with this ``number`` in its epoch."""

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        """Return the factor on a loss whose gradients will be all-reduced.

        Args:
            sliced: the fraction of its batch that :meth:`cut` has left; None if the batch is whole.
        """

    def weigh(self, own: OwnPart) -> Weighting:
        """Return how the accumulated gradients count in the all-reduce."""

    def fast_forward_until(self, orders: Resume) -> int:
        """Return the last step that a script with these orders goes through without training."""
