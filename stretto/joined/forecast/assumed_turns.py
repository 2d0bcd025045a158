"""The times of a run whose machines take turns, and the step after which the default would begin them."""

from __future__ import annotations

import math
from typing import Final

from stretto.joined.forecast.assumed_run import AssumedLink, AssumedRun, Outcome
from stretto.joined.forecast.profile import GradientProfile, ScriptProfile
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.sync.choosing import LOCAL_STEPS
from stretto.joined.protocol.sync.step_costs import StepCosts
from stretto.joined.protocol.sync.turn_costs import TurnCosts

_GROWTH: Final = 1.05
"""The choice is tried again whenever the training has grown by this factor."""


class AssumedTurns(AssumedRun):
    """Turns from the first step on. Each machine has one in a cycle."""

    def __init__(self, profile: ScriptProfile, gradients: GradientProfile, machines: int, link: AssumedLink) -> None:
        super().__init__(profile.divided_by("turns"), machines, link)
        step = self._find_costs(gradients)
        self._costs = TurnCosts(
            step=step, length=machines, computing=step.computing, hidden=0.0, steps_per_epoch=profile.steps_per_epoch
        )

    def find_start(self, shared_step: float | None) -> int | None:
        """Return the step after which the default takes turns; None if it never does.

        Args:
            shared_step: its seconds until then; None if one machine trains.
        """
        profile = self._profile
        costs = self._costs
        alone = costs.step.alone
        recipe = profile.last.data.recipe
        last_step = recipe.last_step or recipe.steps or None  # (a run does not get the forecast's --steps)
        if (step := trade_offs.find_first_turn(alone, last_step)) is None:
            return None
        step = max(step, profile.first_step, 1)
        epoch = profile.steps_per_epoch or 1
        while step < profile.first_step + (profile.steps_left or trade_offs.LONG_TRAINING):
            left = trade_offs.expect_steps_left(step, last_step, epoch * math.ceil(step / epoch))
            has_machines = shared_step is not None or trade_offs.is_worth_calling_spares(
                alone, costs.seconds, left, costs.step.copy_seconds
            )
            if has_machines and trade_offs.prefers_turns(min(alone, shared_step or alone), costs.seconds, left):
                return step
            step = math.ceil(_GROWTH * step)
        return None

    @property
    def _shortening(self) -> float:
        return 1 / self._costs.cycles_per_step

    def _judge_update(self, gradients: GradientProfile) -> tuple[StepCosts, bool]:
        return self._costs.cycle, self._costs.prefers_local_steps

    def _hide(self, gradients: GradientProfile) -> float:
        # Without a loader, the gradients travel only after the last step of their cycle.
        return gradients.hidden if self._profile.last.data.is_divided else 0.0

    def _share_steps(self, gradients: GradientProfile) -> Outcome:
        profile = self._profile
        computing = self._costs.cycle.computing / gradients.all_reduces
        bits = profile.options.gradient_bits or self._choose_bits(gradients, computing)[-1]
        cycles = math.ceil(profile.steps / self._shortening)
        if bits != LOCAL_STEPS:
            return self._all_reduce(gradients, computing, [bits], cycles)
        local = self._make_local_steps(profile.steps)
        idle = self._costs.cycle.computing - self._costs.computing
        return local._replace(seconds=local.seconds + cycles * idle)
