"""What a machine does with its own script when the ranks have arrived.

At a sync point of a partial round, the ranks add the correction of the last round, write the fragments of the next one,
and train on. That needs nothing but the state of the run. At any other one, the ranks wait until the round has ended.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence
from itertools import zip_longest

from msgspec.structs import replace

from stretto.hooks.messages.rounds import Resume
from stretto.joined.protocol.attendance import is_current
from stretto.joined.protocol.disk import Disk
from stretto.joined.protocol.divisions import division_of, sync_mode_of
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.leadership import brief
from stretto.joined.protocol.ports import Block, Script, Weights
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Report, Status


class SyncPoints:
    """Owns the offer of this machine, from the arrival of its ranks until a round has taken it.

    Attributes:
        report: describes the offer; None if there is no offer.
        is_released: whether the script has gone on since the offer.
    """

    def __init__(self, script: Script, weights: Weights, disk: Disk) -> None:
        self._disk = disk
        self.script = script
        self._weights = weights
        self.report: Report | None = None
        self.is_released = False
        self._global_step = 0
        self._taken: Sequence[Block] = ()
        self._norm: float | None = None
        self._corrections: dict[Block, int] = {}
        self._earlier_steps = 0
        """The steps of offers that were withdrawn."""
        self._credit = 0.0
        """The part of a step that rounding has taken from the script."""
        self._sketch: list[float] = []
        self._is_sketch_due = False
        self._state_of_script: RunState | None = None
        self._state_of_corrections: RunState | None = None
        self._has_shared_weights = False
        self._record_end = -1
        """How far the script has got the record."""

    def wait(self, seconds: float, state: RunState) -> None:
        """Wait at most this long for the ranks, and serve them if they come."""
        if self.is_released:
            return
        self.script.wait(0.0 if self.report else seconds)
        if self.script.report is None:
            self.withdraw()
        elif self.report is None:
            self._sync(self.script.report, state)

    def _sync(self, report: Report, state: RunState) -> None:
        script = self.script
        if report.is_first:
            self._earlier_steps = 0
            self._record_end = -1
        records = {topic: text for topic, text in report.first_steps.items() if state.values.get(topic) != text}
        self.report = replace(report, steps=report.steps + self._earlier_steps, first_steps=records)
        self._global_step = script.global_step
        corrections = self._corrections
        self._corrections = {}
        if not is_current(state, script.machine, report):
            return
        if script.record is not None:
            self._disk.record.extend([script.record])
        if corrections:
            script.add(corrections)
            self._state_of_script = self._state_of_corrections
        if state.cadence.parts == 1 or report.written:
            return
        left_out = {slot for slot, _ in report.new} | self.find_idle(state)
        self._take(self._weights.blocks_of(state.due_fragments), left_out)
        if not script.is_waiting:
            self.withdraw()
            return
        if not (report.needs_full_sync or report.new or state.calls) and report.takes_past_after is None:
            self.release(state, state.cadence.stride)
        self._weights.updates.keep_sent(self._taken)
        self._norm = self._weights.updates.measure(self._taken)

    def describe(self, status: Status) -> Status:
        """Return ``status`` with what is known of the script."""
        script = self.script
        status = replace(status, machine=script.machine, quiet_seconds=round(script.quiet_seconds))
        status = replace(status, evaluation=script.evaluation, has_false_past=script.has_false_past)
        status = replace(status, applied=script.applied_sums, sum_wait=script.sum_wait)
        if self._is_sketch_due:
            status = replace(status, sketch=self._sketch)
            self._sketch = []
            self._is_sketch_due = False
        if self.report is not None:
            status = replace(status, report=self.report, norm=self._norm, is_released=self.is_released)
            return replace(status, state="waiting", global_step=self._global_step)
        status = replace(status, gradients=script.gradients, question=script.question)
        if script.state == "failed":
            status = replace(status, mismatch=script.mismatch)
            status = replace(status, suspects=script.suspects, may_restart=script.may_have_successor)
            status = replace(status, reason_to_train_again=script.reason_to_train_again)
        if script.state == "finished":
            is_shared = self._has_shared_weights and not script.has_stepped
            status = replace(status, state_of_script=self._state_of_script, has_shared_weights=is_shared)
            status = replace(status, checksum=script.checksum, folder=script.folder)
        return replace(status, state=script.state, global_step=script.global_step, exit_code=script.exit_code or 0)

    # The update

    def find_idle(self, state: RunState) -> set[Slot]:
        """A script that lags has no update for slots that the run has frozen."""
        lags = state.of(self.script.machine).missed and not state.of(self.script.machine).is_behind
        return {slot for slot in self.script.slots if slot.tensor in state.idle} if lags else set()

    def _take(self, blocks: Iterable[Block], left_out: Collection[Slot]) -> None:
        self._taken = [block for block in blocks if block.slot in self.script.slots and block.slot not in left_out]
        self.script.write(self._taken)

    def take(self, blocks: Iterable[Block], left_out: Collection[Slot]) -> float | None:
        """Let the waiting ranks write their weights, and return the norm of the update; None if a rank has ended."""
        self._take(blocks, left_out)
        return self._weights.updates.measure(self._taken) if self.script.is_waiting else None

    def take_optimizer_state(self) -> bool:
        """Copy it before the round's end. Return False if a rank has ended."""
        if self.script.is_waiting:
            self._disk.keep_ahead(self.script)
        return self.script.is_waiting

    def add_to_sketch(self, *, completes: bool) -> None:
        """A sketch covers all fragments: one fragment may only decay, and equally on all machines."""
        pairs = zip_longest(self._sketch, self._weights.updates.sketch(self._taken), fillvalue=0.0)
        self._sketch = [a + b for a, b in pairs]
        self._is_sketch_due = completes

    def discard(self) -> None:
        """Send nothing of what was taken. The script still has it."""
        self._weights.updates.discard(self._taken)
        self._taken = ()
        self._norm = None

    def withdraw(self) -> None:
        """Make no offer until the ranks arrive again."""
        if self.report is not None:
            self.discard()
            self._earlier_steps = self.report.steps
            self.report = None
            self.is_released = False

    def forget_weights(self) -> None:
        """This machine was cut off, so its script has missed a round."""
        self.discard()
        self._corrections = {}
        if self.is_released:
            self.withdraw()

    # The result

    def correct_later(self, state: RunState) -> None:
        """The ranks add the difference between the new shared weights and what they have sent, when they next come."""
        self._corrections = self._weights.updates.find_corrections()
        self._state_of_corrections = state

    def give(self, slots: Iterable[Slot], state: RunState, *, repairs: bool = False) -> None:
        """Let the waiting ranks read the weights of the run."""
        self.script.read([slot for slot in slots if slot in self.script.slots], repairs=repairs)
        self._state_of_script = state

    def release(self, state: RunState, steps: int) -> None:
        """Let a waiting script make its part of this number of steps of the run."""
        assert self.report is not None
        own = state.of(self.script.machine)
        if self.report.is_first or self.report.needs_full_sync:
            self._credit = 0.0 if self.report.needs_full_sync else self.report.steps * (own.pace - 1)
        self.resume(state, state.sharing.count_steps(steps) * own.steps_per_step)
        self.is_released = True

    def end_round(self, state: RunState, steps: int, *, has_shared_weights: bool) -> None:
        """The round has taken the offer. A script that still waits is released for this number of steps."""
        self._disk.keep(self.script, state)
        if self.report is not None and not self.report.lacks_past:
            self._disk.keep_past(self.script.history, state.round)
        if not self.is_released:
            self.release(state, steps)
        self._has_shared_weights = has_shared_weights
        self.report = None
        self.is_released = False
        self._taken = ()
        self._norm = None
        self._earlier_steps = 0

    def resume(self, state: RunState, steps: float) -> None:
        whole = max(1, round(steps + self._credit))
        self._credit = self._credit + steps - whole
        self._has_shared_weights = False
        rates = state.rates if state.of(self.script.machine).follows_rates else {}
        config = self._weights.config
        mode = sync_mode_of(config, state)
        is_alone = sum(own.round >= state.round - 1 for own in state.replicas.values()) == 1
        is_local = mode.is_managed and not mode.is_synchronous and not is_alone
        order = Resume(whole, self._global_step, rates, state.has_old_rates, state.factor, averages_weights=is_local)
        self.script.briefing = brief(self.script.machine, state, config)
        order = division_of(config).complete(order, state, self.script.machine)
        self.script.resume(self._add_record(order))

    def _add_record(self, order: Resume) -> Resume:
        """Give a script that repeats steps or epochs the pieces that it lacks."""
        if order.fast_forward_until <= order.global_step and not (self.report and self.report.lacks_past):
            return order
        pieces = self._disk.record.after(self._record_end)
        self._record_end = self._disk.record.end
        return dataclasses.replace(order, record=tuple(one for one in pieces if one.global_step >= order.global_step))
