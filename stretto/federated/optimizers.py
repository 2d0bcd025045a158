"""The optimizers of a client's script: each round begins with new ones, and the strategy corrects their gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.errors import UsageError

Correct = Callable[[list[nn.Parameter], float], None]
"""Changes the gradients of these parameters, of which some may have none; a ``GradScaler`` has multiplied them by a
number.
"""


class LocalOptimizers:
    """Watches the steps of optimizers.

    Args:
        optimizers: the optimizers of a model. They may be the wrappers of Hugging Face Accelerate or Opacus.
        correct: called before each step, when the gradients are complete.

    Attributes:
        all: the optimizers, without wrappers.
        steps, lr_sum: the steps of the first one since :meth:`begin`, and the sum of their learning rates.
        unused_batches: the batches since the last step of any optimizer; count them with :meth:`add_batch`.
    """

    def __init__(self, optimizers: Sequence[Optimizer], correct: Correct) -> None:
        if not optimizers:
            raise UsageError("prepare() got no optimizer: pass the model and its optimizer")
        self._given, self.all = list(optimizers), [_unwrap(optimizer) for optimizer in optimizers]
        self._correct = correct
        self.steps, self.lr_sum, self.unused_batches = 0, 0.0, 0
        self._is_training = self._has_ended = False
        for optimizer in self.all:
            optimizer.register_step_pre_hook(self._before_step)

    def begin(self) -> None:
        """Let all be as new, except for their learning rates, which belong to the script."""
        self.steps, self.lr_sum, self.unused_batches = 0, 0.0, 0
        self._is_training = True
        for optimizer in self.all:
            _reset(optimizer)
        for optimizer in {*self.all, *self._given}:  # (Opacus' wrapper also has gradients for each sample)
            optimizer.zero_grad()  # (a script that accumulates gradients may have some of other weights left)

    def end(self) -> None:
        """Leave them alone until the next :meth:`begin`."""
        self._is_training, self._has_ended = False, True

    def add_batch(self) -> None:
        """The script gets another batch."""
        self.unused_batches += 1

    @property
    def parameters(self) -> set[Tensor]:
        """All that they train."""
        return {p for optimizer in self.all for group in optimizer.param_groups for p in group["params"]}

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Is called before each step. Returns other arguments for it if it computes the gradients itself."""
        if not self._is_training:
            if self._has_ended:
                return None
            raise UsageError("an optimizer step before the first batch of client.local(): train inside of its loop")
        self.unused_batches = 0
        if bool(getattr(optimizer, "found_inf", 0)):  # (the optimizer gets this from a GradScaler, and skips the step)
            return None
        if optimizer is self.all[0]:
            self.steps += 1
            self.lr_sum += float(optimizer.param_groups[0]["lr"])
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is None:
            self._correct_gradients(optimizer)
            return None

        def corrected() -> Any:
            loss = closure()
            self._correct_gradients(optimizer)
            return loss

        if "closure" in kwargs:
            return args, kwargs | {"closure": corrected}
        return (args[0], corrected, *args[2:]), kwargs

    @torch.no_grad()
    def _correct_gradients(self, optimizer: Optimizer) -> None:
        scale = getattr(optimizer, "grad_scale", None)  # (set by a GradScaler if the optimizer unscales by itself)
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        self._correct(parameters, 1.0 if scale is None else float(scale))


def _unwrap(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that makes the steps. Under Opacus its gradients are already clipped and noisy."""
    for name in ("original_optimizer", "optimizer"):
        if isinstance(inner := getattr(optimizer, name, None), Optimizer):
            return _unwrap(inner)
    return optimizer


def _reset(optimizer: Optimizer) -> None:
    """Remove what an optimizer remembers of former steps."""
    if not isinstance(optimizer, torch.optim.Adagrad):
        optimizer.state.clear()
        return
    for group in optimizer.param_groups:  # (Adagrad creates its state with itself, and others in their first step)
        for p in group["params"]:
            optimizer.state[p]["step"].zero_()
            optimizer.state[p]["sum"].fill_(group["initial_accumulator_value"])
