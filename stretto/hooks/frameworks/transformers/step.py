"""The beginning and the end of a step of ``Trainer``, whatever its machines divide."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from ...intercept.patch import replaced, skip
from ...shared.errors import UsageError
from ...step.values import StepPlan
from ..context import AdapterContext
from .state import TrainerState


class TrainerStep:
    """The calls that announce, begin and fast-forward a step of ``Trainer``."""

    def __init__(self, context: AdapterContext, trainer: Any, state: TrainerState) -> None:
        self._state = state
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._expected: int | None = None
        self._patches = ExitStack()
        """Holds the patches of one step."""

    def announce(self) -> None:
        number = self._trainer.state.global_step + 1
        self._controller.announce_step(number, needs_full_sync=self._needs_full_sync(number))

    def _needs_full_sync(self, number: int) -> bool:
        args = self._trainer.args
        state = self._trainer.state
        if not self._controller.division.is_in_lockstep:
            return bool(number == args.max_steps or (number == state.max_steps and args.num_train_epochs % 1))
        plans = (args.save_strategy, state.save_steps), (args.eval_strategy, state.eval_steps)
        return number == state.max_steps or any(by == "steps" and every and not number % every for by, every in plans)

    def begin(self, count: int) -> StepPlan:
        plan = self._context.begin_step(count, scales_loss=self._trainer.is_deepspeed_enabled)
        self._controller.all_reduce.set_accumulating(True)
        if self.is_skipped:
            self._turn_optimizer_off()
        else:
            self._patches.enter_context(replaced(self._trainer.accelerator, clip_grad_norm_=self._clip))
        return plan

    def _clip(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        norm = original(*args, **kwargs)
        self._state.grad_norm = norm if type(norm) is Tensor else None
        return norm

    @property
    def is_skipped(self) -> bool:
        """DeepSpeed steps the scheduler in its backward pass, so it computes even while it fast-forwards."""
        return self._controller.orders.is_fast_forwarding and not self._trainer.is_deepspeed_enabled

    def _turn_optimizer_off(self) -> None:
        trainer = self._trainer
        inner = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        vars(trainer.optimizer)["_is_overflow"] = False  # (otherwise the scheduler would wait)
        self._patches.enter_context(
            replaced(trainer.optimizer, step=lambda *_: self._context.rank.skip_optimizer_step(inner))
        )
        clip = replaced(trainer.accelerator, clip_grad_norm_=lambda *_, **__: self.zero(), unscale_gradients=skip)
        self._patches.enter_context(clip)

    def zero(self) -> Tensor:
        return torch.zeros((), device=self._trainer.args.device)

    def count_loss(self, loss: Tensor, parts: Sequence[Tensor] = ()) -> None:
        """A machine that trains alone adds the ``parts`` of the micro-batches one by one, as ``Trainer`` does."""
        self._context.rank.losses.replace_step(loss)
        for part in parts if parts and self._controller.training.is_alone else [loss]:
            self._state.unlogged_loss = self._state.unlogged_loss + part.nan_to_num(0.0, 0.0, 0.0)

    def correct_sum(self, total: Tensor) -> None:
        """``Trainer`` has got the loss of the whole step, so the last digits of its own sum may differ."""
        own = self._state.unlogged_loss
        if self._controller.training.is_alone and isinstance(own, Tensor) and own.shape == total.shape:
            own = own.to(total)
            total.copy_(own.where(own.isclose(total), total))

    def close(self) -> None:
        self._patches.close()

    # Whether Trainer steps where the adapter expects it

    @property
    def has_seen_batch(self) -> bool:
        return self._expected is not None

    def on_batch(self, *, ends_step: bool) -> None:
        self.check()
        self._expected = self._trainer.state.global_step + ends_step

    def check(self) -> None:
        if self._expected not in (None, self._trainer.state.global_step):
            raise UsageError(
                "this Trainer does not step where its accumulation ends, so the machines cannot share its "
                "micro-batches; upgrade Transformers, or add --divide epochs"
            )
