"""The adapter of Hugging Face's ``Trainer`` and its subclasses.

``Trainer`` loads all micro-batches of a step, and counts their tokens. Then it calls ``training_step`` for each.
In Transformers 4, the short list at the end of an epoch may get no step, and counts toward the next one. So only a full
list is planned ahead. Other micro-batches wait until ``Trainer`` says that their step ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from dataclasses import replace as replace_fields
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from ..shared.errors import UsageError
from ..shared.recipes import EPOCHS, Recipe
from .context import AdapterContext, counts_batches_itself
from .patching import assigned, replace, replaced, skip
from .transformers_recipe import read_recipe

_NEEDED: Final = ("_inner_training_loop", "get_batch_samples", "_maybe_log_save_evaluate")
_DIVISOR: Final = "current_gradient_accumulation_steps"


class TrainerAdapter:
    def __init__(self, context: AdapterContext) -> None:
        self._context = context

    def patch(self, module: Any) -> None:
        replace(module.Trainer, "train", self._train)
        for name in ("get_eval_dataloader", "get_test_dataloader", "evaluate", "predict", "evaluation_loop"):
            replace(module.Trainer, name, self._evaluate)

    def _evaluate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """``Trainer`` turns gradients off only inside its loop."""
        with self._context.data.evaluating():
            return original(*args, **kwargs)

    def _train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._context.controller.is_run_by_trainer:
            return original(trainer, *args, **kwargs)
        if not self._context.knows("Trainer", *((trainer, name) for name in _NEEDED)):
            self._context.data.on_recipe(Recipe())  # (in place of that of its accelerator)
            with self._context.run_by_trainer():
                return original(trainer, *args, **kwargs)
        with replaced(trainer, _inner_training_loop=partial(self._attempt, trainer)):
            return original(trainer, *args, **kwargs)

    def _attempt(self, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """With ``auto_find_batch_size``, a training may begin again."""
        return _Training(self._context, trainer).run(*args, **kwargs)


@dataclass(frozen=True)
class _MicroBatch:
    """A call of ``training_step``, with this machine's slice of its samples and the number that divides its loss."""

    train: Callable[[], Tensor]
    sliced: float | None
    divisor: int | None


