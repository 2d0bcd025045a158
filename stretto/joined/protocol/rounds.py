"""One round, in which all machines exchange weights.

A *partial* round exchanges the fragments that are due, while the scripts train on. In a *full* round, all scripts wait.
A full round is needed before a script evaluates or saves, for new or loaded weights, and to admit a replica.
Between all-reduces, most rounds only compare checksums. While a machine trains alone, it keeps the weights to itself.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice
from statistics import median
from typing import Final

from msgspec.structs import replace

from stretto.errors import NetworkError, StrettoError
from stretto.joined.protocol import agreement, events
from stretto.joined.protocol.divisions import Division, division_of
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.layout import Slot, count_weights
from stretto.joined.protocol.plan import NewSlots, Plan, find_new_slots, judge_updates, matching_slots
from stretto.joined.protocol.ports import Block, Exchange, Group, Host, Weights
from stretto.joined.protocol.reporting.notices import Notices
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunState
from stretto.joined.protocol.state_transfer import StateTransfer
from stretto.joined.protocol.status import Participant, Status, furthest_first, has_newcomer
from stretto.joined.protocol.sync import SyncMode, cadence
from stretto.joined.protocol.sync.all_reduce import give_up_early, may_only_compare
from stretto.joined.protocol.sync_points import SyncPoints

_MEASURED_ROUNDS: Final = 7
_MEASURED_SECONDS: Final = 5.0
"""Shorter trainings say too little about the speeds of the machines."""
# The values of ``RunState.calls``: no script is released any more; scripts have got further steps.
_CALLED: Final = 1
_EXTENDED: Final = 2
_WEIGHTS_LOST: Final = (
    "all scripts that had the latest weights were lost at once; start the run again. Unless it is local, add "
    "--resume to continue from its saved state"
)


class _NoWeightsToAdmit(Exception):
    """New machines must wait: no script has finite weights to give them, and the last good ones lack some steps."""

    def __init__(self, machines: frozenset[int]) -> None:
        self.machines = machines


class Rounds:
    """Carries out the plans, and owns this machine's measurements.

    Attributes:
        speeds: of all machines, once they are measured.
        best_speeds: the highest of these so far, which a brief slowdown does not change.
    """

    def __init__(self, host: Host, group: Group, weights: Weights, notices: Notices) -> None:
        self._host = host
        self._group = group
        self._weights = weights
        self._notices = notices
        self._exchange_seconds = deque[float](maxlen=_MEASURED_ROUNDS)
        self.speeds: Mapping[int, float] = {}
        self.best_speeds: dict[int, float] = {}

    @property
    def exchange_seconds(self) -> float:
        return median(self._exchange_seconds or [0.0])

    @property
    def _division(self) -> Division:
        return division_of(self._weights.config)

    def _mode(self, state: RunState) -> SyncMode:
        return self._division.sync_mode(state)

    def run(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], own: SyncPoints | None
    ) -> RunState:
        """Make a round, or call the scripts together for a full one. Return the new state."""
        try:
            return self._run(state, statuses, participants, own)
        except _NoWeightsToAdmit as e:
            return self._run(state, statuses, [one for one in participants if one.machine not in e.machines], own)

    def _run(
        self, state: RunState, statuses: Sequence[Status], participants: Sequence[Participant], own: SyncPoints | None
    ) -> RunState:
        machines = {one.machine for one in participants}
        if own is not None and own.script.machine not in machines:
            own.discard()
            if own.is_released:
                own.withdraw()
            own = None
        if self._mode(state).is_synchronous:
            state = give_up_early(state, participants)
        use = state.use
        state = self._division.prepare(state, statuses, participants)
        participants = furthest_first(participants, state)
        new = find_new_slots(participants, self._weights.slots if state.round else ())
        plan = self._division.plan(state, statuses, participants, new)
        plan = dataclasses.replace(plan, has_whole_steps=not use.exchanges)
        plan = self._mode(state).amend(state, plan, statuses, [*self._weights.slots, *new])
        if not self._mode(plan.state).is_synchronous:
            self._weights.begin_local_steps()

        offers = [status for status in statuses if status.machine in machines]
        must_be_full = plan.needs_full_sync or plan.is_full or bool(new) or has_newcomer(statuses)
        if state.cadence.parts > 1 and not must_be_full:
            return self._run_partial(state, plan, statuses, offers, own)
        if calls := self._call_together(state, plan, offers, own):
            kept = use if self._mode(state).is_synchronous else state.use  # (local steps may be ending for it)
            return events.update(events.call_full_round(state, calls), use=kept)
        if own is not None and plan.state.use.is_spare(own.script.machine) and not new:
            own = None  # Its script is about to be stopped.
        is_all_reduced = self._mode(state).is_synchronous and self._mode(plan.state).is_synchronous
        # A new trainer makes a copy for its spares, unless each of them has made the first steps itself.
        has_copy = use.trainer == plan.state.use.trainer or (use.is_apart and len(plan.weights) == len(statuses))
        may_skip = is_all_reduced and has_copy and may_only_compare(plan, statuses)
        if may_skip and (not _sends_weights(plan, statuses) or self._are_weights_equal(plan, statuses, own)):
            return self._run_without_weights(state, plan, statuses, own)
        unites_scripts = use.is_apart and plan.is_exact and _sends_weights(plan, statuses)
        if unites_scripts and not self._are_weights_equal(plan, statuses, own):
            plan = plan.with_state(events.part_optimizers(plan.state))
        after = self._run_full(state, plan, statuses, new, own)
        return events.update(state, use=replace(use, calls_spares=False)) if after is None else after

    def _call_together(self, state: RunState, plan: Plan, offers: Sequence[Status], own: SyncPoints | None) -> int:
        """Bring the scripts to the same place. Return the new ``RunState.calls``, or 0 if they are all there."""
        if any(status.is_released for status in offers):
            if own is not None and own.is_released:
                own.withdraw()
            return _CALLED
        if state.calls < _EXTENDED and (short := self._division.find_short(plan)):
            if own is not None and own.script.machine in short:
                own.resume(state, short[own.script.machine])
                own.withdraw()
            return _EXTENDED
        return 0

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

    def _are_weights_equal(self, plan: Plan, statuses: Sequence[Status], own: SyncPoints | None) -> bool:
        """Return whether all scripts have the same finite weights. Only a checksum leaves their devices."""
        digest = own.script.digest_weights() if own is not None and own.script.machine in plan.weights else None
        found = gather(self._group, () if digest is None else (digest,), tuple[int, ...])
        digests = {found[s.label] for s in statuses if s.machine in plan.weights and s.label in found}
        return len(digests) == 1 and all(digests)

    def _run_without_weights(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], own: SyncPoints | None
    ) -> RunState:
        self._weights.skip_round()
        after = self._commit_whole(plan, statuses)
        after = self._adapt(state, after, plan, statuses)
        if own is not None:
            own.give([], after)
            steps = self._mode(after).steps_to_next_round(after, plan, self._weights)
            own.end_round(after, steps, has_shared_weights=True)
        return after

    def _run_full(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], new: NewSlots, own: SyncPoints | None
    ) -> RunState | None:
        """Return None if the only sender is lost meanwhile. Another script then sends, or the run resumes a copy."""
        mode = self._mode(state)
        has_trainer = state.use.trainer is not None or plan.state.use.trainer is not None
        has_updates = bool(plan.weights)
        if own is not None:
            own.discard()
        self._weights.unpark()
        if new:
            self._add_slots(state, statuses, plan, new, own)
        scope = mode.find_scope(state, plan, self._weights)
        plan = dataclasses.replace(plan, steps=scope.steps)
        if scope.needed:
            norms = self._take_updates(plan, scope.needed, new, own, is_alone=has_trainer)
            plan = judge_updates(mode.check_updates(plan, norms), norms)
            is_lost = has_updates and not norms
            would_admit_old_weights = plan.has_diverged and bool(plan.admitted)
            if has_trainer and (is_lost or would_admit_old_weights):
                return self._abandon(own)
            _check_admission(plan)

        has_one_sender = has_updates and (plan.has_whole_steps or has_trainer) and plan.is_exact
        if has_one_sender:
            # Scripts that have trained apart may differ, as by a GPU's order of sums. All get the state of one.
            plan = dataclasses.replace(plan, written=dict(islice(plan.written.items(), 1)))
            self._weights.skip_round()  # (until the weights of this round have come)
        if _sends_weights(plan, statuses):
            after, is_together = self._exchange(state, plan, statuses, scope.fragments, own)
            if self._weights.skipped_rounds and not plan.has_diverged:
                if state.use.trainer is None and not has_one_sender:
                    raise NetworkError(_WEIGHTS_LOST)
                return self._abandon(own)
        else:
            after, is_together = self._keep_own_weights(plan, statuses, own), True
        has_read_all = own is not None and self._give_weights(state, after, plan, scope.changed, own)
        self._weights.park()
        if is_together:
            transfer = StateTransfer(self._group, self._weights, plan, statuses, None if own is None else own.script)
            if plan.needs_full_sync and after.use.exchanges:
                transfer.sync_buffers()
            transfer.copy_history()
            receivers = mode.find_receivers(after, plan, statuses)
            after = transfer.copy_optimizer_state(after, receivers)
            self._notices.on_missing_optimizer_state(plan.admitted.difference(receivers))

        after = self._adapt(state, after, plan, statuses, may_switch=is_together)
        if own is not None:
            steps = self._mode(after).steps_to_next_round(after, plan, self._weights)
            own.end_round(after, steps, has_shared_weights=has_read_all and not self._weights.differ)
        return after

    def _keep_own_weights(self, plan: Plan, statuses: Sequence[Status], own: SyncPoints | None) -> RunState:
        if own is not None and own.script.machine in plan.weights:
            self._weights.keep_written()
        elif own is not None:
            own.discard()
        return self._commit_whole(plan, statuses)

    def _commit_whole(self, plan: Plan, statuses: Sequence[Status]) -> RunState:
        fragments = range(self._weights.fragments)
        survivors = {status.machine for status in statuses if status.label in self._group.labels}
        return self._division.commit(plan, fragments, len(fragments), survivors)

    def _abandon(self, own: SyncPoints | None) -> RunState | None:
        if own is not None:
            own.withdraw()
        self._weights.park()
        return None

    def _take_updates(
        self, plan: Plan, blocks: Sequence[Block], new: NewSlots, own: SyncPoints | None, *, is_alone: bool
    ) -> dict[int, float]:
        """Return the norms of all updates. A script has none for slots that it began from other values than the run."""
        norms = {}
        if own is not None and own.report is not None and own.script.machine in plan.weights:
            left_out = {slot for slot, _ in own.report.new} - matching_slots(own.report, new)
            norm = own.take(blocks, left_out | own.find_idle(plan.state))
            if norm is not None and (not is_alone or own.take_optimizer_state()):
                norms[own.script.machine] = norm
        return {m: norm for found in gather(self._group, norms, dict[int, float]).values() for m, norm in found.items()}

    def _give_weights(
        self, before: RunState, after: RunState, plan: Plan, changed: Sequence[Block], own: SyncPoints
    ) -> bool:
        """Let this machine's script read the result. Return whether it has all weights of the run."""
        machine = own.script.machine
        is_rejected = machine in plan.rejected
        if is_rejected and plan.has_diverged:
            return False
        if machine == after.use.trainer and machine in plan.weights and not (own.report and own.report.new):
            own.give([], after)  # They are its own.
            return True
        slots = dict.fromkeys(block.slot for block in changed) if machine in plan.weights else self._weights.slots
        own.give(slots, after, repairs=is_rejected or before.of(machine).needs_repair)
        return len(slots) == len(self._weights.slots)

    def _exchange(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], fragments: range, own: SyncPoints | None
    ) -> tuple[RunState, bool]:
        """Return the state after the exchange, and whether all present machines have been in this round."""
        total = self._weights.fragments
        weight = 0.0
        if own is not None:
            weight = plan.weights.get(own.script.machine, 0.0)
            if not weight:
                own.discard()
            elif state.round and not plan.written and agreement.is_sketched(state):
                own.add_to_sketch(completes=fragments.stop == total)
        exchange = self._describe_exchange(state, plan, statuses, fragments, weight)
        is_together = True
        if plan.weights or exchange.admits:
            begun = self._host.now()
            is_together = self._weights.exchange(exchange)
            is_typical = (state.cadence.is_short or len(exchange.outer) == len(fragments)) and not plan.written
            if fragments and is_typical:
                seconds = max(1e-6, self._host.now() - begun + state.delay - cadence.delays_of_round(state.delay))
                self._exchange_seconds.append(seconds * total / len(fragments))
        labels = self._group.labels if is_together else self._weights.contributors
        survivors = {status.machine for status in statuses if status.label in labels}
        return self._division.commit(plan, fragments, total, survivors), is_together

    def _describe_exchange(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], fragments: range, weight: float
    ) -> Exchange:
        admits = self._mode(state).is_managed and has_newcomer(statuses)
        ages = state.ages_of(self._weights.fragments)
        aged = [fragment for fragment in fragments if ages[fragment] + plan.steps >= cadence.MIN_OUTER_STEPS]
        return Exchange(
            steps=max(1, plan.steps),
            share=weight * len(self._group.labels) / sum(plan.weights.values()) if weight else 0.0,
            fragments=fragments,
            outer=aged if plan.has_outer_step and not admits else [],
            is_exact=plan.is_exact,
            needs_full_sync=plan.needs_full_sync,
            admits=admits,
            written={s.label: plan.written[s.machine] for s in statuses if s.machine in plan.written},
        )

    def _adapt(
        self, before: RunState, state: RunState, plan: Plan, statuses: Sequence[Status], *, may_switch: bool = True
    ) -> RunState:
        """Return the state with the cadence and the factor on the learning rates for the next rounds."""
        self._measure_speeds(state, plan.participants)
        self._notices.on_round(before, plan, self._weights.config, self.speeds)
        has_equalized = self._weights.equalizes
        state = self._mode(state).adapt(state, plan, statuses, self._weights, may_switch=may_switch)
        if has_equalized and not self._weights.equalizes:
            self._notices.on_cheap_outer_step()
        return events.update(state, factor=self._division.find_factor(state, plan))

    def _measure_speeds(self, state: RunState, participants: Sequence[Participant]) -> None:
        if state.steps < 2 * MIN_INTERVAL or len(participants) != self._weights.config.machines:
            return
        if state.steps * min(one.report.step_seconds for one in participants) >= _MEASURED_SECONDS:
            self.speeds = self._division.measure_speeds(participants)
            self.best_speeds |= {m: max(speed, self.best_speeds.get(m, 0.0)) for m, speed in self.speeds.items()}

    def _add_slots(
        self, state: RunState, statuses: Sequence[Status], plan: Plan, new: NewSlots, own: SyncPoints | None
    ) -> None:
        """Give all machines the initial values of new slots."""
        weights = self._weights
        is_start = not state.round
        slots = list(new)
        weights.add(slots, {name for one in plan.participants for name in one.report.unequalized})
        matching = {one.machine: matching_slots(one.report, new) for one in plan.participants}
        if own is not None:
            own.script.write(map(Block, matching[own.script.machine]), initial=True)
            if not own.script.is_waiting:
                raise StrettoError(f"the script of machine {own.script.machine} ended while its weights were read")
            if plan.only_compares and own.script.machine in plan.weights:
                own.release(plan.state, self._mode(state).steps_to_next_round(state, plan, weights))
        if is_start and any(len(found) < len(slots) for found in matching.values()):
            self._notices.on_different_weights(plan.participants[0].machine)
        self._spread(slots, matching, statuses)

        step_seconds = cadence.measure(state, statuses, plan.participants, 0).step
        equalizes = cadence.can_equalize(weights.slots, statuses, step_seconds)
        weights.begin_exchanging(slots, equalizes=equalizes)
        if is_start:
            self._host.remove_mark()
            self._notices.on_start(plan, weights.config, count_weights(slots))
        if self._mode(state).is_managed and not (equalizes or plan.is_exact):
            self._notices.on_cheap_outer_step()

    def _spread(self, slots: Sequence[Slot], matching: Mapping[int, set[Slot]], statuses: Sequence[Status]) -> None:
        """Send each slot from the machines that have its right values. What all of them have does not travel."""
        by_holders: dict[tuple[int, ...], list[Slot]] = {}
        for slot in slots:
            holders = tuple(s.label for s in statuses if s.machine is not None and slot in matching.get(s.machine, ()))
            if len(holders) < len(statuses):
                by_holders.setdefault(holders, []).append(slot)
        for holders, missing in by_holders.items():
            self._weights.spread(missing, holders)


def _check_admission(plan: Plan) -> None:
    if plan.is_exact and plan.has_diverged and plan.admitted:
        raise _NoWeightsToAdmit(plan.admitted)


def _sends_weights(plan: Plan, statuses: Sequence[Status]) -> bool:
    """A new machine process enters the group only by an exchange. A script whose update is left out needs one too."""
    return plan.state.use.exchanges or has_newcomer(statuses) or bool(plan.rejected and plan.weights)
