"""Whole micro-batches: each machine computes some of those that a step accumulates. That is right for any loss.

The framework divides each loss by the number of micro-batches, so the machines' gradients only need adding. If several
machines compute the same micro-batch, as in a step that no adapter has planned, each counts with its fraction of it.
"""

from __future__ import annotations

from ...shared.assignments import Assignment, StepAssignment, assign_step
from ...shared.features import Feature
from ...shared.recipes import BATCHES
from ..values import OwnPart, Weighting


class MicroBatchDivision:
    """The division that deals out the micro-batches of each step."""

    name = BATCHES
    features = frozenset({Feature.MICRO_BATCHES})
    cut = None
    is_in_lockstep = True
    has_whole_steps = False

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        return assignment.fraction_of(machine)

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        return assign_step(assignment, machine, step, count, usual)

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        if own.plan is None:
            return 1.0
        return own.plan.slice_fraction if own.plan.assigned else 0.0

    def weigh(self, own: OwnPart) -> Weighting:
        if own.plan is None:
            return Weighting(weight=own.usual_fraction, fraction=own.usual_fraction)
        fraction = own.covered / own.plan.count * own.plan.slice_fraction
        if own.tokens is None:
            return Weighting(weight=1.0, fraction=fraction)
        # The framework has divided by an estimate of the step's tokens. The all-reduce divides by the true number.
        return Weighting(weight=own.tokens.divisor, fraction=fraction, tokens=own.tokens.own * own.plan.slice_fraction)