class _Training:
    """One attempt of ``train()``."""

    def __init__(self, context: AdapterContext, trainer: Any) -> None:
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._checkpoint: str | None = None
        self._has_recipe = False
        self._slices: list[float | None] = []
        """One for each loaded micro-batch that ``Trainer`` has yet to give to ``training_step``."""
        self._micro_batches: list[_MicroBatch] = []
        """The micro-batches that it has given in this step."""
        self._count: int | None = None
        """The number of micro-batches in this step, once it is planned."""
        self._expected_step: int | None = None
        self._loss: Tensor | float = 0.0
        self._optimizer_off = ExitStack()
        """Holds the patches with which a step is fast-forwarded."""

    def run(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._checkpoint = kwargs.get("resume_from_checkpoint")
        methods = replaced(
            self._trainer,
            get_train_dataloader=self._make_loader,
            get_batch_samples=self._load_batches,
            training_step=self._train_batch,
            _maybe_log_save_evaluate=self._end_step,
        )
        with self._context.run_by_trainer(), methods, self._optimizer_off:
            return original(*args, **kwargs)

    def _make_loader(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loader = original(*args, **kwargs)
        context = self._context
        if not self._has_recipe:
            self._has_recipe = True
            recipe = read_recipe(self._trainer, loader, self._checkpoint)
            if self._controller.completed_steps:  # (the run counts on through a later training)
                recipe = replace_fields(
                    recipe, steps=0, last_step=recipe.last_step and self._controller.completed_steps + recipe.last_step
                )
            context.data.on_recipe(recipe, loader)
            self._check_resume()
            if self._controller.shares_steps and self._trainer.is_deepspeed_enabled:
                self._controller.give_up_all_reduce("DeepSpeed")
        return loader

    def _check_resume(self) -> None:
        """``Trainer`` computes its epoch from the steps of the checkpoint and the length of its loader."""
        controller = self._controller
        is_divided = controller.wanted_division == EPOCHS and self._context.data.has_divided_loader
        is_shortened = is_divided and controller.recipe.steps > self._trainer.args.num_train_epochs
        if is_shortened and controller.recipe.checkpoint == "whole" and not controller.recipe.last_step:
            raise UsageError(
                f"{self._checkpoint} is from one machine, or from machines that have shared their steps. With divided "
                "epochs, Trainer would skip epochs after it; add --divide steps"
            )
        if controller.shares_steps and controller.recipe.checkpoint == "divided":
            self._context.say_once(
                f"the epochs of {self._checkpoint} had fewer steps, so Trainer repeats some of their data. If joined "
                "machines have divided those epochs, stop, and add --divide epochs"
            )

    def _load_batches(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loaded = original(*args, **kwargs)
        if count := len(loaded[0]):
            number = self._trainer.state.global_step + 1
            self._controller.announce_step(number, needs_full_sync=self._needs_full_sync(number))
            if self._controller.shares_steps and not counts_batches_itself(self._trainer.accelerator):
                self._slices = [*self._context.data.slices.find_latest(count)] or [None] * count
                if count == self._controller.recipe.micro_batches and not self._micro_batches:
                    self._begin_step(count)
        return loaded

    def _needs_full_sync(self, number: int) -> bool:
        args = self._trainer.args
        state = self._trainer.state
        if not self._controller.shares_steps:
            return bool(number == args.max_steps or (number == state.max_steps and args.num_train_epochs % 1))
        plans = (args.save_strategy, state.save_steps), (args.eval_strategy, state.eval_steps)
        return number == state.max_steps or any(by == "steps" and every and not number % every for by, every in plans)

    def _begin_step(self, count: int) -> None:
        self._count = count
        self._loss = 0.0
        self._context.begin_step(count, scales_loss=self._trainer.is_deepspeed_enabled)
        self._controller.set_accumulating(True)
        if self._skips_step:
            self._turn_optimizer_off()

    @property
    def _skips_step(self) -> bool:
        """DeepSpeed steps the scheduler in its backward pass, so it computes even while it fast-forwards."""
        return self._controller.is_fast_forwarding and not self._trainer.is_deepspeed_enabled

    def _turn_optimizer_off(self) -> None:
        trainer = self._trainer
        vars(trainer.optimizer)["_is_overflow"] = False  # (otherwise the scheduler would wait)
        self._optimizer_off.enter_context(
            replaced(trainer.optimizer, step=lambda *_: self._context.rank.skip_optimizer_step())
        )
        clip = replaced(trainer.accelerator, clip_grad_norm_=lambda *_, **__: self._zero(), unscale_gradients=skip)
        self._optimizer_off.enter_context(clip)

    def _zero(self) -> Tensor:
        return torch.zeros((), device=self._trainer.args.device)

    def _train_batch(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return zero, and with the last micro-batch the loss of the whole step."""
        if not self._slices:
            return original(*args, **kwargs)
        self._check_step()
        train = partial(original, *args, **kwargs)
        self._micro_batches.append(_MicroBatch(train, self._slices.pop(0), getattr(self._trainer, _DIVISOR, None)))
        if self._count is None and self._trainer.accelerator.sync_gradients:
            self._begin_step(len(self._micro_batches))
        ends_step = len(self._micro_batches) == self._count
        self._expected_step = self._trainer.state.global_step + ends_step
        loss = self._zero()
        if self._count is not None and not self._skips_step:
            self._compute_due(ends_step=ends_step)
            if ends_step:
                loss = loss + self._context.rank.gradients.complete(self._loss, self._compute)
        if ends_step:
            self._micro_batches = []
            self._count = None
        return loss

    def _compute_due(self, *, ends_step: bool) -> None:
        due = self._controller.take_micro_batches(len(self._micro_batches) - 1, ends_step=ends_step)
        for index in due:
            self._context.begin_micro_batch(self._micro_batches[index].sliced)
            # DeepSpeed steps after any backward pass that synchronizes.
            with assigned(self._trainer.accelerator, "sync_gradients", ends_step and index == due[-1]):
                self._loss += self._compute([index])

    def _compute(self, indices: Sequence[int]) -> Tensor:
        loss = self._zero()
        for micro_batch in (self._micro_batches[index] for index in indices):
            with assigned(self._trainer, _DIVISOR, micro_batch.divisor):
                loss = loss + self._controller.loss_scale() * micro_batch.train()
        return loss

    def _check_step(self) -> None:
        if self._expected_step not in (None, self._trainer.state.global_step):
            raise UsageError(
                "this Trainer does not step where its accumulation ends, so the machines cannot share its "
                "micro-batches; upgrade Transformers, or add --divide epochs"
            )

    def _end_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._check_step()
        self._optimizer_off.close()
        trainer = self._trainer
        control = self._trainer.control
        context = self._context
        if control.should_training_stop or (
            self._controller.shares_steps and (control.should_save or control.should_evaluate)
        ):
            context.rank.before_save()
        if not self._controller.may_save and not control.should_training_stop:
            if control.should_evaluate and trainer.args.metric_for_best_model:
                context.warn_of_best_model()
            control.should_evaluate = control.should_save = False
        if trainer.state.global_step and self._controller.fast_forwards(self._controller.completed_steps):
            control.should_log = False
            vars(trainer)["_globalstep_last_logged"] = trainer.state.global_step
            args[0].zero_()  # (the sum of the losses since that step)
        return original(*args, **kwargs)
