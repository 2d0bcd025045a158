"""The shared step in progress: which of its batches this rank computes, and how much each backward pass counts.

With local steps, the gradients are a mean over this machine's part, so they have the scale that they have alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from ..data import RankData
from ..shared.assignments import StepAssignment
from .gradient_sums import GradientSums
from .gradients import parameters_of


class SharedStep:
    """A framework's adapter deals the batches. In a plain loop, any backward pass may be the last one of its step.

    Attributes:
        accumulates: set by an adapter while the end of a backward pass is no reason for a sum.
    """

    def __init__(self, division: RankData, sums: GradientSums) -> None:
        self._parts, self._slices, self._sums = division.parts, division.slices, sums
        self._part: StepAssignment | None = None
        self._count, self._scale = 1, 1.0
        self._late_factor = self._weight = 1.0
        """On the gradients of the whole step: with local steps, and in a sum."""
        self._withheld: list[tuple[Tensor, Tensor | None]] = []
        self.accumulates = False

    @property
    def _number(self) -> int:
        return self._parts.global_step + 1

    @property
    def is_passed(self) -> bool:
        """Whether the run has made this step without this script."""
        return self._parts.passes(self._number)

    def assignment(self, count: int) -> range:
        """Return the batches to compute, of a step that has this many.

        A machine that gets none repeats another machine's batch, because its script must make the step too.
        """
        if not self._parts.global_step:
            self._sums.clock.lap()
        self._part, self._count = self._parts.find(self._number, count), count
        return self._part.micro_batches or range(count - 1, count)

    def find_slices(self, count: int) -> list[float]:
        """Return this machine's part of each of the last batches that the loader has yielded."""
        assert self._part is not None
        return self._slices.find_latest(count) or [self._part.slice_fraction] * count

    def begin_batch(self, sliced: float, *, scales_loss: bool) -> None:
        """The script computes a dealt batch, of which it has this part.

        Args:
            scales_loss: whether :meth:`complete` cannot scale the gradients. That is safer, since a factor on the
                loss counts twice in a backward pass with two stages.
        """
        assert self._part is not None
        self._sums.clock.begin_batch()
        if self._sums.are_due:
            self._scale = sliced if self._part.micro_batches else 0.0
        else:
            factor = self._count / max(1, len(self._part.micro_batches))
            self._scale, self._late_factor = (factor, 1.0) if scales_loss else (1.0, factor)

    @property
    def scale(self) -> float:
        """The factor on the loss of the present backward pass."""
        if self._part is not None or not self._sums.are_due:
            return self._scale
        sliced, average = self._slices.find_latest(1), self._parts.average(self._number)
        is_only_sliced = self._parts.recipe.micro_batches == 1
        return sliced[0] / average if sliced and average and is_only_sliced else 1.0

    def after_backward(self, wait_for_device: Callable[[], object]) -> None:
        self._sums.clock.end_batch()
        if self._sums.are_due and not (self.accumulates or self.is_passed) and self._sums.has_gradients:
            wait_for_device()
            self.complete()

    def complete(
        self, loss: Tensor | float = 0.0, compute: Callable[[Sequence[int]], Tensor] | None = None
    ) -> Tensor | float:
        """Sum the gradients if the run does so, and return the loss of the step.

        Args:
            loss: the sum of this rank's scaled losses.
            compute: computes further batches, and returns the sum of their losses.
        """
        if self._late_factor != 1:
            self._sums.multiply(self._late_factor)
        if not self._sums.are_due or self.is_passed:
            return loss * self._late_factor
        if self._part is None:
            average = self._parts.average(self._number)
            self._sums.exchange(weight=average, part=average)
            return loss
        done, can_compute = set(self._part.micro_batches), compute is not None and not self._slices.find_latest(1)
        while True:
            part = len(done) / self._count * self._part.slice_fraction
            others = tuple(n for n in range(self._count) if n not in done) if can_compute else ()
            answer = self._sums.exchange(weight=self._weight * (part > 0), part=part, loss=float(loss), others=others)
            if compute is None or not answer.recompute:
                if part:  # (after a further backward pass, the sum so far must not be summed again)
                    self._scale, self._weight = self._scale * self._weight / part, part
                return answer.loss if answer.is_reduced else loss / (part or 1)
            self._scale = 1.0
            loss = loss + compute(answer.recompute)
            done.update(answer.recompute)

    def withhold_gradients(self, optimizer: Optimizer) -> None:
        """Without gradients, an optimizer changes neither the weights nor its state."""
        for p in parameters_of([optimizer]):
            self._withheld.append((p, p.grad))
            p.grad = None

    def return_gradients(self) -> None:
        while self._withheld:
            p, gradient = self._withheld.pop()
            p.grad = gradient

    def end(self) -> None:
        """Call this before the step is counted."""
        if self._part is None:
            part = self._parts.average(self._number)
        else:
            part = max(1, len(self._part.micro_batches)) * self._part.slice_fraction / self._parts.recipe.micro_batches
        self._sums.clock.end_step(0.0 if self.is_passed else part)
        self.cancel()

    def cancel(self) -> None:
        self._part = None
        self._scale = self._late_factor = self._weight = 1.0
