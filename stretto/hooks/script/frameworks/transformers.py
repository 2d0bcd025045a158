"""The adapter of Hugging Face's ``Trainer`` and its subclasses.

``Trainer`` loads all batches of a step, and counts their tokens. Then it calls ``training_step`` for each batch.
In Transformers 4, the short list at the end of an epoch may get no step, and counts toward the next one. So only a full
list is dealt ahead. Other micro-batches wait until ``Trainer`` says that their step ends.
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

from ...shared.errors import UsageError
from ...shared.recipes import EPOCHS, Recipe
from .loop import Loop, counts_batches_itself
from .patching import assigned, replace, replaced, skip
from .transformers_recipe import read_recipe

_NEEDED: Final = ("_inner_training_loop", "get_batch_samples", "_maybe_log_save_evaluate")
_DIVISOR: Final = "current_gradient_accumulation_steps"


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
        with replaced(trainer, _inner_training_loop=partial(self._attempt, trainer)):
            return original(trainer, *args, **kwargs)

    def _attempt(self, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """With ``auto_find_batch_size``, a training may begin again."""
        return _Training(self._loop, trainer).run(*args, **kwargs)


@dataclass(frozen=True)
class _MicroBatch:
    """A call of ``training_step``, with this machine's slice of its samples and the number that divides its loss."""

    train: Callable[[], Tensor]
    sliced: float | None
    divisor: int | None


class _Training:
    """One attempt of ``train()``."""

    def __init__(self, loop: Loop, trainer: Any) -> None:
        self._loop, self._step, self._trainer = loop, loop.step, trainer
        self._checkpoint: str | None = None
        self._has_recipe = False
        self._slices: list[float | None] = []
        """For each loaded micro-batch that ``Trainer`` has yet to pass to ``training_step``."""
        self._batches: list[_MicroBatch] = []
        """Those that it has passed in this step."""
        self._count: int | None = None
        """The micro-batches of this step, once they are dealt."""
        self._own: list[int] = []
        """Those that this machine has yet to compute."""
        self._expected_step: int | None = None
        self._loss: Tensor | float = 0.0
        self._passing = ExitStack()
        """Turns the optimizer off for a step that the run has made."""

    def run(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._checkpoint = kwargs.get("resume_from_checkpoint")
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
            if loop.parts.position:  # (the run counts on through a later training)
                recipe = replace_fields(
                    recipe, steps=0, last_step=recipe.last_step and loop.parts.position + recipe.last_step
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
        if count := len(loaded[0]):
            number = self._trainer.state.global_step + 1
            self._loop.announce(number, is_last=self._needs_shared_weights(number))
            if self._loop.parts.are_shared and not counts_batches_itself(self._trainer.accelerator):
                self._slices = [*self._loop.division.slices.find_latest(count)] or [None] * count
                if count == self._loop.parts.recipe.batches and not self._batches:
                    self._deal(count)
        return loaded

    def _needs_shared_weights(self, number: int) -> bool:
        args, state = self._trainer.args, self._trainer.state
        if not self._loop.parts.are_shared:
            return bool(number == args.max_steps or (number == state.max_steps and args.num_train_epochs % 1))
        plans = (args.save_strategy, state.save_steps), (args.eval_strategy, state.eval_steps)
        return number == state.max_steps or any(by == "steps" and every and not number % every for by, every in plans)

    def _deal(self, count: int) -> None:
        self._count = count
        self._own = list(self._step.deal(count))
        self._loss = 0.0
        self._step.accumulates = True
        if self._step.is_passed and not self._trainer.is_deepspeed_enabled:  # (DeepSpeed steps the scheduler)
            self._own = []
            self._turn_optimizer_off()

    def _turn_optimizer_off(self) -> None:
        trainer = self._trainer
        vars(trainer.optimizer)["_is_overflow"] = False  # (otherwise the scheduler would wait)
        self._passing.enter_context(replaced(trainer.optimizer, step=lambda *_: self._loop.rank.pass_step()))
        clip = replaced(trainer.accelerator, clip_grad_norm_=lambda *_, **__: self._zero(), unscale_gradients=skip)
        self._passing.enter_context(clip)

    def _zero(self) -> Tensor:
        return torch.zeros((), device=self._trainer.args.device)

    def _train_batch(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._slices:
            return original(*args, **kwargs)
        self._check_step()
        train = partial(original, *args, **kwargs)
        self._batches.append(_MicroBatch(train, self._slices.pop(0), getattr(self._trainer, _DIVISOR, None)))
        if self._count is None and self._trainer.accelerator.sync_gradients:
            self._deal(len(self._batches))
        ends_step = len(self._batches) == self._count
        self._expected_step = self._trainer.state.global_step + ends_step
        if ends_step:
            return self._finish_batches()
        # This machine's micro-batches come last, because the ranks average their gradients with the last one.
        if self._count is not None and len(self._own) > self._count - len(self._batches):
            self._compute_next()
        return self._zero()

    def _finish_batches(self) -> Tensor:
        loss = self._zero()
        with assigned(self._trainer.accelerator, "sync_gradients", False):  # (DeepSpeed would step)
            while len(self._own) > 1:
                self._compute_next()
        if self._own:
            self._compute_next()
            loss = loss + self._step.complete(self._loss, self._compute)
        self._batches = []
        self._count = None
        return loss

    def _compute_next(self) -> None:
        number = self._own.pop(0)
        if (sliced := self._batches[number].sliced) is None:
            sliced = self._loop.parts.find(self._loop.parts.position + 1, self._count or 1).of_batch
        self._step.begin_batch(sliced, scales_loss=self._trainer.is_deepspeed_enabled)
        self._loss += self._compute([number])

    def _compute(self, numbers: Sequence[int]) -> Tensor:
        loss = self._zero()
        for batch in (self._batches[number] for number in numbers):
            with assigned(self._trainer, _DIVISOR, batch.divisor):
                loss = loss + self._step.scale * batch.train()
        return loss

    def _check_step(self) -> None:
        if self._expected_step not in (None, self._trainer.state.global_step):
            raise UsageError(
                "this Trainer does not step where its accumulation ends, so the machines cannot share its "
                "micro-batches; upgrade Transformers, or add --divide epochs"
            )

    def _end_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._check_step()
        self._passing.close()
        trainer, control, loop = self._trainer, self._trainer.control, self._loop
        if control.should_training_stop or (loop.parts.are_shared and (control.should_save or control.should_evaluate)):
            loop.rank.end_pass()
        if loop.rank.has_passed and not control.should_training_stop:
            if control.should_evaluate and trainer.args.metric_for_best_model:
                loop.warn_of_best_model()
            control.should_evaluate = control.should_save = False
        if trainer.state.global_step and loop.parts.passes(loop.parts.position):
            control.should_log = False
            vars(trainer)["_globalstep_last_logged"] = trainer.state.global_step
            args[0].zero_()  # (the sum of the losses since that step)
        return original(*args, **kwargs)
