"""The state machine of one rank's training step. It has no tensors, sockets or clocks.

::

    IDLE ─► COMPUTING ⇄ REDUCING ─► UPDATING ─► IDLE ⇄ SYNCING
                └──── local steps ─────┘

With four micro-batches on two machines, a framework's adapter and PyTorch's hooks make these calls on one of them::

    begin_step(4)               the plan assigns micro-batches 0 and 1
    take_micro_batches(...)     for each of the four; returns [0], [], [] and [1]
    begin_micro_batch(...)      before each of the two forward passes; backward() then multiplies by loss_scale()
    contribute(...)             the gradients go to the machine process
    on_reduced(answer)          they are now those of the whole step, and the script clips them and updates
    end_step(...)               after optimizer.step()
    begin_sync(), end_sync()    if is_sync_due: the rank waits at a sync point, where the machines exchange weights

With local steps there is no all-reduce, and the gradients become a mean over this machine's micro-batches. A plain loop
has no adapter and no plan: its loader yields slices, and each backward pass ends with an all-reduce. With divided
epochs, the controller only counts steps and chooses sync points. A script that saves inside a step has a sync point
there.

The *loss scale* is Stretto's own factor for a machine's part of the work. That of a ``GradScaler`` comes on top.

A rank *fast-forwards* through the steps that the run has made without it. Its script runs its loop, so that the loader
and the scheduler advance, but it contributes nothing and its optimizer changes nothing.
"""

from __future__ import annotations

from dataclasses import replace
from enum import Enum, auto
from typing import Final

from ..gradient_messages import Proceed
from ..messages import Resume
from ..settings import ALLREDUCE, Settings
from ..shared.assignments import Assignment, StepAssignment, assign_step, assignment_at
from ..shared.errors import UsageError
from ..shared.reasons import Cause, Reason, because
from ..shared.recipes import BATCHES, EPOCHS, SLICES, Recipe, choose
from .optimizer_calls import OptimizerCalls, ParameterSet
from .values import Contribution, EpochProgress, StepPlan, TokenCount

_SHORT_EPOCH: Final = 16
_TINY_EPOCH: Final = 8


class Phase(Enum):
    IDLE = auto()
    """Between two steps."""
    COMPUTING = auto()
    """The rank accumulates its own gradients."""
    REDUCING = auto()
    """It waits for the all-reduce."""
    UPDATING = auto()
    """It has the gradients that the optimizer is to apply."""
    SYNCING = auto()
    """It waits at a sync point."""


