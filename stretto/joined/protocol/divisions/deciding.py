"""Gets the policy what it must know before each round, and carries out its decision.

``machine_use.py`` has the phases. Among machines that share, ``balancing.py`` leaves out those that are too slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from stretto.hooks.shared.reasons import Cause
from stretto.hooks.shared.recipes import BATCHES, SLICES
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import events
from stretto.joined.protocol.divisions import measuring, step_times
from stretto.joined.protocol.policy import choice
from stretto.joined.protocol.policy.values import LOCAL_STEPS, Candidate, DivisionDecision, Measurements, Permissions
from stretto.joined.protocol.replicas import ReplicaState
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.status import Participant, Status, has_newcomer
from stretto.joined.protocol.sync import link_monitor

_TIMING_GROWTH: Final = 4
"""Whole steps are timed again before an old time decides, and whenever the run has grown by this factor."""
_PROBING: Final = 0.01
"""The part of the time that regular probes may take."""
_PAUSE_SECONDS: Final = 120.0
"""Between two of them. It doubles with each call of the spares, up to a limit."""
_MAX_DOUBLINGS: Final = 5


class RoundDecider:
    """The decision of one round, to which the ``active`` scripts have come."""

    def __init__(self, config: RunConfig, statuses: Sequence[Status], active: Sequence[Participant]) -> None:
        self._config = config
        self._statuses = statuses
        self._active = active
        self._step = active[0].global_step
        self._data = active[0].report.data

    def needs_probe(self, state: RunState) -> bool:
        """Return whether the link is probed first: regularly, after a surprise, and before spares are called."""
        state = self._measure(state)
        use = state.use
        own = state.all_reduce
        if len(self._statuses) == 1 or not (state.round and self._has_choice(state)):
            return False
        if use.trainer is not None and use.trainer not in use.times.whole:
            return False
        steps = self._step - own.link.step
        seconds = steps * use.decision.seconds
        is_cheap = own.link.seconds <= _PROBING * seconds
        is_regular = is_cheap and seconds >= _PAUSE_SECONDS * 2 ** min(use.calls, _MAX_DOUBLINGS)
        if is_regular or own.link.machines != len(self._statuses):
            return True
        if use.trainer is not None:
            if not (use.decision.seconds and own.sizes):
                return True
            decision = self._decide(state)[2]
            is_new = decision.needs_noise != use.decision.needs_noise
            return is_new or (not use.calls and decision.candidate.way != "alone")
        may_recover = own.probe_step is not None and self._step >= own.probe_step
        is_due = step_times.is_surprising(use, is_cheap=is_cheap) or (is_cheap and may_recover)
        return is_due and steps > MIN_INTERVAL and own.link.step != state.global_step  # (a probe ends a comparison)

    def review(self, state: RunState) -> RunState:
        """Return the state from which the round is planned."""
        if any(one.report.hides_gradients for one in self._active):  # (a copy would lack that optimizer's state)
            return _update(state, trainer=None, chosen=None, is_apart=False, needs_timing=False, takes_turns=False)
        state = self._follow_options(self._measure(state))
        use = state.use
        if not self._has_choice(state):
            return _update(state, needs_timing=False, is_apart=False)
        if use.trainer is not None:
            is_measured = state.all_reduce.link.step == self._step and use.trainer in use.times.whole
            return self._carry_out(*self._decide(state)) if is_measured and state.all_reduce.sizes else state
        if self._config.may_train_alone and not self._is_timed(state):
            return _update(state, needs_timing=not use.takes_turns and (use.is_apart or self._data.division != BATCHES))
        return self._carry_out(*self._decide(state)) if state.all_reduce.sizes else state

    def _measure(self, state: RunState) -> RunState:
        noise_scale, useful_batches = measuring.measure_noise(state, self._active)
        times = step_times.measure(state, self._active)
        return _update(state, times=times, noise_scale=noise_scale, useful_batches=useful_batches)

    def _follow_options(self, state: RunState) -> RunState:
        """End what a resume or the script has ruled out. If all machines must train, they may need turns at once."""
        config = self._config
        can_take_turns = measuring.can_take_turns(config, self._active)
        if not config.may_train_alone:
            can_share = all(measuring.can_share_steps(config, one.report.data) for one in self._active)
            divide = config.options.divide
            takes_turns = can_take_turns and (divide == "turns" or (divide != "steps" and not can_share))
            has_work = len(self._statuses) > 1 and (takes_turns or can_share)
            return _update(state, takes_turns=takes_turns, calls_spares=state.use.trainer is not None and has_work)
        if config.keeps_training and state.all_reduce.blames_link:
            state = events.clear_obstacle(state)
        use = state.use
        return _update(
            state,
            times=replace(use.times, slowness={}) if self._has_new_spare(state) else use.times,
            takes_turns=use.takes_turns and can_take_turns and not config.keeps_training,
            is_undivided=use.is_undivided or not (state.has_begun or self._data.recipe.framework),
            chosen=use.chosen if any(one.machine == use.chosen for one in self._active) else None,
        )

    def _has_new_spare(self, state: RunState) -> bool:
        """It may get the number of a slow machine."""
        return has_newcomer(self._statuses) and len(self._statuses) < state.sharing.machines

    def _has_choice(self, state: RunState) -> bool:
        own = state.all_reduce
        is_changing = state.use.calls_spares or state.use.chosen is not None
        is_changing |= (own.obstacle is None) != (own.until is None)  # Local steps are about to begin or end.
        if is_changing or (own.obstacle is not None and not own.blames_link):
            return False
        return self._config.may_train_alone or (self._config.options.strategy is None and len(self._active) > 1)

    def _is_timed(self, state: RunState) -> bool:
        use = state.use
        if not state.round or (use.is_apart and not any(one.report.whole_seconds for one in self._active)):
            return False
        is_fresh = use.times.timed_at == self._step or not use.needs_timing
        return is_fresh and step_times.time_alone(state, self._active) > 0

    def _find_present(self, state: RunState) -> Candidate:
        """The first whole batches are as good as one machine. But a resumed run keeps slices that it cannot time."""
        use = state.use
        own = state.all_reduce
        has_changed = own.deviation is not None and own.deviation.cause in (Cause.SAVED, Cause.SAVED_FAULT)
        has_changed &= not (use.times.passes or state.sharing.turns_since)
        if use.trainer is not None or (use.needs_timing and not (use.decision.seconds or has_changed)):
            return Candidate()
        has_turns = use.takes_turns or (state.sharing.has_turns and self._config.may_train_alone)
        return Candidate("turns" if has_turns else "steps", LOCAL_STEPS if own.obstacle else own.bits or EXACT)

    def _decide(self, state: RunState) -> tuple[RunState, Measurements, DivisionDecision]:
        config = self._config
        present = self._find_present(state)
        measured = measuring.measure(config, state, self._statuses, self._active, present.way)
        times, measured = step_times.add_excess(state, measured, present)
        way = None if config.may_train_alone else present.way
        allowed = Permissions(way=way, may_change_model=not config.keeps_training)
        decision = choice.choose(measured, allowed, replace(state.use.decision, candidate=present))
        return _update(state, times=times), measured, decision

    def _carry_out(self, state: RunState, measured: Measurements, decision: DivisionDecision) -> RunState:
        use = state.use
        way = decision.candidate.way
        present = self._find_present(state).way
        if present == "steps" and "steps" in measured.work and self._is_timing_due(state, is_leaving=way != present):
            return _update(state, needs_timing=True)
        # A script that is catching up first gets its chance, unless several share the steps too slowly without it.
        must_wait = way == "turns" != present or (way == "alone" and len(self._active) == 1)
        if must_wait and use.trainer is None and not self._is_settled(state):
            return _update(state, needs_timing=present == "alone")
        state = events.decide_division(state, decision)
        if decision.needs_noise and (way == "alone" or use.trainer is not None):
            state = events.update(state, sharing=replace(state.sharing, has_paired_batches=True))
        if way == "turns" != present:  # The speeds at slices say little about whole batches.
            speeds = {machine: (1 / whole, self._step) for machine, whole in use.times.whole.items()}
            state = events.update(state, sharing=replace(state.sharing, speeds=speeds))
        if use.trainer is not None:
            return state if way == "alone" else _update(state, calls_spares=True, calls=use.calls + 1)
        if way == "alone":
            fastest = step_times.find_fastest(state, self._active)
            return events.clear_obstacle(_update(state, chosen=fastest.machine))
        return link_monitor.set_exchange(state, measured, decision.candidate)

    def _is_timing_due(self, state: RunState, *, is_leaving: bool) -> bool:
        times = state.use.times
        if self._data.division != SLICES or not self._config.may_train_alone:
            return False
        is_rare = self._step > _TIMING_GROWTH * times.timed_at
        has_newcomer = any(one.machine not in times.whole for one in self._active)
        return self._step - times.timed_at > step_times.FRESH_STEPS and (is_leaving or is_rare or has_newcomer)

    def _is_settled(self, state: RunState) -> bool:
        settled = (ReplicaState.ACTIVE, ReplicaState.SPARE)
        # A script that has failed since the last round is about to start again.
        running = [s for s in self._statuses if s.state != "failed" or state.of(s.machine).round == state.round]
        return all(state.of(status.machine).state in settled for status in running)


def _update(state: RunState, **changes: Any) -> RunState:
    return events.update(state, use=replace(state.use, **changes))
