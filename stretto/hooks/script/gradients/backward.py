"""What the backward passes of a script tell: its loss, and the steps that a library has skipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ...intercept.patch import Function
from ...shared.parts import local_part


class BackwardPasses:
    """The count of a rank's backward passes, with the latest loss and its ``GradScaler``.

    Attributes:
        pack_slice: returns what travels with the gradients of a filled slice.
        on_slices: gets that of all machines, and the script's loss.
    """

    def __init__(self) -> None:
        self.scaler: Any = None
        self.pack_slice: Callable[[], bytes] = bytes
        self.on_slices: Callable[[list[bytes], Tensor | None], None] = lambda *_: None
        self._loss: Tensor | None = None
        self._unscaled: object = None
        self._since_step = 0
        self.latest_passes = 0
        """Those that have led to the latest step."""
        self._steps = Counter[int]()
        """How many steps have followed each number of backward passes."""

    def scale(self, proceed: Function, scaler: object, /, outputs: Any) -> Any:
        self.scaler = scaler
        self._unscaled = outputs
        return proceed(scaler, outputs)

    def unscale(self, output: object) -> object:
        """Return what a backward pass begins with, as it was before a ``GradScaler`` multiplied it."""
        return output if self._unscaled is None else self._unscaled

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

    @property
    def device(self) -> torch.device | None:
        """That of the latest loss."""
        return None if self._loss is None else self._loss.device

    def replace_loss(self, value: float) -> None:
        """Write into the script's own tensor."""
        if self._loss is not None:
            self._loss.data.fill_(value)

    def end_slice(self, attachments: list[bytes]) -> None:
        self.on_slices(attachments, self._loss)

    def count_step(self) -> None:
        self._steps[self._since_step] += 1
        self.latest_passes = self._since_step
        self._since_step = 0

    @property
    def skipped_steps(self) -> int:
        """How often the usual number of backward passes went by without a step, as after an overflow of float16."""
        usual = self._steps.most_common(1)[0][0] if self._steps else 0
        if not usual:
            return 0
        earlier = sum((passes // usual - 1) * count for passes, count in self._steps.items() if passes > usual)
        return earlier + self._since_step // usual
