"""Chooses, before each round, whether the machines take turns. ``trade_offs.py`` has the conditions."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.shared.shortcuts import TURN_TAKING
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.divisions import step_times
from stretto.joined.protocol.divisions.dealing import NOISE_SECONDS, Dealer
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant, Report, Status
from stretto.joined.protocol.sync.step_costs import StepCosts
from stretto.joined.protocol.sync.turn_costs import TurnCosts

_BACKWARD: Final = 0.5
"""The part of a step in which gradients can travel."""
_PATIENCE_SECONDS: Final = 10.0
_PAUSE_SECONDS: Final = 600.0
"""Turns that were given up are tried again after so much training. That doubles each time."""


def may_accumulate(state: RunState, report: Report) -> bool:
    """Return whether a machine can have several turns for one update. Its steps must have a single backward pass."""
    return report.data.recipe.micro_batches == state.all_reduce.all_reduces == 1 and len(report.optimizers) <= 1


def complete_times(measured: Mapping[int, float], machines: Collection[int]) -> dict[int, float]:
    """Return the seconds of a step for each machine. One that was not timed is taken to be like the others."""
    usual = statistics.median(measured.values() or [1.0])
    return {machine: measured.get(machine, usual) for machine in machines}


def pad_times(seconds: Mapping[int, float]) -> dict[int, float]:
    return {machine: own + NOISE_SECONDS for machine, own in seconds.items()}


class TurnChoice:
    """The choice of one round, to which the ``active`` scripts have come."""

    def __init__(self, config: RunConfig, statuses: Sequence[Status], active: Sequence[Participant]) -> None:
        self._config = config
        self._machines = [s.machine for s in statuses if s.machine is not None and s.state != "failed"]
        self._active = active
        self._step = active[0].global_step

    @property
    def are_possible(self) -> bool:
        has_obstacle = any(one.report.data.recipe.turn_obstacle for one in self._active)
        return not has_obstacle and TURN_TAKING not in self._config.disabled_shortcuts

    def find_first_step(self, state: RunState, alone: float) -> int | None:
        """Return the step after which ``--fastest`` may take turns; None if it never does."""
        first = trade_offs.find_first_turn(alone, state.last_step)
        if first is None or self._config.keeps_training or not self.are_possible:
            return None
        return max(first if state.sharing.turns_since is None else 0, state.use.avoids_turns_until)

    def find_costs(self, state: RunState, step: StepCosts) -> TurnCosts:
        report = self._active[0].report
        times = state.use.times
        seconds = complete_times(times.whole, self._machines)
        for machine in (times.slowness.keys() & seconds.keys()) - times.whole.keys():
            seconds[machine] = times.slowness[machine] * min(times.whole.values())
        turns = Dealer(pad_times(seconds), max(self._machines) + 1, may_accumulate(state, report)).deal()
        timed_with = step.alone if state.sharing.has_turns else step.computing
        passes = max(report.data.recipe.micro_batches, step.all_reduces)
        return TurnCosts(
            step=step,
            length=sum(turns),
            computing=max(turns[machine] * own for machine, own in seconds.items()),
            hidden=_BACKWARD * max(0.0, step.alone - timed_with * bool(state.all_reduce.timings)) / passes,
            steps_per_epoch=report.data.steps_per_epoch,
        )

    def propose(self, state: RunState, step: StepCosts, otherwise: float) -> TurnCosts | None:
        """Return the costs of turns if the default should now prefer them to steps of so many seconds."""
        first = self.find_first_step(state, step.alone) if step.alone else None
        if first is None or self._step < first:
            return None
        costs = self.find_costs(state, step)
        return costs if trade_offs.prefers_turns(otherwise, costs.seconds, step.steps_left) else None

    def have_failed(self, state: RunState) -> bool:
        """Return whether the default ends its turns: they are impossible, or have been no clear gain for a while."""
        times = state.use.times
        are_slow = len(times.shared) == step_times.WINDOWS and times.in_vain >= _PATIENCE_SECONDS
        return are_slow or self._config.keeps_training or not self.are_possible

    def predict_gain(self, state: RunState, step: StepCosts) -> float:
        """Return how many times as fast ``--fastest`` would make a long run of one machine; 0 if it would not help."""
        if not (self._config.keeps_training and self.are_possible and len(self._machines) > 1):
            return 0.0
        if trade_offs.find_first_turn(step.alone, state.last_step) is None:
            return 0.0
        seconds = self.find_costs(state, dataclasses.replace(step, steps_left=trade_offs.LONG_TRAINING)).seconds
        return step.alone / seconds if trade_offs.is_fast_enough_for_turns(step.alone, seconds) else 0.0

    def give_up(self, use: MachineUse) -> MachineUse:
        pause = _PAUSE_SECONDS * (1 << use.failed_turns) / min(use.times.whole.values(), default=1.0)
        return replace(
            use,
            takes_turns=False,
            failed_turns=use.failed_turns + 1,
            avoids_turns_until=self._step + round(pause),
            times=replace(use.times, shared=(), in_vain=0.0),
        )
