"""One round, which all machines make together.

A *partial* round exchanges the fragments that are due, while the scripts train on. In a *full* round, all scripts wait.
A full round is needed at the end of a pass, for new or loaded weights, and for a machine that joins.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.errors import StrettoError
from stretto.hooks.messages import StateTensor
from stretto.joined.protocol import agreement, cadence, moments, summing
from stretto.joined.protocol.divisions import Division, division_of
from stretto.joined.protocol.followers import plan_buffer_buckets
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.notices import Notices
from stretto.joined.protocol.plan import (
    NewSlots,
    Plan,
    find_new_slots,
    judge_updates,
    matching_slots,
)
from stretto.joined.protocol.ports import Block, Exchange, Group, Host, Weights
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunState
from stretto.joined.protocol.status import Participant, Status, furthest_first
from stretto.joined.protocol.sync_points import SyncPoints

_MEASURED_ROUNDS: Final = 7
_MEASURED_SECONDS: Final = 5.0
"""Shorter trainings say too little about the speeds of the machines."""
_CALLED, _EXTENDED = 1, 2
"""The values of ``RunState.calls``: no script is released any more; scripts have got further steps."""


class Rounds:
    """Carries out the plans, and owns this machine's measurements.

    Attributes:
        speeds: of all machines, once they are measured.
        best_speeds: the highest of these so far, which a passing slowdown does not change.
    """

    def __init__(self, host: Host, group: Group, weights: Weights, notices: Notices) -> None:
        self._host, self._group, self._weights, self._notices = host, group, weights, notices
        self._exchange_seconds = deque[float](maxlen=_MEASURED_ROUNDS)
        self.speeds: Mapping[int, float] = {}
        self.best_speeds: dict[int, float] = {}

    @property
    def exchange_seconds(self) -> float:
        return statistics.median(self._exchange_seconds or [0.0])

    @property
    def _division(self) -> Division:
        return division_of(self._weights.config)

    def run(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], own: SyncPoints | None
    ) -> RunState:
        """Make a round, or call the scripts together for a full one. Return the new state."""
        if own is not None and own.script.machine not in (one.machine for one in participants):
            own.discard()
            if own.is_released:
                own.withdraw()
            own = None
        state = self._division.prepare(state, statuses, participants)
        participants = furthest_first(participants, state)
        new = find_new_slots(participants, self._weights.slots)
        plan = self._division.plan(state, statuses, participants, new)
        if state.all_reduces(self._weights.config):
            plan = summing.make_exact(plan, (slot.tensor for slot in (*self._weights.slots, *new)))
        offers = [status for status in statuses if status.machine in {one.machine for one in participants}]
        if state.cadence.parts > 1 and not (plan.needs_full_sync or plan.is_full or new or _has_newcomer(statuses)):
            return self._run_partial(state, plan, statuses, offers, own)
        if any(status.is_released for status in offers):
            if own is not None and own.is_released:
                own.withdraw()
            return replace(state, calls=max(state.calls, _CALLED))
        if state.calls < _EXTENDED and (short := self._division.find_short(plan)):
            if own is not None and own.script.machine in short:
                own.resume(state, short[own.script.machine])
                own.withdraw()
            return replace(state, calls=_EXTENDED)
        return self._run_full(state, plan, statuses, new, own)

    def _run_partial(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], offers: Sequence[Status], own: SyncPoints | None
    ) -> RunState:
        norms = {s.machine: s.norm for s in offers if s.machine is not None and s.norm is not None}
        plan = judge_updates(plan, norms)
        after, _ = self._exchange(state, plan, statuses, state.due_fragments, own)
        after = self._adapt(state, after, plan, statuses)
        if own is not None and own.report is not None:
            machine = own.script.machine
            if machine not in norms:
                own.give(self._weights.slots, after, repairs=state.of(machine).needs_repair)
            elif machine not in plan.rejected:
                own.correct_later(after)
                if own.report.new:
                    own.give([slot for slot, _ in own.report.new], after)
            own.end_round(after, state.cadence.stride, has_shared_weights=False)
        return after

    def _run_full(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], new: NewSlots, own: SyncPoints | None
    ) -> RunState:
        weights = self._weights
        if own is not None:
            own.discard()
        if new:
            self._add_slots(state, statuses, plan, new, own)
        lacks_fastest = plan.weights and all(state.of(machine).pace < 1 for machine in plan.weights)
        if lacks_fastest and state.round and not (weights.config.is_default or plan.needs_full_sync):
            plan = dataclasses.replace(plan, steps=weights.steps_to_exchange)  # (their fewer steps are the interval)
        fragments, written, changed = self._find_extent(state, plan, statuses)
        if written:
            norms = self._take_updates(plan, written, new, own)
            plan = judge_updates(summing.check_drift(plan, norms) if plan.is_exact else plan, norms)
        after, is_together = self._exchange(state, plan, statuses, fragments, own)
        has_read_all = False
        if own is not None and not (plan.has_diverged and own.script.machine in plan.rejected):
            machine = own.script.machine
            slots = dict.fromkeys(block.slot for block in changed) if machine in plan.weights else weights.slots
            own.give(slots, after, repairs=machine in plan.rejected or state.of(machine).needs_repair)
            has_read_all = len(slots) == len(weights.slots)
        if is_together and plan.needs_full_sync:
            self._sync_buffers(plan, statuses, own)
        if is_together:
            script = None if own is None else own.script
            after = moments.transfer_optimizer_state(self._group, weights, after, plan, statuses, script)
        after = self._adapt(state, after, plan, statuses, may_switch=is_together)
        if own is not None:
            steps = cadence.steps_after_full_round(after) if weights.config.is_default else weights.steps_to_exchange
            if self._only_compares(state, plan, statuses):
                steps = MIN_INTERVAL - plan.steps
            own.end_round(after, steps, has_shared_weights=has_read_all and not weights.differ)
        return after

    def _sync_buffers(self, plan: Plan, statuses: Sequence[Status], own: SyncPoints | None) -> None:
        """Give the scripts that end a pass the same buffers. Only those whose updates count offer theirs."""
        ended = {one.machine: one.report for one in plan.participants if one.report.needs_full_sync}
        if len(ended) < 2 or not any(report.has_changed_buffers for report in ended.values()):
            return
        script = own.script if own is not None and own.script.machine in ended else None
        weight = plan.weights.get(script.machine, 0.0) if script is not None else 0.0
        offers = gather(self._group, script.changed_buffers if script is not None and weight else [], list[StateTensor])
        ordered = sorted(statuses, key=lambda s: s.machine != plan.state.leader)
        scripts = {s.label: plan.state.of(s.machine) for s in ordered if s.machine in ended}
        for bucket in plan_buffer_buckets({label: offers[label] for label in scripts if label in offers}, scripts):
            self._weights.share(bucket, script, weight)

    def _only_compares(self, state: RunState, plan: Plan, statuses: Sequence[Status]) -> bool:
        """Return whether this is the first round of the default strategy, and has no reason to exchange updates."""
        return self._weights.config.is_default and not (
            state.round or plan.needs_full_sync or plan.is_full or _has_newcomer(statuses)
        )

    def _find_extent(
        self, state: RunState, plan: Plan, statuses: Sequence[Status]
    ) -> tuple[range, list[Block], list[Block]]:
        """Return the fragments that a full round exchanges, the blocks that it needs, and those that it changes."""
        weights = self._weights
        every = range(weights.fragments)
        blocks = weights.blocks_of(every)
        if weights.config.is_default:
            return (range(0), [], []) if self._only_compares(state, plan, statuses) else (every, blocks, blocks)
        fragments = every if plan.needs_full_sync or plan.steps >= weights.steps_to_exchange else range(0)
        needs_all = plan.needs_full_sync or any(one.report.new for one in plan.participants)
        return (fragments, blocks, blocks) if needs_all else (fragments, *weights.blocks_of_schedule())

    def _take_updates(self, plan: Plan, blocks: list[Block], new: NewSlots, own: SyncPoints | None) -> dict[int, float]:
        """Return the norms of all updates. A script has none for slots that it began from other values than the run."""
        norms = {}
        if own is not None and own.report is not None and own.script.machine in plan.weights:
            left_out = {slot for slot, _ in own.report.new} - matching_slots(own.report, new)
            if (norm := own.take(blocks, left_out | own.find_idle(plan.state))) is not None:
                norms[own.script.machine] = norm
        return {m: norm for found in gather(self._group, norms, dict[int, float]).values() for m, norm in found.items()}

    def _exchange(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], fragments: range, own: SyncPoints | None
    ) -> tuple[RunState, bool]:
        """Return the state after the exchange, and whether all present machines have been in this round."""
        weights, count = self._weights, self._weights.fragments
        weight = plan.weights.get(own.script.machine, 0.0) if own is not None else 0.0
        if own is not None and not weight:
            own.discard()
        elif own is not None and state.round and not plan.written and agreement.is_sketched(state):
            own.add_to_sketch(completes=fragments.stop == count)
        admits = weights.config.is_default and _has_newcomer(statuses)
        ages = state.ages if len(state.ages) == count else (0,) * count
        aged = [fragment for fragment in fragments if ages[fragment] + plan.steps >= cadence.MIN_OUTER_STEPS]
        exchange = Exchange(
            steps=max(1, plan.steps),
            share=weight and weight * len(self._group.labels) / sum(plan.weights.values()),
            fragments=fragments,
            outer=aged if plan.has_outer_step and not admits else [],
            is_exact=plan.is_exact,
            needs_full_sync=plan.needs_full_sync,
            admits=admits,
            written={s.label: plan.written[s.machine] for s in statuses if s.machine in plan.written},
        )
        begun, is_together = self._host.now(), True
        if plan.weights or admits:
            is_together = weights.exchange(exchange)
            if fragments and len(exchange.outer) == len(fragments) and not plan.written:
                seconds = max(1e-6, self._host.now() - begun + state.delay - cadence.delays_of_round(state))
                self._exchange_seconds.append(seconds * count / len(fragments))
        labels = self._group.labels if is_together else weights.contributors
        survivors = {status.machine for status in statuses if status.label in labels}
        return self._division.commit(plan, fragments, count, survivors), is_together

    def _adapt(
        self, before: RunState, state: RunState, plan: Plan, statuses: Sequence[Status], *, may_switch: bool = True
    ) -> RunState:
        """Return the state with the cadence and the factor for the next rounds."""
        weights, config, participants = self._weights, self._weights.config, plan.participants
        is_timed = state.steps >= 2 * MIN_INTERVAL and len(participants) == config.machines
        if is_timed and state.steps * min(one.report.step_seconds for one in participants) >= _MEASURED_SECONDS:
            self.speeds = self._division.measure_speeds(participants)
            self.best_speeds |= {m: max(speed, self.best_speeds.get(m, 0.0)) for m, speed in self.speeds.items()}
        self._notices.on_round(before, plan, config, self.speeds)
        if not config.is_default or state.all_reduces(config):
            return state
        costs = cadence.measure(state, statuses, participants, _count_weights(weights.slots))
        if may_switch and weights.equalizes and not _can_equalize(weights.slots, statuses, 2 * costs.step):
            weights.stop_equalizing()
            self._notices.on_cheap_outer_step()
        slowest = min(state.of(one.machine).steps_per_step for one in participants)
        chosen = cadence.choose(costs, steps=state.steps, fragments=weights.fragments, slowest=min(1.0, slowest))
        if chosen.parts == state.cadence.parts or not state.next_fragment:
            state = replace(state, cadence=chosen)
            if any(status.exchange_seconds for status in statuses):
                self._notices.on_cadence(chosen, costs)
        return replace(state, factor=self._division.find_factor(state, plan))

    def _add_slots(
        self, state: RunState, statuses: Sequence[Status], plan: Plan, new: NewSlots, own: SyncPoints | None
    ) -> None:
        """Give all machines the initial values of new slots. Values that all machines have already do not travel."""
        weights, is_start, slots, participants = self._weights, not self._weights.slots, list(new), plan.participants
        weights.add(slots)
        matching = {one.machine: matching_slots(one.report, new) for one in participants}
        if own is not None:
            own.script.write(map(Block, matching[own.script.machine]), initial=True)
            if not own.script.is_waiting:
                raise StrettoError(f"the script of machine {own.script.machine} ended while its weights were read")
            if self._only_compares(state, plan, statuses) and own.script.machine in plan.weights:
                own.release(plan.state, MIN_INTERVAL - plan.steps)
        if is_start and any(len(found) < len(slots) for found in matching.values()):
            self._notices.on_different_weights(next(s for s in statuses if s.machine == participants[0].machine))
        by_holders: dict[tuple[int, ...], list[Slot]] = {}
        for slot in slots:
            holders = tuple(s.label for s in statuses if s.machine is not None and slot in matching.get(s.machine, ()))
            if len(holders) < len(statuses):
                by_holders.setdefault(holders, []).append(slot)
        for holders, missing in by_holders.items():
            weights.spread(missing, holders)
        equalizes = _can_equalize(weights.slots, statuses, cadence.measure(state, statuses, participants, 0).step)
        weights.begin_exchanging(slots, equalizes=equalizes)
        if is_start:
            self._host.remove_mark()
            self._notices.on_start(len(participants), weights.config, _count_weights(slots), plan.state)
        if weights.config.is_default and not (equalizes or plan.is_exact):
            self._notices.on_cheap_outer_step()


def _has_newcomer(statuses: Sequence[Status]) -> bool:
    return any(status.sees_newcomer for status in statuses)


def _count_weights(slots: Iterable[Slot]) -> int:
    return sum(math.prod(slot.shape) for slot in slots)


def _can_equalize(slots: Iterable[Slot], statuses: Sequence[Status], step_seconds: float) -> bool:
    return cadence.can_equalize(_count_weights(slot for slot in slots if len(slot.shape) > 1), statuses, step_seconds)
