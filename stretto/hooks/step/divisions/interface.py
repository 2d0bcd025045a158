"""What a rank asks of the way in which the machines divide its training."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...shared.assignments import Assignment, StepAssignment
from ...shared.features import Feature
from ..values import OwnPart, Weighting


class RankDivision(Protocol):
    """A way to divide a training. It has no state, so a rank can change it when it learns more about its script.

    Attributes:
        name: for messages and the saved run. Nothing outside the divisions decides by it.
        features: those whose handlers it needs. The handlers that only other divisions need are left out.
        is_in_lockstep: whether a step's number means the same on all machines. Then they can all-reduce its gradients,
            and meet before a save. Otherwise the training loader yields only this machine's shard.
        has_whole_steps: whether the machines are in lockstep, and each computes all of a step or nothing.
    """

    name: str
    features: frozenset[Feature]
    is_in_lockstep: bool
    has_whole_steps: bool

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        """Return how much of each of its script's steps a machine computes, on average."""

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        """Return a machine's work in a step of ``count`` micro-batches. A whole step has the ``usual`` number."""

    @property
    def cut(self) -> Callable[[StepAssignment, int, int, int], range] | None:
        """Its sampler within a batch, such as :meth:`.SliceDivision.cut`; None if batches stay whole."""

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        """Return the factor on a loss whose gradients will be all-reduced.

        Args:
            sliced: the fraction of its batch that :meth:`cut` has left; None if the batch is whole.
        """

    def weigh(self, own: OwnPart) -> Weighting:
        """Return how the accumulated gradients count in the all-reduce."""
