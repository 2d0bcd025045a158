"""Notices what a loop makes of slices that are not filled, as under Accelerate.

It may skip them all, as with ``if len(x) < BATCH_SIZE: continue``, or it may decide by its count of samples.
"""

from __future__ import annotations

from typing import Final

from ..data.passes import Pass
from ..data.slices import Slices
from ..shared.errors import UsageError
from ..shared.torch_internals import has_compiled_functions
from ..step.controller import StepController
from .batches import Batch

_PATIENCE: Final = 5


class ShortSlices:
    """Counts the slices until the first one has a backward pass, or a step if the script makes no such passes."""

    def __init__(self, controller: StepController, slices: Slices) -> None:
        self._controller = controller
        self._slices = slices
        self._has_own_count = False
        self._drawn = 0
        self._passes: dict[object, Pass] = {}  # That of the first slice of each source.
        self._has_slice = False
        self._calls_backward = False
        self.has_trained = False

    def on_backward(self, batch: Batch) -> None:
        self._calls_backward = True
        self.has_trained |= batch.sliced is not None

    def on_step(self) -> None:
        """A script that gets its gradients from ``autograd.grad()`` makes no backward pass."""
        self.has_trained |= self._has_slice and not self._calls_backward

    def on_batch(self, current: Pass, batch: Batch) -> None:
        if batch.sliced and self.has_trained and current.steps and not self._has_own_count:
            self._count_apart(current)
        self._has_slice = batch.sliced is not None
        if self.has_trained or not self._has_slice:
            return
        self._drawn += 1
        first = self._passes.setdefault(current.source, current)
        has_left_loop = first is not current and first.steps > 0 and not first.drew_last
        if has_left_loop or self._drawn > _PATIENCE * self._controller.training.recipe.micro_batches:
            raise UsageError(
                f"the script has skipped its first {self._drawn - 1} slices, perhaps because they are smaller than its "
                "batch size. Let it train batches of any size, or add --divide turns"
            )

    def _count_apart(self, current: Pass) -> None:
        """Give the first machine one more whole batch, so that the scripts' own counts of samples differ from now on.

        The run then notices what they decide by those. A compiler would take minutes for the other size.
        """
        self._has_own_count = True
        training = self._controller.training
        is_cheap = self._controller.all_reduce.is_enabled and not has_compiled_functions()
        if training.machine == 0 and is_cheap:
            self._slices.keep_next_whole(current)
