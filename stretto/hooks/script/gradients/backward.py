"""What the backward passes of a script tell: its loss, and the steps that a library has skipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from ...shared.parts import local_part


class BackwardPasses:
    """``depth``: the calls of ``backward()`` in progress. Checkpointing of activations nests them."""

    def __init__(self) -> None:
        self.depth = 0
        self.scaler: Any = None
        self._loss: Tensor | None = None
        self._unscaled: object = None
        self._since_step = 0
        self._steps = Counter[int]()
        """How many steps have followed each number of backward passes."""

    def on_scale(self, scaler: object, loss: object) -> None:
        """A ``GradScaler`` multiplies this loss."""
        self.scaler = scaler
        self._unscaled = loss

    def unscale(self, output: object) -> object:
        """Return what a backward pass begins with, as it was before a ``GradScaler`` multiplied it."""
        return output if self._unscaled is None else self._unscaled

    @contextmanager
    def unobserved(self) -> Iterator[None]:
        """Surround a backward pass that bypasses the hooks, so that they ignore its nested ones."""
        self.depth += 1
        try:
            yield
        finally:
            self.depth -= 1

    def count_pass(self) -> None:
        self._since_step += 1

    def keep_loss(self, output: object) -> Tensor | None:
        """Return the loss of the pass that begins with ``output``, if it has one."""
        loss = self.unscale(output)
        self._unscaled = None
        if not (isinstance(loss, Tensor) and loss.numel() == 1 and loss.is_floating_point()):
            return None
        self._loss = loss.detach()
        return self._loss

    @property
    def loss(self) -> float | None:
        """The loss of the latest backward pass. Reading it waits for the device, as each sync point does anyway."""
        return None if self._loss is None or self._loss.is_meta else float(local_part(self._loss))

    def count_step(self) -> None:
        self._steps[self._since_step] += 1
        self._since_step = 0

    @property
    def skipped_steps(self) -> int:
        """How often the usual number of backward passes went by without a step, as after an overflow of float16."""
        usual = self._steps.most_common(1)[0][0] if self._steps else 0
        if not usual:
            return 0
        earlier = sum((passes // usual - 1) * count for passes, count in self._steps.items() if passes > usual)
        return earlier + self._since_step // usual
