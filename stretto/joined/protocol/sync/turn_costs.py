"""What a step would take if the machines took turns. A run fills in measurements, and the forecast assumptions."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from stretto.hooks.shared.cycles import COMMON_STEPS, LEAST_STEPS
from stretto.hooks.shared.tiles import BUCKETS
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.sync.cadence import STEPS_WITH_TURNS
from stretto.joined.protocol.sync.step_costs import StepCosts

IDLE_SECONDS: Final = 0.002
"""What a loop and its hooks are taken to need in another machine's turn."""
_FAR_FASTER: Final = 2.5
"""Local steps harm the model more than larger batches do. So they replace a useful all-reduce only for such a gain."""


@dataclass(frozen=True, kw_only=True)
class TurnCosts:
    """The seconds of a step with turns.

    Attributes:
        step: the costs of a shared step.
        length: the steps of a cycle.
        computing: what the busiest machine needs for its turns in a cycle.
        hidden: how much more of an all-reduce its backward pass hides than it does in ``step``.
        steps_per_epoch: 0 if that is not known.
    """

    step: StepCosts
    length: int
    computing: float
    hidden: float
    steps_per_epoch: int

    @property
    def cycle(self) -> StepCosts:
        """The costs of a cycle, as if that were one step."""
        step = self.step
        return replace(
            step,
            alone=step.alone * self.length,
            computing=self.computing + IDLE_SECONDS * (self.length - 1),
            all_reduce={bits: max(x - self.hidden, x / BUCKETS) for bits, x in step.all_reduce.items()},
            steps_made=STEPS_WITH_TURNS,
            steps_left=step.steps_left // self.length,
        )

    @property
    def with_all_reduce(self) -> float:
        return self.cycle.with_all_reduce * self.cycles_per_step

    @property
    def with_local_steps(self) -> float:
        return self.cycle.with_local_steps * self.cycles_per_step

    @property
    def prefers_local_steps(self) -> bool:
        if trade_offs.is_fast_enough_for_turns(self.step.alone, self.with_all_reduce):
            return self.with_all_reduce > _FAR_FASTER * self.with_local_steps
        return trade_offs.is_clear_gain(self.with_all_reduce, self.with_local_steps)

    @property
    def seconds(self) -> float:
        return self.with_local_steps if self.prefers_local_steps else self.with_all_reduce

    @property
    def cycles_per_step(self) -> float:
        """A step that all machines compute takes as long as a cycle. So does the rest of a cycle that an epoch cuts."""
        if 0 < self.steps_per_epoch < LEAST_STEPS:
            return 1.0
        common = (COMMON_STEPS + 1) / self.steps_per_epoch if self.steps_per_epoch else 0.0
        return common + (1 - common) / self.length