class StepController:
    """Others read its attributes, and change them only through its methods.

    Attributes:
        recipe, division: what is known of the script's steps, and how the machines divide them.
        plan: of the step in progress, if an adapter has begun it.
        global_step: the optimizer steps of the script, with those of a checkpoint that it has loaded.
        completed_steps: the same, but a step with several optimizers counts only after the last of them.
        needs_full_sync: whether the script may evaluate, save or end next, so that all machines need equal weights.
        orders: what the machine process said at the last sync point.
        hides_gradients: whether the optimizer uses gradients that an all-reduce cannot reach.
        deviation: why an adapter doubts that the script trains as it does alone.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.phase = Phase.IDLE

        # The training
        self.recipe = Recipe()
        self.division = self.wanted_division
        self._division_of_run = self.division
        self.is_run_by_trainer = False
        self.hides_gradients = False
        self.deviation: Reason | None = None
        self._has_begun = False

        # The count of the steps
        self.global_step = 0
        self.completed_steps = 0
        self._calls = OptimizerCalls()
        self._announced_step: int | None = None
        self._is_save_announced = False
        self._earlier_steps: int | None = None  # Made by the script's earlier trainings.
        self._attempted_steps = 0

        # The step in progress
        self.plan: StepPlan | None = None
        self._computed: list[int] = []
        self._recomputed: list[int] = []  # Taken over from other machines.
        self._checked: tuple[int, ...] = ()
        self._loss_scale = 1.0
        self._weight = 1.0
        self._tokens: TokenCount | None = None
        self._is_accumulating = False
        self._last_reduced = (0, 0)  # The step and the turn.

        # The sync points
        self.orders = Resume(steps=1)
        self.has_synced = False
        self.steps_since_sync = 0
        self.needs_full_sync = False
        self._assignments: tuple[Assignment, ...] = (Assignment(0, settings.fractions),)
        self._run_all_reduces = settings.all_reduces
        self._is_sync_requested = False
        self._is_fully_synced = False

    # The training

    @property
    def machines(self) -> int:
        """Their number when this script started."""
        return self._settings.machines

    @property
    def machine(self) -> int:
        return self._settings.machine

    @property
    def shares_steps(self) -> bool:
        return self.division != EPOCHS

    @property
    def wanted_division(self) -> str:
        """The division that suits the recipe. If the rank begins with another one, the run restarts the commands."""
        settings = self._settings
        return choose(settings.division or settings.options.divide, self.recipe, settings.machines).division

    def adopt_recipe(self, recipe: Recipe, *, has_told_length: bool) -> None:
        """Change to the division that suits this recipe, unless that would change a ``len()`` that the script has."""
        self.recipe = recipe
        if self.has_synced:
            # The run keeps its division, but a later training is sliced only if its own loss allows that.
            if self._division_of_run == SLICES:
                is_allowed = recipe.is_mean or self._settings.options.divide == "steps"
                self.division = SLICES if is_allowed and recipe.can_slice else BATCHES
            return
        keeps_length = self.shares_steps == (self.wanted_division != EPOCHS)
        if keeps_length or not has_told_length:
            self.division = self._division_of_run = self.wanted_division

    def begin_training(self, loaded_steps: int | None = None) -> None:
        """The next optimizer step is the first of a training, and can change weights."""
        self._has_begun = True
        self._calls = OptimizerCalls()
        if loaded_steps is not None:
            self.global_step = loaded_steps

    def enter_trainer(self) -> None:
        """A framework runs the whole loop, until :meth:`leave_trainer`."""
        self.is_run_by_trainer = True
        self._earlier_steps = None

    def leave_trainer(self) -> None:
        self.is_run_by_trainer = False
        self._is_accumulating = False
        self._forget_step()

    def count_on_from(self, step: int) -> None:
        """The run has ended a training after this step, so the next training continues that count."""
        self._forget_step()
        self.steps_since_sync = max(0, self.steps_since_sync + step - self.global_step)
        self._is_fully_synced &= step == self.global_step
        self.global_step = step
        self.completed_steps = step

    def note_deviation(self, reason: Reason) -> None:
        self.deviation = self.deviation or reason

    # Fast-forwarding

    def fast_forwards(self, step: int) -> bool:
        """Return whether the run has made this step without this script."""
        return step <= self.orders.fast_forward_until

    @property
    def is_fast_forwarding(self) -> bool:
        """Whether that is so for the step in progress."""
        return self.fast_forwards(self.completed_steps + 1)

    def may_update(self, parameters: ParameterSet) -> bool:
        """Return whether the optimizer that is about to step may change these parameters, and its own state."""
        return not self.fast_forwards(self.global_step + self.is_new_step(parameters))

    @property
    def may_save(self) -> bool:
        """Whether the script has the weights of its latest step, and so may evaluate and save."""
        if self.orders.is_active and self.global_step == self.orders.fast_forward_until:
            return True  # It was admitted with the weights of this very step.
        return self.global_step == 0 or not self.fast_forwards(self.global_step)

    # The micro-batches

    def assignment_for(self, step: int, count: int) -> StepAssignment:
        """Return this machine's work in a step of ``count`` micro-batches. A loader may ask for a later step."""
        if self.fast_forwards(step):
            return StepAssignment()
        assignment = assignment_at(self._assignments, step)
        return assign_step(assignment, self._settings.machine, step, count, self.recipe.micro_batches)

    def announce_step(self, number: int, *, needs_full_sync: bool) -> None:
        """A framework gives the next step this number. A later training continues the count of the earlier one."""
        if self._earlier_steps is None:
            self._earlier_steps = self.completed_steps + 1 - number if self.completed_steps else 0
        if not self.shares_steps and self._settings.options.last_step is not None:
            return  # There, --steps counts the optimizer's steps, which differ after some resumes.
        self._announced_step = number + self._earlier_steps
        self._is_save_announced = needs_full_sync
        self.completed_steps = self._announced_step - 1

    def begin_step(self, count: int, *, scales_loss: bool = False) -> StepPlan:
        """Plan a shared step of ``count`` micro-batches."""
        own = self.assignment_for(self.completed_steps + 1, count)
        self.plan = StepPlan(count, own.micro_batches, own.slice_fraction, scales_loss)
        self._computed = []
        self._recomputed = []
        self._checked = ()
        self.phase = Phase.COMPUTING
        return self.plan

    def take_micro_batches(self, index: int, *, ends_step: bool) -> list[int]:
        """The framework has reached this micro-batch. Return those to compute in its place.

        A framework averages over its own ranks, and steps, with the last micro-batch of the step. So this machine's
        last one waits until then.
        """
        assert self.plan is not None
        if ends_step and index + 1 < self.plan.count:  # A stream has ended before the step is full.
            assigned = range(self.plan.assigned.start, min(self.plan.assigned.stop, index + 1))
            self.plan = replace(self.plan, count=index + 1, assigned=assigned)
        due = {number for number in self.plan.computed[: None if ends_step else -1] if number <= index}
        taken = sorted(due.difference(self._computed))
        self._computed += taken
        return taken

    def weigh_by_tokens(self, tokens: TokenCount) -> None:
        """The slices of this step count by their tokens, and not by their samples."""
        self._tokens = tokens

    def weigh_whole_by_tokens(self, divisor: float, own: float) -> None:
        """The same for whole micro-batches. If several machines compute one, each counts its fraction of it."""
        assert self.plan is not None
        self._tokens = TokenCount(divisor * self.plan.slice_fraction, float(own) * self.plan.slice_fraction)

    def begin_micro_batch(self, sliced: float | None = None) -> None:
        """Choose the loss scale for a micro-batch. ``sliced``: the fraction of it that the loader has cut out.

        The framework divides each loss by the number of micro-batches, so the machines' gradients only need adding.
        """
        plan = self.plan
        assert plan is not None
        if not self.all_reduces:
            self._loss_scale = plan.count / len(plan.computed) if plan.scales_loss else 1.0
        elif not plan.assigned or sliced == 0:
            self._loss_scale = 0.0
        elif sliced is None or self._tokens is not None:
            self._loss_scale = plan.slice_fraction  # (with tokens, that keeps float16 in its usual range)
        else:
            self._loss_scale = sliced

    def loss_scale(self, sliced: float | None = None) -> float:
        """Return the factor on the loss of this backward pass. ``sliced`` describes a plain loop's batch."""
        if self.plan is not None:
            return self._loss_scale
        if not self.all_reduces or sliced is None or self.recipe.micro_batches > 1:
            return 1.0
        # The all-reduce applies the usual fraction. Only the rounding to whole samples is left to correct.
        return sliced / self._usual_fraction if self._usual_fraction else 1.0

    @property
    def _usual_fraction(self) -> float:
        return assignment_at(self._assignments, self.completed_steps + 1).fraction_of(self._settings.machine)

    @property
    def workload(self) -> float:
        """How much of a whole step the rank computes in the step in progress."""
        if self.is_fast_forwarding:
            return 0.0
        if self.plan is None:
            return self._usual_fraction
        return len(self.plan.computed) * self.plan.slice_fraction / self.recipe.micro_batches

    def batch_fraction(self, sliced: float | None) -> float:
        """Return how much of a batch counts from this rank. All machines compute the first ones whole."""
        if sliced is not None:
            return sliced
        if self.plan is not None:
            return self.plan.slice_fraction
        return self._usual_fraction if self.shares_steps else 1.0

    @property
    def contributed_micro_batches(self) -> float:
        """The fraction of the micro-batches of the step in progress that count from this rank."""
        if self.is_fast_forwarding:
            return 0.0
        return 1.0 if self.plan is None else len({*self.plan.assigned, *self._recomputed}) / self.plan.count

    # The gradients

    @property
    def all_reduces(self) -> bool:
        return self._run_all_reduces and self.shares_steps and not self.hides_gradients

    def set_accumulating(self, is_accumulating: bool) -> None:
        """While an adapter says so, the end of a backward pass starts no all-reduce."""
        self._is_accumulating = is_accumulating

    def after_backward(self) -> bool:
        """Return whether an all-reduce follows. Without an adapter, any backward pass may be the last of its step."""
        self.phase = Phase.COMPUTING
        return self.needs_all_reduce and not self._is_accumulating

    @property
    def needs_all_reduce(self) -> bool:
        return self.all_reduces and not self.is_fast_forwarding

    @property
    def owes_all_reduce(self) -> bool:
        """Whether the step has gradients, or a plan, that no all-reduce has followed."""
        return self.needs_all_reduce and self.phase is Phase.COMPUTING

    def finish_locally(self) -> float:
        """Complete the gradients without an all-reduce. Return the factor that gives them the size they have alone.

        That is safer than a factor on the loss, which would count twice in a backward pass with two stages.
        """
        self.phase = Phase.UPDATING
        was_declined = self._last_reduced[0] == self.completed_steps + 1  # Then the loss scale has the factor.
        if self.plan is None or self.plan.scales_loss or self.all_reduces or was_declined:
            return 1.0
        return self.plan.count / len(self.plan.computed)

    def contribute(self, *, can_recompute: bool = False) -> Contribution:
        """Describe the gradients for the all-reduce. ``can_recompute``: whether the script has all micro-batches."""
        self.phase = Phase.REDUCING
        return self._describe_contribution(can_recompute=can_recompute)

    def foresee_contribution(self) -> Contribution | None:
        """Return the contribution that is expected after the backward pass that begins now, if any is."""
        is_last = not self._is_accumulating if self.plan is None else len(self._computed) == len(self.plan.computed)
        is_due = self.needs_all_reduce and is_last and not (self.plan and self._recomputed)
        return self._describe_contribution(can_recompute=False) if is_due else None

    def _describe_contribution(self, *, can_recompute: bool) -> Contribution:
        step = self.completed_steps + 1
        last_step, last_turn = self._last_reduced
        turn = last_turn + 1 if last_step == step else 0
        if self.plan is None:
            return Contribution(step, turn, weight=self._usual_fraction, fraction=self._usual_fraction)
        covered = tuple(sorted({*self.plan.assigned, *self._recomputed}))
        weight = self._weight if self._tokens is None else self._tokens.loaded / self.plan.slice_fraction
        return Contribution(
            step,
            turn,
            weight=weight if covered else 0.0,
            fraction=len(covered) / self.plan.count * self.plan.slice_fraction,
            tokens=None if self._tokens is None else self._tokens.own,
            micro_batches=covered,
            count=self.plan.count,
            checks=self._checked,
            can_recompute=can_recompute and self.plan.slice_fraction == 1,
        )

    def on_reduced(self, offered: Contribution, answer: Proceed) -> float:
        """Follow the answer of the machine process, and return the factor that the gradients still need.

        If the answer has micro-batches to ``recompute``, the rank computes them, and contributes again.
        """
        self._is_sync_requested |= answer.needs_sync
        if answer.recompute:
            self.phase = Phase.COMPUTING
            self._recomputed += answer.recompute
            self._checked += answer.checks
            self._loss_scale = 1.0
            return 1.0
        self.phase = Phase.UPDATING
        self._last_reduced = (offered.global_step, offered.turn)
        self._run_all_reduces = answer.is_reduced
        if not offered.fraction:
            return 1.0
        if self.plan is not None:
            # A further backward pass adds to a result that all machines have. These weights count that only once.
            self._loss_scale = self._loss_scale * self._weight / offered.fraction
            self._weight = offered.fraction
        # If the run has declined, the gradients become a mean over this machine's samples.
        return 1.0 if answer.is_reduced else offered.mean_factor

    def give_up_all_reduce(self, holder: str) -> None:
        """Change to local steps, because ``holder`` uses other gradients than those of the parameters.

        Raises:
            UsageError: the user has asked for the all-reduce.
        """
        if self._settings.options.gradient_bits:
            raise UsageError(
                f"--strategy {ALLREDUCE} cannot reach the gradients, because {holder} uses others than those that "
                "backward() leaves in the parameters; leave the option out"
            )
        self.hides_gradients = True
        self._is_sync_requested = True

    # The optimizer step

    def check_update(self) -> None:
        """An optimizer has used gradients. They must have been the result of an all-reduce."""
        if self.owes_all_reduce:
            self.note_deviation(because(Cause.UNREDUCED_STEP, self.completed_steps + 1))

    def is_new_step(self, parameters: ParameterSet) -> bool:
        """Return whether an update of these parameters is the first of its step. A GAN has two in each."""
        return self.plan is not None or self._calls.would_begin_step(parameters)

    @property
    def is_step_complete(self) -> bool:
        return self._calls.may_be_complete

    def end_step(self, parameters: ParameterSet, epoch: EpochProgress) -> None:
        """An optimizer has updated these parameters, or has skipped that."""
        if self.plan is not None and not self._calls.would_begin_step(parameters):
            # The framework has begun a step, so this is no further optimizer of the one before, but their successor.
            self._calls = OptimizerCalls()
            self._calls.on_call(parameters)
        self._calls.on_call(parameters)
        if self._calls.begins_step:
            self._count_step(epoch)
            self._forget_step()
        if self.is_step_complete:
            self.completed_steps = self.global_step
        self._is_fully_synced = False
        self.phase = Phase.IDLE

    def _count_step(self, epoch: EpochProgress) -> None:
        number = self._announced_step or self.global_step + 1
        saves = self._is_save_announced
        made = max(1, number - self.global_step) if self.has_synced else 1  # (DeepSpeed skips steps unseen)
        self.global_step = number
        self.completed_steps = number - 1
        self._announced_step = None
        self._is_save_announced = False
        if not self._has_begun:
            return
        was_postponed = self.needs_full_sync and self.steps_since_sync > 0
        is_last_step = number == self._settings.options.last_step
        self.needs_full_sync = False
        if saves or was_postponed or is_last_step or self._syncs_after(epoch):
            self.request_full_sync()
        self.steps_since_sync += made

    def _forget_step(self) -> None:
        self.phase = Phase.IDLE
        self.plan = None
        self._tokens = None
        self._loss_scale = 1.0
        self._weight = 1.0

    def reaches_last_step(self, skipped_steps: int) -> bool:
        """Return whether ``--steps`` has just been reached, if the steps count that a library has skipped."""
        before = max(self._attempted_steps, self.global_step)
        self._attempted_steps = self.global_step + skipped_steps
        return before < self._attempted_steps == self._settings.options.last_step

    # The sync points

    def _syncs_after(self, epoch: EpochProgress) -> bool:
        """A script may save after each epoch. Short epochs need no sync if the framework tells when it saves."""
        is_told = self.shares_steps and self.recipe.counts_steps and epoch.steps < _SHORT_EPOCH
        return epoch.may_have_ended and not (is_told or self.awaits_last_step(epoch))

    def awaits_last_step(self, epoch: EpochProgress) -> bool:
        """Return whether epochs are tiny, and ``--steps`` says that this one is not the last."""
        is_tiny = 0 < epoch.steps < _TINY_EPOCH and not self._settings.shares
        return is_tiny and self.has_synced and self.global_step < (self._settings.options.last_step or 0)

    def request_full_sync(self) -> None:
        """The script may evaluate, save or end after the step that has just ended."""
        self.needs_full_sync = not self.fast_forwards(self.global_step)

    @property
    def is_sync_due(self) -> bool:
        """Whether the rank stops at a sync point after the optimizer step that has just ended."""
        has_made_steps = self.steps_since_sync >= (self.orders.steps or 0)
        is_wanted = has_made_steps or self.needs_full_sync or self._is_sync_requested
        return is_wanted and self._calls.can_exchange(needs_full_sync=self.needs_full_sync)

    def before_save(self) -> bool:
        """The script is about to evaluate, save or end. Return whether it needs a sync point for that."""
        if self.phase in (Phase.REDUCING, Phase.SYNCING):
            return False
        # A rank that was admitted by a full sync of this step has its result.
        was_admitted_here = self.global_step == self.orders.last_full_sync and not self.needs_full_sync
        return self._has_begun and self.may_save and not (self._is_fully_synced or was_admitted_here)

    def begin_sync(self, *, before_save: bool = False) -> None:
        self.phase = Phase.SYNCING
        self.needs_full_sync |= before_save

    def end_sync(self, orders: Resume, *, before_save: bool = False) -> None:
        """Follow the new orders: how long to train, with which assignments, and how far to fast-forward first."""
        self.phase = Phase.IDLE if self.plan is None else Phase.COMPUTING
        self.has_synced = True
        self.steps_since_sync = 0
        self._is_sync_requested = False
        self._run_all_reduces = orders.all_reduces
        self._last_reduced = (0, 0)
        # A machine with one batch more or less may call a further optimizer, and sync again. Then this one must, too.
        may_sync_again = self._calls.may_go_on and self._settings.options.strategy is None
        self._is_fully_synced = self.needs_full_sync and not may_sync_again
        if before_save:
            self.needs_full_sync = False
        if orders.steps is not None:
            self.orders = orders
            self.global_step = orders.global_step
            self.completed_steps = orders.global_step
            self._assignments = orders.assignments or self._assignments
