"""The adapter of Hugging Face's ``Trainer`` and its subclasses.

``Trainer`` loads all batches of a step, and counts their tokens. Then it calls ``training_step`` for each batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace as replace_fields
from typing import Any, Final

import torch
from torch import Tensor

from ...shared.errors import UsageError
from ...shared.recipes import EPOCHS, Recipe
from .loop import Loop, counts_batches_itself
from .patching import replace, replaced, skip
from .transformers_recipe import read_recipe

_NEEDED: Final = ("_inner_training_loop", "get_batch_samples", "_maybe_log_save_evaluate")


class TrainerAdapter:
    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def patch(self, module: Any) -> None:
        replace(module.Trainer, "train", self._train)
        for name in ("get_eval_dataloader", "get_test_dataloader", "evaluate", "predict", "evaluation_loop"):
            replace(module.Trainer, name, self._evaluate)

    def _evaluate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """``Trainer`` turns gradients off only inside its loop."""
        with self._loop.division.evaluating():
            return original(*args, **kwargs)

    def _train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._loop.has_trainer:
            return original(trainer, *args, **kwargs)
        if not self._loop.knows("Trainer", *((trainer, name) for name in _NEEDED)):
            self._loop.division.on_recipe(Recipe())  # (in place of that of its accelerator)
            with self._loop.run_by_trainer():
                return original(trainer, *args, **kwargs)
        with replaced(trainer, _inner_training_loop=_Training(self._loop, trainer).run):
            return original(trainer, *args, **kwargs)


class _Training:
    """One call of ``train()``."""

    def __init__(self, loop: Loop, trainer: Any) -> None:
        self._loop, self._step, self._trainer = loop, loop.step, trainer
        self._checkpoint: str | None = None
        self._has_recipe = False
        self._batches: list[Any] = []
        self._slices: list[float] = []
        self._turns: list[int | None] = []
        """For each call of ``training_step`` that is left in this step, the batch to compute."""
        self._loss: Tensor | float = 0.0
        self._passing = ExitStack()
        """Turns the optimizer off for a step that the run has made."""

    def run(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._checkpoint, self._has_recipe = kwargs.get("resume_from_checkpoint"), False
        methods = replaced(
            self._trainer,
            get_train_dataloader=self._make_loader,
            get_batch_samples=self._load_batches,
            training_step=self._train_batch,
            _maybe_log_save_evaluate=self._end_step,
        )
        with self._loop.run_by_trainer(), methods, self._passing:
            return original(*args, **kwargs)

    def _make_loader(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loader, loop = original(*args, **kwargs), self._loop
        if not self._has_recipe:
            self._has_recipe = True
            recipe = read_recipe(self._trainer, loader, self._checkpoint)
            if loop.parts.global_step:  # (the run counts on through a later training)
                recipe = replace_fields(
                    recipe, steps=0, last_step=recipe.last_step and loop.parts.global_step + recipe.last_step
                )
            loop.division.on_recipe(recipe, loader)
            self._check_resume()
            if loop.parts.are_shared and self._trainer.is_deepspeed_enabled:
                loop.rank.sums.give_up("DeepSpeed keeps them to itself")
        return loader

    def _check_resume(self) -> None:
        """``Trainer`` computes its epoch from the steps of the checkpoint and the length of its loader."""
        parts = self._loop.parts
        is_divided = parts.chosen == EPOCHS and self._loop.division.has_divided_loader
        is_shortened = is_divided and parts.recipe.steps > self._trainer.args.num_train_epochs
        if is_shortened and parts.recipe.checkpoint == "whole" and not parts.recipe.last_step:
            raise UsageError(
                f"{self._checkpoint} is from one machine, or from machines that have shared their steps. With divided "
                "epochs, Trainer would skip epochs after it; add --divide steps"
            )
        if parts.are_shared and parts.recipe.checkpoint == "divided":
            self._loop.say_once(
                f"the epochs of {self._checkpoint} had fewer steps, so Trainer repeats some of their data. If joined "
                "machines have divided those epochs, stop, and add --divide epochs"
            )

    def _load_batches(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loaded = original(*args, **kwargs)
        self._batches, number = loaded[0], self._trainer.state.global_step + 1
        if self._batches:
            self._loop.announce(number, needs_full_sync=self._needs_shared_weights(number))
            if self._loop.parts.are_shared and not counts_batches_itself(self._trainer.accelerator):
                self._assign()
        return loaded

    def _needs_shared_weights(self, number: int) -> bool:
        args, state = self._trainer.args, self._trainer.state
        if not self._loop.parts.are_shared:
            return bool(number == args.max_steps or (number == state.max_steps and args.num_train_epochs % 1))
        plans = (args.save_strategy, state.save_steps), (args.eval_strategy, state.eval_steps)
        return number == state.max_steps or any(by == "steps" and every and not number % every for by, every in plans)

    def _assign(self) -> None:
        """This machine's batches come last, because the ranks average their gradients with the last batch."""
        count = len(self._batches)
        own = self._step.assignment(count)
        if self._step.is_passed and not self._trainer.is_deepspeed_enabled:  # (DeepSpeed steps the scheduler)
            own = range(0)
            self._turn_optimizer_off()
        self._turns = [*[None] * (count - len(own)), *own]
        self._slices, self._loss, self._step.accumulates = self._step.find_slices(count), 0.0, True

    def _turn_optimizer_off(self) -> None:
        trainer = self._trainer
        vars(trainer.optimizer)["_is_overflow"] = False  # (otherwise the scheduler would wait)
        self._passing.enter_context(replaced(trainer.optimizer, step=lambda *_: self._loop.rank.pass_step()))
        clip = replaced(trainer.accelerator, clip_grad_norm_=lambda *_, **__: self._zero(), unscale_gradients=skip)
        self._passing.enter_context(clip)

    def _zero(self) -> Tensor:
        return torch.zeros((), device=self._trainer.args.device)

    def _train_batch(self, original: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if not self._turns:
            return original(model, inputs, *args, **kwargs)

        def compute(numbers: Sequence[int]) -> Tensor:
            scale = self._step.scale
            return sum((original(model, self._batches[n], *args, **kwargs) * scale for n in numbers), self._zero())

        if (number := self._turns.pop(0)) is not None:
            self._step.begin_batch(self._slices[number], scales_loss=self._trainer.is_deepspeed_enabled)
            self._loss += compute([number])
        if self._turns or number is None:
            return self._zero()
        return self._zero() + self._step.complete(self._loss, compute)

    def _end_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._passing.close()
        trainer, control, loop = self._trainer, self._trainer.control, self._loop
        if control.should_training_stop or (loop.parts.are_shared and (control.should_save or control.should_evaluate)):
            loop.rank.end_pass()
        if loop.rank.has_passed and not control.should_training_stop:
            if control.should_evaluate and trainer.args.metric_for_best_model:
                loop.warn_of_best_model()
            control.should_evaluate = control.should_save = False
        if trainer.state.global_step and loop.parts.passes(loop.parts.global_step):
            control.should_log = False
            vars(trainer)["_globalstep_last_logged"] = trainer.state.global_step
            args[0].zero_()  # (the sum of the losses since that step)
        return original(*args, **kwargs)
