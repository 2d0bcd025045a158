"""Chooses, before each round, whether the machines share their steps, take turns, or let one train alone.

``machine_use.py`` has the phases. Among machines that share, ``balancing.py`` leaves out those that are too slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.shared.recipes import SLICES
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import events, trade_offs
from stretto.joined.protocol.divisions import step_times
from stretto.joined.protocol.divisions.estimates import can_share_steps, estimate_costs, protects_batch_norm
from stretto.joined.protocol.divisions.step_times import FRESH_STEPS
from stretto.joined.protocol.divisions.turn_choice import TurnChoice
from stretto.joined.protocol.events import apply
from stretto.joined.protocol.machine_use import Comparison, MachineUse
from stretto.joined.protocol.replicas import ReplicaState
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant, Status
from stretto.joined.protocol.sync import choosing
from stretto.joined.protocol.sync.step_costs import StepCosts
from stretto.joined.protocol.sync.turn_costs import TurnCosts

_LEAST_STEPS_FOR_TIMING: Final = 50
"""In a shorter training, the whole steps would cost too much of the gain."""
_TIMING_GROWTH: Final = 4
"""Whole steps are timed again before an old time decides, and whenever the training has grown by this factor."""
# Steps that have been shared for a while must first lose this part of their time, or so many seconds.
_PATIENCE: Final = 0.01
_PATIENCE_SECONDS: Final = 60.0
_PAUSE_SECONDS: Final = 120.0
"""The least time between two looks at the link. It doubles with each call of the spares, up to a limit."""
_MAX_DOUBLINGS: Final = 5
# Steps that have grown by these factors are a reason to look at the link, and to try the slices again.
_LONGER_STEPS: Final = 1.2
_OTHER_STEPS: Final = 2.0
_DOUBT_SECONDS: Final = 1800.0
"""Slices are also tried again after so much training. That doubles with each call of the spares."""
_TRYING: Final = 0.02
"""The part of the time that copies for the spares may take, if all their calls are in vain."""


def needs_probe(config: RunConfig, state: RunState, statuses: Sequence[Status]) -> bool:
    """Return whether the next round looks at the link, because the spares may have become useful."""
    use = state.use
    if use.trainer not in use.times.whole or use.calls_spares or len(statuses) == 1 or not config.may_train_alone:
        return False
    return state.global_step >= use.comparison.expires or _has_changed(use, len(statuses), _LONGER_STEPS)


def _has_changed(use: MachineUse, machines: int, factor: float) -> bool:
    """Return whether machines have come since the last comparison, or the steps have grown by this factor."""
    before = use.comparison
    whole = 0.0 if use.trainer is None else use.times.whole[use.trainer]
    return machines > before.machines or whole >= factor * before.alone


class MachineCount:
    """The choice of one round, to which the ``active`` scripts have come."""

    def __init__(self, config: RunConfig, statuses: Sequence[Status], active: Sequence[Participant]) -> None:
        self._config = config
        self._statuses = statuses
        self._active = active
        self._step = active[0].global_step
        self._data = active[0].report.data
        self._can_share = all(can_share_steps(config, one.report.data) for one in active)
        self._turns = TurnChoice(config, statuses, active)

    def review(self, state: RunState) -> RunState:
        """Return the state from which the round is planned."""
        if any(one.report.hides_gradients for one in self._active):  # (a copy would lack that optimizer's state)
            return _update(state, trainer=None, chosen=None, is_apart=False, needs_timing=False, takes_turns=False)
        if not self._config.may_train_alone:
            return self._use_all_machines(state)
        has_probed = needs_probe(self._config, state, self._statuses)
        state = _update(state, times=step_times.measure(state, self._active))
        if state.use.trainer is not None:
            return self._review_spares(state) if has_probed else self._count_spares(state)
        if not state.has_begun and not self._data.recipe.framework:
            state = _update(state, is_undivided=True)
        if any(one.machine == state.use.chosen for one in self._active):
            return state
        state = _update(state, chosen=None)
        return self._review_turns(state) if state.use.takes_turns else self._review_sharing(state)

    def _use_all_machines(self, state: RunState) -> RunState:
        """The user has chosen the division or the shares. Steps that cannot be shared then have turns at once."""
        divide = self._config.options.divide
        wants_turns = divide == "turns" or (divide != "steps" and not self._can_share)
        takes_turns = wants_turns and self._turns.are_possible
        has_work = len(self._statuses) > 1 and (takes_turns or self._can_share)
        state = _update(state, takes_turns=takes_turns, calls_spares=state.use.trainer is not None and has_work)
        if not takes_turns:
            return state
        return self._judge_local_turns(_update(state, times=step_times.measure(state, self._active)))

    def _count_steps_left(self, state: RunState) -> int:
        return trade_offs.expect_steps_left(self._step, state.last_step, state.use.times.epoch_end, least=0)

    def _find_costs(self, state: RunState, machines: int) -> StepCosts:
        return estimate_costs(self._config, state, self._active, machines)

    def _compare(self, state: RunState, costs: StepCosts, shared: float) -> Comparison:
        pause = max(_PAUSE_SECONDS, costs.copy_seconds / _TRYING if state.use.calls else 0.0)
        steps = pause * 2 ** min(state.use.calls, _MAX_DOUBLINGS) / costs.alone
        expires = self._step + round(steps)
        if self._step < (first_turn := self._turns.find_first_step(state, costs.alone) or 0):
            expires = min(expires, first_turn)
        gain = self._turns.predict_gain(state, costs)
        machines = len(self._statuses)
        return Comparison(alone=costs.alone, shared=shared, machines=machines, expires=expires, gain_of_fastest=gain)

    # While one machine trains

    def _count_spares(self, state: RunState) -> RunState:
        """One that replaces a lost spare is a reason to look again."""
        before = state.use.comparison
        return _update(state, comparison=replace(before, machines=min(before.machines, len(self._statuses))))

    def _review_spares(self, state: RunState) -> RunState:
        if self._doubts_slices(state):
            state = _update(state, times=replace(state.use.times, computing=0.0, slowness={}))
        costs = self._find_costs(state, len(self._statuses))
        state = _update(state, comparison=self._compare(state, costs, costs.shared), takes_turns=False)
        otherwise = min(costs.alone, costs.shared) if self._can_share else costs.alone
        turns = self._turns.propose(state, costs, otherwise)
        if turns and trade_offs.is_worth_calling_spares(
            costs.alone, turns.seconds, costs.steps_left, costs.copy_seconds
        ):
            return _update(self._begin_turns(state, turns, otherwise), calls_spares=True, calls=state.use.calls + 1)
        gains = trade_offs.is_worth_calling_spares(costs.alone, costs.shared, costs.steps_left, costs.copy_seconds)
        if not (gains and self._can_share):
            return state
        return _update(
            state, calls_spares=True, calls=state.use.calls + 1, avoids_local_steps=not costs.allows_local_steps
        )

    def _doubts_slices(self, state: RunState) -> bool:
        """Return whether their measured time may be that of other steps, other machines or a passing load."""
        is_old = self._active[0].report.effort.working > _DOUBT_SECONDS * (1 << state.use.calls)
        return is_old or _has_changed(state.use, len(self._statuses), _OTHER_STEPS)

    # While the machines take turns

    def _begin_turns(self, state: RunState, turns: TurnCosts, otherwise: float) -> RunState:
        """The speeds at slices say little about whole batches."""
        speeds = {machine: (1 / whole, self._step) for machine, whole in state.use.times.whole.items()}
        state = apply(state, events.SharingUpdated(replace(state.sharing, speeds=speeds)))
        return _update(
            state,
            takes_turns=True,
            before_turns=otherwise / turns.step.alone,
            comparison=self._compare(state, turns.step, turns.seconds),
            avoids_local_steps=not turns.prefers_local_steps,
        )

    def _review_turns(self, state: RunState) -> RunState:
        if self._turns.have_failed(state):
            return apply(state, events.UseUpdated(self._turns.give_up(state.use)))
        if len(self._active) == 1 and self._can_stop_others(state):
            return _update(state, takes_turns=False)
        return self._judge_local_turns(state)

    def _judge_local_turns(self, state: RunState) -> RunState:
        costs = self._find_costs(state, len(self._active))
        is_timed = bool(costs.alone) and len(self._active) > 1
        prefers_local_steps = is_timed and self._turns.find_costs(state, costs).prefers_local_steps
        return _judge_local_steps(state, avoids=not prefers_local_steps)

    # While the machines share their steps

    def _review_sharing(self, state: RunState) -> RunState:
        costs = self._find_costs(state, len(self._active))
        state = _judge_local_steps(
            state, avoids=not costs.allows_local_steps if costs.alone else costs.keeps_all_reduce
        )
        times = state.use.times
        is_timed = bool(costs.alone) and times.timed_at == self._step
        if state.use.is_apart and not any(one.report.whole_seconds for one in self._active):
            return _update(state, needs_timing=True)
        if state.use.needs_timing and not is_timed:
            return state
        shared = self._find_shared_seconds(state, costs)
        loses_time = trade_offs.prefers_one_machine(costs.alone, shared, self._count_steps_left(state))
        if stays_whole := protects_batch_norm(state, self._data):
            shared = costs.shared
            stays_whole = loses_time = not (costs.alone and trade_offs.is_clear_gain(costs.alone, shared))
        is_slower = bool(costs.alone) and (loses_time or not self._can_share)
        must_wait = stays_whole and not (costs.alone and self._can_stop_others(state))
        if must_wait or self._is_timing_due(state, costs, is_slower=is_slower):
            return _update(state, needs_timing=True)
        was_apart = state.use.is_apart
        state = _update(state, needs_timing=False, is_apart=False)
        otherwise = min(costs.alone, *times.shared or [costs.shared]) if self._can_share else costs.alone
        if turns := self._turns.propose(state, costs, otherwise):
            return self._begin_turns(state, turns, otherwise)
        if is_slower and self._can_stop_others(state):
            comparison = self._compare(state, costs, shared)
            fastest = step_times.find_fastest(state, times, self._active)
            state = _update(state, chosen=fastest.machine, comparison=comparison, avoids_local_steps=True)
            return apply(state, events.LinkRecovered())
        if was_apart and costs.needs_local_steps:
            slowdown = costs.with_all_reduce / costs.computing
            return apply(state, events.ObstacleFound(because(Cause.SLOW_LINK, slowdown)))
        return state

    def _find_shared_seconds(self, state: RunState, costs: StepCosts) -> float:
        """Return the measured time, or at first the predicted one; 0 while neither can be trusted."""
        times = state.use.times
        if not times.workers or (not state.use.calls and self._step - state.sharing.first < _LEAST_STEPS_FOR_TIMING):
            is_known = state.use.is_apart or len(state.all_reduce.timings) >= choosing.FEW_TIMINGS
            if is_known and len(times.shared) < step_times.WINDOWS:
                return costs.shared
        is_young = self._step - state.sharing.first < FRESH_STEPS
        patience = 0.0 if is_young else min(_PATIENCE_SECONDS, _PATIENCE * self._active[0].report.effort.working)
        return min(times.shared) if len(times.shared) == step_times.WINDOWS and times.lost >= patience else 0.0

    def _is_timing_due(self, state: RunState, costs: StepCosts, *, is_slower: bool) -> bool:
        times = state.use.times
        if self._data.division != SLICES or not self._can_share:
            return not (self._can_share or costs.alone)
        if costs.alone:
            is_rare = self._step > _TIMING_GROWTH * times.timed_at
            has_newcomer = any(one.machine not in times.whole for one in self._active)
            return self._step - times.timed_at > FRESH_STEPS and (is_slower or is_rare or has_newcomer)
        steps_left = self._count_steps_left(state)
        exchange = costs.all_reduces * costs.all_reduce[EXACT]
        if steps_left < _LEAST_STEPS_FOR_TIMING:
            return trade_offs.is_worth_timing(exchange, steps_left) and exchange > self._active[0].report.step_seconds
        shared = min(times.shared, default=self._active[0].report.step_seconds + exchange)
        return trade_offs.is_worth_timing(shared, steps_left)

    def _can_stop_others(self, state: RunState) -> bool:
        """A script that is catching up first gets its chance, unless several share the steps without it."""
        if (obstacle := state.all_reduce.obstacle) is not None and obstacle.cause is not Cause.SLOW_LINK:
            return False
        settled = (ReplicaState.ACTIVE, ReplicaState.SPARE)
        # A script that has failed since the last round is about to start again.
        running = [s for s in self._statuses if s.state != "failed" or state.of(s.machine).round == state.round]
        return len(self._active) > 1 or all(state.of(status.machine).state in settled for status in running)


def _judge_local_steps(state: RunState, *, avoids: bool) -> RunState:
    """The link monitor compares them only with the all-reduce."""
    own = state.all_reduce
    if avoids and own.until is None and own.obstacle is not None and own.obstacle.cause is Cause.SLOW_LINK:
        state = apply(state, events.LinkRecovered())
    return _update(state, avoids_local_steps=avoids)


def _update(state: RunState, **changes: Any) -> RunState:
    return apply(state, events.UseUpdated(replace(state.use, **changes)))
