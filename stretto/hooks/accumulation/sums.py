"""The backward passes that one all-reduce sums. As a rule, these are all of a step."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from ..calls.parking import can_park
from ..intercept.patch import Function, assigned
from ..script.gradients.parameters import are_zero, parameters_of
from ..script.rank import Rank
from ..shared.reasons import Cause, because
from ..step.controller import StepController
from .forward_state import NumberHistory
from .micro_batch import MicroBatch
from .numbers import StepNumbers
from .takeover import RecordedPass, Rehearsal, replacing_last


class OpenSum:
    """Gradients that the script has accumulated, and has not yet seen.

    Args:
        expected: how many micro-batches the machines deal out. None if each computes all of them.
    """

    def __init__(
        self,
        rank: Rank,
        controller: StepController,
        expected: int | None,
        backward: Function,
        rehearsal: Rehearsal,
        history: NumberHistory,
    ) -> None:
        self._rehearsal = rehearsal
        self._backward = backward
        self._rank = rank
        self._controller = controller
        self._parameters = parameters_of(rank.optimizers)
        self._trained: set[tuple[bool, ...]] = set()
        self._recorded: list[RecordedPass | None] = []
        self._skipped: dict[int, RecordedPass | None] = {}
        self._own: list[RecordedPass | None] = []
        self._inputs: list[float] = []
        self._earlier = [] if expected is None else _take_gradients(self._parameters)
        self.plan = None if expected is None else controller.begin_passes(expected)
        self.passes = 0
        self.numbers = StepNumbers(history)

    @property
    def is_full(self) -> bool:
        return self.plan is not None and self.passes == self.plan.count

    @property
    def skips_next(self) -> bool:
        return self.plan is not None and self.passes not in self.plan.assigned

    @property
    def has_own(self) -> bool:
        return bool(self._own)

    def add(self, batch: MicroBatch | None) -> None:
        """Count the backward pass that begins, or is skipped."""
        self._trained.add(tuple(p.requires_grad for p in self._parameters))
        self._inputs.append(0.0 if batch is None else batch.inputs)
        self._recorded.append(recorded := None if batch is None else batch.take_recorded())
        self.numbers.add(None if batch is None else batch.take_numbers(), is_own=not self.skips_next)
        if self.skips_next:
            self._skipped[self.passes] = recorded
        else:
            self._own.append(recorded)
        self.passes += 1

    def close(self) -> None:
        """Give the parameters the gradients of all micro-batches."""
        if self.plan is None and not self._rank.gradients.has_gradients:
            return
        if self.plan is not None:
            self._controller.end_passes(self.passes)
        _ = self._rank.backward.loss  # Wait for the device, whose time belongs to the step.
        if self.is_full and not self._controller.orders.is_fast_forwarding:
            self._rehearsal.on_step(self._recorded)
        with self._unfrozen():
            inputs = tuple(self._inputs) if any(self._inputs) else ()
            compute = self._take_over if self._can_recompute() else None
            self._rank.gradients.complete(compute=compute, inputs=inputs, attach=self.numbers.pack)
            if self.is_full:  # (otherwise the loop has read the last numbers too)
                self.numbers.correct(self._rank.gradients.attachments)
            if len(self._skipped) == self.passes and all(p.grad is None for p in self._parameters):
                self._fill_with_zeros()
        with torch.no_grad():
            for p, earlier in self._earlier:
                p.grad = earlier.to(p.device) if p.grad is None else p.grad.add_(earlier.to(p.device))

    def _take_over(self, numbers: Sequence[int]) -> Any:
        with replacing_last(self._recorded):
            if not all(one is not None and one.is_reproduced() for one in self._own[:1]):
                self._controller.training.note_deviation(because(Cause.INEXACT_TAKEOVER))
            for recorded in filter(None, map(self._skipped.get, numbers)):
                self._backward(recorded.repeat())
        return 0.0

    def _can_recompute(self) -> bool:
        """A GAN may freeze a model for one of its forward passes, which a recorded call does not show."""
        if self.plan is None or len(self._trained) > 1 or not self._rehearsal.has_succeeded:
            return False
        can_check = all(one is not None and one.prepare() for one in self._own[:1])
        return can_check and all(
            one is not None and one.has_gradients and one.prepare() for one in self._skipped.values()
        )

    @contextmanager
    def _unfrozen(self) -> Iterator[None]:
        """Inside, all parameters count that were trained in any of the passes."""
        with ExitStack() as undo:
            for p, *was_trained in zip(self._parameters, *self._trained, strict=False):
                if any(was_trained) and not p.requires_grad:
                    undo.enter_context(assigned(p, "requires_grad", True))
            yield

    def _fill_with_zeros(self) -> None:
        """A script that fast-forwards computes nothing, but its ``GradScaler`` insists on gradients."""
        for p in self._parameters:
            if p.requires_grad:
                p.grad = torch.zeros_like(p)


def _take_gradients(parameters: list[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Remove and return what an earlier sum has left. All machines have that, so it must not be summed again."""
    held = [(p, p.grad) for p in parameters if p.grad is not None]
    if not held or are_zero([gradient for _, gradient in held]):
        return []
    for p, _ in held:
        p.grad = None
    return [(p, x.cpu() if can_park(x) else x.clone()) for p, x in held]  # (DDP may reuse their memory)
