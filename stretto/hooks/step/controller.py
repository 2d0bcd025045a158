"""The order of the calls in one rank's training step. ``phases`` has the table that checks it.

With four micro-batches on two machines, a framework's adapter and PyTorch's hooks make these calls on one of them::

    begin_step(4)                   the plan assigns micro-batches 0 and 1
    work.take_micro_batches(...)    for each of the four; returns [0], [], [] and [1]
    work.begin_micro_batch(...)     before both forward passes; backward() then multiplies by work.loss_scale()
    contribute(...)                 the gradients go to the machine process
    on_reduced(answer)              they are now those of the whole step, and the script clips them and updates
    end_step(...)                   after optimizer.step()
    begin_sync(), end_sync()        if syncs.is_due: the rank waits while the machines exchange weights

With local steps there is no all-reduce, and the gradients become a mean over this machine's micro-batches. A plain loop
that accumulates has ``begin_passes``, ``work.begin_pass`` and ``end_passes`` in place of the first three calls. Any
other has no plan, so each of its backward passes may end with an all-reduce. A script that saves inside a step has a
sync point there.

The *loss scale* is Stretto's own factor for a machine's part of the work. That of a ``GradScaler`` comes on top.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ..messages.gradients import Proceed
from ..messages.rounds import Resume
from ..settings import Settings
from ..shared.reasons import Cause, because
from .all_reduce import AllReduceSchedule
from .counter import StepCounter
from .divisions import RankDivision
from .optimizer_calls import ParameterSet
from .orders import RunOrders
from .phases import PhaseEvent, Phases
from .sync_points import SyncSchedule
from .training import ScriptTraining
from .values import Contribution, EpochProgress, StepPlan
from .work import StepWork


class StepController:
    """The state machine of a step. Each method is an event, which it passes on to the owners of the step's state.

    A call in the wrong phase raises :class:`~.phases.PhaseError`, and changes nothing.

    Attributes:
        training: the recipe and the division.
        counter: the number of the step.
        orders: this machine's assignments, and how far it fast-forwards.
        syncs: when it next waits for a round.
        all_reduce: whether and when it all-reduces.
        work: the micro-batches of the step in progress.
    """

    def __init__(self, settings: Settings, *, is_elastic_restart: bool = False) -> None:
        self._has_last_step = settings.options.last_step is not None
        self._phases = Phases()
        self._is_sync_inside_step = False
        self.training = ScriptTraining(settings)
        self.counter = StepCounter()
        is_restarted = settings.briefing.has_begun or is_elastic_restart
        self.orders = RunOrders(settings.fractions, self.training, self.counter, is_restarted=is_restarted)
        self.syncs = SyncSchedule(settings, self._phases, self.training, self.counter, self.orders)
        self.all_reduce = AllReduceSchedule(settings, self._phases, self.training, self.orders, self.syncs)
        self._clear_work()

    @property
    def division(self) -> RankDivision:
        """The division of the present training. It may change, so do not keep it."""
        return self.training.division

    @property
    def is_waiting(self) -> bool:
        """Whether the rank is inside an all-reduce or a sync point."""
        return self._phases.is_waiting

    def announce_step(self, number: int, *, needs_full_sync: bool) -> None:
        """Call it when a framework has given the next step this number."""
        if self._has_last_step and not self.division.is_in_lockstep:
            return  # There, --steps counts the optimizer's steps, which differ after some resumes.
        self.counter.announce(number)
        self.syncs.announce(saves=needs_full_sync)

    def begin_step(self, count: int, *, scales_loss: bool = False) -> StepPlan:
        """Plan a step of ``count`` micro-batches, if the division assigns them."""
        self._phases.advance(PhaseEvent.BEGIN_STEP)
        self.counter.set_step_begun(True)
        return self.work.begin(count, scales_loss=scales_loss)

    def begin_passes(self, count: int) -> StepPlan:
        """Plan the backward passes up to a plain loop's next all-reduce. Its step may have further ones."""
        self._phases.advance(PhaseEvent.BEGIN_STEP)
        self.drop_plan()
        return self.work.begin(count, scales_loss=False)

    def end_passes(self, count: int) -> None:
        """Call it before that all-reduce, with the number of passes that the loop has really made."""
        self._phases.advance(PhaseEvent.AFTER_BACKWARD)
        self.work.shorten(count)

    def drop_plan(self) -> None:
        """Call it before a backward pass that all machines compute."""
        if self.work.plan is not None:
            self._clear_work()

    def after_backward(self) -> bool:
        """Return whether an all-reduce follows. Without an adapter, any backward pass may be the last of its step."""
        self._phases.advance(PhaseEvent.AFTER_BACKWARD)
        return self.all_reduce.is_owed and not self.all_reduce.is_accumulating

    def finish_locally(self) -> float:
        """Complete the gradients without an all-reduce. Return the factor that gives them the size they have alone.

        That is safer than a factor on the loss, which would count twice in a backward pass with two stages.
        """
        self._phases.advance(PhaseEvent.FINISH_LOCALLY)
        return self.work.local_factor

    def contribute(self, *, can_recompute: bool = False) -> Contribution:
        """Describe the gradients for the all-reduce. ``can_recompute``: whether the script has all micro-batches."""
        self._phases.advance(PhaseEvent.CONTRIBUTE)
        if self.orders.has_outdated_slices:
            self.training.note_deviation(because(Cause.OUTDATED_SLICES, self.counter.current_step))
        return self.work.describe(can_recompute=can_recompute)

    def on_reduced(self, offered: Contribution, answer: Proceed) -> float:
        """Follow the answer of the machine process, and return the factor that the gradients still need.

        If the answer has micro-batches to ``recompute``, the rank computes them, and contributes again.
        """
        self._phases.advance(PhaseEvent.RECOMPUTE if answer.recompute else PhaseEvent.END_ALL_REDUCE)
        if answer.needs_sync:
            self.syncs.request_sync()
        if answer.recompute:
            self.work.take_over(answer)
            return 1.0
        self.all_reduce.on_answer(offered, answer)
        self.work.on_reduced(offered)
        # If the run has declined, the gradients become a mean over this machine's samples.
        return 1.0 if answer.is_reduced or not offered.fraction else offered.mean_factor

    def end_step(self, parameters: ParameterSet, epoch: EpochProgress) -> None:
        """Call it when an optimizer has updated these parameters, or has skipped that."""
        self._phases.advance(PhaseEvent.END_STEP)
        has_trained = self.orders.may_update(parameters)
        added_steps = self.counter.count_update(parameters)
        self.syncs.on_update(added_steps, epoch, has_trained=has_trained)
        if added_steps or self.training.runs_whole_loop:  # (a plain loop's plan ends with any optimizer)
            self._clear_work()

    def abandon_step(self, continue_from: int | None = None) -> None:
        """Drop the step in progress, if there is one. The count may continue from another step of the run."""
        self._phases.advance(PhaseEvent.ABANDON_STEP)
        self.orders.set_turn(None)
        self._clear_work()
        if continue_from is not None:
            self.syncs.on_jump(continue_from - self.counter.global_step)
            self.counter.continue_from(continue_from)

    def begin_sync(self, *, before_save: bool = False) -> None:
        """Call it before the rank waits at a sync point."""
        is_inside_step = self.work.plan is not None or self.all_reduce.is_owed  # (a signal handler saves anywhere)
        self._phases.advance(PhaseEvent.BEGIN_SYNC)
        self._is_sync_inside_step = is_inside_step
        self.syncs.begin(before_save=before_save)

    def end_sync(self, orders: Resume, *, before_save: bool = False) -> None:
        """Follow the new orders: how long to train, with which assignments, and how far to fast-forward first."""
        self._phases.advance(PhaseEvent.END_SYNC_INSIDE_STEP if self._is_sync_inside_step else PhaseEvent.END_SYNC)
        self.training.settle_division()
        self.syncs.end(before_save=before_save)
        self.all_reduce.follow(orders)
        if orders.steps is not None:
            self.orders.follow(orders)
            self.counter.continue_from(orders.global_step)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Surround an all-reduce or a sync point with it, so that a script can go on after an exception there."""
        try:
            yield
        finally:
            if self._phases.is_waiting:
                self._phases.advance(PhaseEvent.INTERRUPT)

    def _clear_work(self) -> None:
        self.counter.set_step_begun(False)
        self.work = StepWork(self.training, self.counter, self.orders, self.all_reduce)
