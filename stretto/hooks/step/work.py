"""What a rank has computed in the step in progress. Its division says how much that counts."""

from __future__ import annotations

from dataclasses import replace

from ..messages.gradients import Proceed
from .all_reduce import AllReduceSchedule
from .counter import StepCounter
from .orders import RunOrders
from .training import ScriptTraining
from .values import Contribution, OwnPart, StepPlan, TokenCount


class StepWork:
    """The micro-batches of one step. Each step has a new one.

    Attributes:
        plan: None unless an adapter has begun the step.
        sliced: the fraction of its micro-batch in progress that the loader has cut out.
        has_whole_batch: whether a plain loop's gradients were replaced by those of all slices.
        tokens: None if the work counts by its samples.
        factors: those of its latest loss, as :class:`~stretto.hooks.messages.gradients.Gradients` has them.
    """

    def __init__(
        self, training: ScriptTraining, counter: StepCounter, orders: RunOrders, all_reduce: AllReduceSchedule
    ) -> None:
        self._training = training
        self._counter = counter
        self._orders = orders
        self._all_reduce = all_reduce
        self.plan: StepPlan | None = None
        self.sliced: float | None = None
        self._computed: list[int] = []
        self._recomputed: list[int] = []  # Taken over from other machines.
        self._checked: tuple[int, ...] = ()
        self._loss_scale = 1.0
        self._weight = 1.0
        self.has_whole_batch = False
        self.tokens: TokenCount | None = None
        self.factors: tuple[float | None, ...] = ()

    # For the adapters and the hooks

    @property
    def is_idle(self) -> bool:
        """Whether this is another machine's turn, in which the rank needs no gradients."""
        return (turn := self._orders.turn) is not None and turn.batch is None and self._all_reduce.skips_update

    @property
    def summed_steps(self) -> int:
        """Of how many of this machine's turns the next all-reduce gets the sum."""
        turn = self._orders.turn
        return 1 if turn is None or self._all_reduce.count_answered(self._counter.current_step) else max(1, turn.own)

    def take_micro_batches(self, index: int, *, ends_step: bool) -> list[int]:
        """Return the micro-batches to compute in place of the one that the framework has reached.

        A framework averages over its own ranks, and steps, with the last micro-batch of the step. So this machine's
        last one waits until then.
        """
        assert self.plan is not None
        if ends_step and index + 1 < self.plan.count:  # A stream has ended before the step is full.
            self.shorten(index + 1)
        due = {number for number in self.plan.computed[: None if ends_step else -1] if number <= index}
        taken = sorted(due.difference(self._computed))
        self._computed += taken
        return taken

    def begin_pass(self, index: int, *, may_send_early: bool) -> None:
        """Call it before a plain loop's backward pass of one of this machine's micro-batches."""
        if may_send_early:
            self._computed.append(index)
        self.begin_micro_batch()

    def weigh_by_tokens(self, tokens: TokenCount) -> None:
        """Let this step's work count by its tokens, and not by its samples."""
        self.tokens = tokens

    def weigh_by_count(self, count: float | None) -> None:
        """Let the next backward pass count by what its loss is a mean over; with None, by its part of the batch."""
        self.tokens = None if count is None else TokenCount(count, count)
        if self.plan is not None and not self._all_reduce.count_answered(self._counter.current_step):
            self.begin_micro_batch(self.sliced)

    def take_whole_batch(self) -> None:
        self.has_whole_batch = True

    def note_factors(self, factors: tuple[float | None, ...]) -> None:
        self.factors = factors

    def begin_micro_batch(self, sliced: float | None = None) -> None:
        """Choose the loss scale for a micro-batch. ``sliced``: the fraction of it that the loader has cut out."""
        assert self.plan is not None
        self.sliced = sliced
        if self._all_reduce.is_enabled:
            self._loss_scale = self._orders.division.loss_scale(self._own_part, sliced)
        else:
            self._loss_scale = self.plan.local_factor if self.plan.scales_loss else 1.0

    def loss_scale(self, sliced: float | None = None) -> float:
        """Return the factor on the loss of this backward pass. ``sliced`` describes a plain loop's batch."""
        if self.plan is not None:
            return self._loss_scale
        return self._orders.division.loss_scale(self._own_part, sliced) if self._all_reduce.is_enabled else 1.0

    def foresee_contribution(self) -> Contribution | None:
        """Return the contribution that is expected after the backward pass that begins now, if any is."""
        if self.plan is None:
            is_last = not self._all_reduce.is_accumulating
        else:
            is_last = len(self._computed) == len(self.plan.computed) and not self._recomputed
        return self.describe(can_recompute=False) if is_last and self._all_reduce.is_needed else None

    # For the times and the losses that the run shows

    @property
    def workload(self) -> float:
        """How much of a whole step the rank computes."""
        if self._orders.is_fast_forwarding or self.is_idle:
            return 0.0
        if self.plan is None:
            return 1.0 if self.is_whole else self._orders.usual_fraction
        sliced = 1.0 if self.is_whole else self.plan.slice_fraction
        return len(self.plan.computed) * sliced / self._training.recipe.micro_batches

    @property
    def is_whole(self) -> bool:
        """Whether the run has asked for whole batches."""
        return self._orders.keeps_whole(self._counter.current_step)

    def batch_fraction(self, sliced: float | None) -> float:
        """Return how much of a batch counts from this rank. All machines compute the first ones whole."""
        if sliced is not None:
            return sliced
        return self._orders.usual_fraction if self.plan is None else self.plan.slice_fraction

    @property
    def contributed_micro_batches(self) -> float:
        """The fraction of the micro-batches that count from this rank."""
        if self._orders.is_fast_forwarding or self.is_idle:
            return 0.0
        return 1.0 if self.plan is None else len(self._covered) / self.plan.count

    # For the controller

    def begin(self, count: int, *, scales_loss: bool) -> StepPlan:
        own = self._orders.assignment_for(self._counter.current_step, count)
        self.plan = StepPlan(count, own.micro_batches, own.slice_fraction, scales_loss)
        self._computed = []
        self._recomputed = []
        self._checked = ()
        return self.plan

    def shorten(self, count: int) -> None:
        assert self.plan is not None
        assigned = range(self.plan.assigned.start, min(self.plan.assigned.stop, count))
        self.plan = replace(self.plan, count=count, assigned=assigned)

    @property
    def local_factor(self) -> float:
        """The factor that gives gradients without an all-reduce the size that they have alone."""
        was_declined = self._all_reduce.count_answered(self._counter.current_step) > 0  # Then the loss scale has it.
        if self.plan is None or self.plan.scales_loss or self._all_reduce.is_enabled or was_declined:
            return 1.0
        return self.plan.local_factor

    def describe(self, *, can_recompute: bool) -> Contribution:
        step = self._counter.current_step
        weighting = self._orders.division.weigh(self._own_part)
        contribution = Contribution(step, self._all_reduce.count_answered(step), *weighting)
        if self._orders.has_whole_steps:
            return contribution
        if self.has_whole_batch:
            return replace(contribution, weight=1.0, fraction=1.0, tokens=None)
        if self.plan is None:
            return replace(contribution, can_recompute=can_recompute and not (self._recomputed or contribution.ordinal))
        return replace(
            contribution,
            weight=contribution.weight * (self._weight if self.tokens is None else 1.0) if self._covered else 0.0,
            micro_batches=self._covered,
            count=self.plan.count,
            checks=self._checked,
            can_recompute=can_recompute and self.plan.slice_fraction == 1,
        )

    def take_over(self, answer: Proceed) -> None:
        """Add the micro-batches of a lost or doubtful machine."""
        self._recomputed += answer.recompute
        self._checked += answer.checks
        self._loss_scale = 1.0

    def on_reduced(self, offered: Contribution) -> None:
        """Prepare for a further backward pass. It adds to a result that all machines have, which must count once."""
        self.has_whole_batch = False
        if self.plan is not None and offered.fraction and not self._orders.has_whole_steps:
            self._loss_scale = self._loss_scale * self._weight / offered.fraction
            self._weight = offered.fraction

    @property
    def _covered(self) -> tuple[int, ...]:
        return () if self.plan is None else tuple(sorted({*self.plan.assigned, *self._recomputed}))

    @property
    def _own_part(self) -> OwnPart:
        accumulates = self._training.recipe.micro_batches > 1
        return OwnPart(
            self._orders.usual_fraction,
            self.plan,
            len(self._covered),
            self.tokens,
            accumulates,
            self._orders.turn,
            self.summed_steps,
        )
