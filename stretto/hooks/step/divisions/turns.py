"""Turns: each machine computes some of the steps, with whole batches. That is right for any loss.

An all-reduce takes the mean over the batches of a cycle (``shared/cycles.py``). Outside of cycles, all machines compute
the same batch, and each counts with its fraction.
"""

from __future__ import annotations

from ...shared.assignments import Assignment, StepAssignment
from ...shared.features import Feature
from ...shared.recipes import TURNS
from ..values import OwnPart, Weighting


class TurnDivision:
    """The division that deals out whole steps. A run with shared steps has it while its assignment has turns."""

    name = TURNS
    features = frozenset({Feature.MICRO_BATCHES})  # It postpones the all-reduce of a loop that accumulates.
    cut = None
    is_in_lockstep = True
    has_whole_steps = True

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        return assignment.fraction_of(machine)

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        return StepAssignment(range(count))

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        return 1.0

    def weigh(self, own: OwnPart) -> Weighting:
        fraction = own.usual_fraction if own.turn is None else own.turn.own / own.turn.length
        return Weighting(weight=fraction / own.summed_steps, fraction=fraction)
