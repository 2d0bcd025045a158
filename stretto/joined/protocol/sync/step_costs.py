"""What a step would take with each synchronization. A run fills in measurements, and the forecast assumptions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.sync import cadence
from stretto.joined.protocol.sync.choosing import LEAST_BITS

COPY_SECONDS: Final = 2.5e-9
"""For each weight, to write it and to read it back."""
_OUTER_STEP_SECONDS: Final = 3e-8
"""For each weight, in the cheapest exchange of local steps."""
_STATE_COPIES: Final = 3
"""The weights and Adam's state are as large as so many gradients."""


@dataclass(frozen=True, kw_only=True)
class StepCosts:
    """The parts of a step, in seconds.

    Attributes:
        alone: all of it on the fastest machine.
        computing: the part of the busiest machine.
        all_reduce: by bits, each of its ``all_reduces``.
        weights: how many are trained.
        delay: of a gather.
        steps_made, steps_left: of the training.
        keeps_all_reduce: whether local steps are no choice for this training.
    """

    alone: float
    computing: float
    all_reduce: Mapping[int, float]
    all_reduces: int
    weights: int
    delay: float
    steps_made: int
    steps_left: int
    keeps_all_reduce: bool

    @property
    def with_all_reduce(self) -> float:
        """The gradients are rounded if that is worth it."""
        exact, rounded = (self.all_reduces * self.all_reduce[bits] for bits in (EXACT, LEAST_BITS))
        is_rounded = trade_offs.is_worth_another_model(exact - rounded, self.steps_left)
        return self.computing + (rounded if is_rounded else exact)

    @property
    def with_local_steps(self) -> float:
        costs = cadence.Costs(
            step=max(self.computing, 1e-6),
            exchange=self.all_reduce[LEAST_BITS] + self.weights * _OUTER_STEP_SECONDS,
            delays=cadence.delays_of_round(self.delay),
            copies=self.weights * COPY_SECONDS,
        )
        return costs.of_step(cadence.choose(costs, steps=self.steps_made))

    @property
    def allows_local_steps(self) -> bool:
        """Whether they would gain enough over one machine to justify another model."""
        return not self.keeps_all_reduce and trade_offs.is_clear_gain(self.alone, self.with_local_steps)

    @property
    def shared(self) -> float:
        """The least that the default could make of shared steps."""
        saved = self.all_reduces * self.all_reduce[LEAST_BITS]
        if self.allows_local_steps and trade_offs.is_worth_another_model(saved, self.steps_left):
            return min(self.with_all_reduce, self.with_local_steps)
        return self.with_all_reduce

    @property
    def needs_local_steps(self) -> bool:
        """Whether only those are faster than one machine."""
        return self.shared < self.alone < self.with_all_reduce

    @property
    def copy_seconds(self) -> float:
        """What it takes to give the other machines the state of one."""
        return _STATE_COPIES * self.all_reduce[EXACT]
