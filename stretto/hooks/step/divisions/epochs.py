"""Divided epochs: each machine trains its own shard of the data, in fewer steps than the script makes alone."""

from __future__ import annotations

from ...messages.rounds import Resume
from ...shared.assignments import Assignment, StepAssignment
from ...shared.recipes import EPOCHS
from ..values import OwnPart, Weighting


class EpochDivision:
    """The division in which each step belongs to one machine. Rounds average the machines' updates."""

    name = EPOCHS
    shards_epochs = True
    cuts_batches = False
    skips_batches = False
    plans_steps = False
    is_in_lockstep = False

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        return 1.0

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        return StepAssignment(range(count))

    def cut(self, own: StepAssignment, samples: int, batch_size: int, number: int) -> range:
        return range(samples)

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        return 1.0

    def weigh(self, own: OwnPart) -> Weighting:
        return Weighting(weight=1.0, fraction=1.0)

    def fast_forward_until(self, orders: Resume) -> int:
        """Return 0. A restarted script trains at once, and ``data/bookmark.py`` leaves out the finished batches."""
        return 0
