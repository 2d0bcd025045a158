"""Divided epochs: each machine trains its own shard of the data, in fewer steps than the script makes alone."""

from __future__ import annotations

from ...shared.assignments import Assignment, StepAssignment
from ...shared.features import Feature
from ...shared.recipes import EPOCHS
from ..values import OwnPart, Weighting


class EpochDivision:
    """The division in which each step belongs to one machine. Rounds average the machines' updates."""

    name = EPOCHS
    features = frozenset[Feature]()
    cut = None
    is_in_lockstep = False
    has_whole_steps = False

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        return 1.0

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        return StepAssignment(range(count))

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        return 1.0

    def weigh(self, own: OwnPart) -> Weighting:
        return Weighting(weight=1.0, fraction=1.0)
