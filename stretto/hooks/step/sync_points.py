"""When a rank next waits for a round, and whether that round is a full one."""

from __future__ import annotations

from typing import Final

from ..settings import Settings
from .counter import StepCounter
from .orders import RunOrders
from .phases import Phase, Phases
from .training import ScriptTraining
from .values import EpochProgress

_SHORT_EPOCH: Final = 16
_TINY_EPOCH: Final = 8


class SyncSchedule:
    """The choice of a rank's sync points.

    Attributes:
        needs_full_sync: whether the script may evaluate, save or end next, so that all machines need equal weights.
    """

    def __init__(
        self, settings: Settings, phases: Phases, training: ScriptTraining, counter: StepCounter, orders: RunOrders
    ) -> None:
        self._settings = settings
        self._phases = phases
        self._training = training
        self._counter = counter
        self._orders = orders
        self.has_synced = False
        self.steps_since_sync = 0
        self.needs_full_sync = False
        self._is_save_announced = False
        self._is_requested = False
        self._is_fully_synced = False
        self._has_skipped_full_sync = False  # In the latest step, through which the rank has fast-forwarded.

    # For the hooks

    @property
    def is_due(self) -> bool:
        """Whether the rank stops at a sync point after the optimizer step that has just ended."""
        has_made_steps = self.steps_since_sync >= (self._orders.latest.steps or 0)
        is_wanted = has_made_steps or self.needs_full_sync or self._is_requested
        others_sync_fully = self.needs_full_sync or self._has_skipped_full_sync
        return is_wanted and self._counter.calls.can_exchange(needs_full_sync=others_sync_fully)

    def can_admit(self, *, before_save: bool = False) -> bool:
        """Return whether a script that catches up could go on from this sync point.

        A plain loop cannot if a further optimizer has stepped after the step's usual sync point, or if its epoch has
        ended between two optimizers that take turns.
        """
        is_between_optimizers = before_save and not self._counter.is_step_complete
        return self._training.is_run_by_trainer or not (self._counter.calls.is_extra or is_between_optimizers)

    @property
    def is_due_before_save(self) -> bool:
        """Whether the script needs a sync point before it evaluates, saves or ends."""
        if self._phases.is_waiting or self._phases.current is Phase.INTERRUPTED:
            return False
        # A rank that was admitted by a full sync of this step has its result.
        was_admitted_here = self._counter.global_step == self._orders.latest.last_full_sync and not self.needs_full_sync
        others_sync_again = self._has_skipped_full_sync and self._may_sync_again
        has_result = self._is_fully_synced or (was_admitted_here and not others_sync_again)
        return self._counter.has_begun and self._orders.may_save and not has_result

    @property
    def _may_sync_again(self) -> bool:
        """Whether a machine with one batch more or less may call another optimizer, so that all must sync again."""
        return self._counter.calls.may_go_on and self._settings.options.strategy is None

    def awaits_last_step(self, epoch: EpochProgress) -> bool:
        """Return whether epochs are tiny, and ``--steps`` says that this one is not the last."""
        is_tiny = 0 < epoch.steps < _TINY_EPOCH and not self._settings.shares
        return is_tiny and self.has_synced and self._counter.global_step < (self._settings.options.last_step or 0)

    def request_sync(self) -> None:
        """Ask for a sync point after the step in progress."""
        self._is_requested = True

    def request_full_sync(self) -> None:
        """Call it if the script may evaluate, save or end after the step that has just ended."""
        self._has_skipped_full_sync = self._orders.fast_forwards(self._counter.global_step)
        self.needs_full_sync = not self._has_skipped_full_sync

    # For the controller

    def announce(self, *, saves: bool) -> None:
        """Note whether a framework will evaluate, save or end after its next step."""
        self._is_save_announced = saves

    def on_update(self, added_steps: int, epoch: EpochProgress, *, has_trained: bool) -> None:
        """Call it when the counter has counted an optimizer's call."""
        self._is_fully_synced = False
        if not added_steps:
            # The other machines repeat their full sync after this optimizer, so a rank that has caught up must too.
            self.needs_full_sync |= has_trained and self._has_skipped_full_sync
            return
        self._has_skipped_full_sync = False
        saves = self._is_save_announced
        self._is_save_announced = False
        if not self._counter.has_begun:
            return
        was_postponed = self.needs_full_sync and self.steps_since_sync > 0
        is_last_step = self._counter.global_step == self._settings.options.last_step
        self.needs_full_sync = False
        if saves or was_postponed or is_last_step or self._syncs_after(epoch):
            self.request_full_sync()
        self.steps_since_sync += added_steps if self.has_synced else 1

    def _syncs_after(self, epoch: EpochProgress) -> bool:
        """Return whether an epoch ends with a sync point. Short ones need none if the framework tells when it saves."""
        training = self._training
        is_told = training.division.is_in_lockstep and training.recipe.counts_steps and epoch.steps < _SHORT_EPOCH
        return epoch.may_have_ended and not (is_told or self.awaits_last_step(epoch))

    def on_jump(self, steps: int) -> None:
        """Call it when the count moves by so many steps without an update."""
        self.steps_since_sync = max(0, self.steps_since_sync + steps)
        self._is_fully_synced &= not steps

    def begin(self, *, before_save: bool) -> None:
        self.needs_full_sync |= before_save

    def end(self, *, before_save: bool) -> None:
        self.has_synced = True
        self.steps_since_sync = 0
        self._is_requested = False
        self._is_fully_synced = self.needs_full_sync and not self._may_sync_again
        self._has_skipped_full_sync &= not self.needs_full_sync
        if before_save:
            self.needs_full_sync = False
