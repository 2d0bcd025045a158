"""The adapter of Hugging Face's ``Trainer`` and its subclasses.

``Trainer`` loads all micro-batches of a step, and counts their tokens. Then it calls ``training_step`` for each.
In Transformers 4, the short list at the end of an epoch may get no step, and counts toward the next one. So only a full
list is planned ahead. Other micro-batches wait until ``Trainer`` says that their step ends.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from dataclasses import replace as replace_fields
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from ..script.modules import fingerprint
from ..shared.errors import UsageError
from ..shared.reasons import Cause, because
from ..shared.recipes import BATCHES, EPOCHS, Recipe
from ..step.values import StepPlan, TokenCount
from .context import AdapterContext, counts_batches_itself
from .patching import assigned, replace, replaced, skip
from .transformers_callbacks import TrainerCallbacks
from .transformers_control import SharedControl
from .transformers_recipe import read_recipe
from .transformers_state import TrainerState
from .transformers_tokens import LoadedTokens

_NEEDED: Final = (
    "_inner_training_loop",
    "get_batch_samples",
    "_maybe_log_save_evaluate",
    "_load_callback_state",
    "_load_best_model",
    "_get_output_dir",
)
_CHECKED_STEPS: Final = 2
_DIVISOR: Final = "current_gradient_accumulation_steps"


class TrainerAdapter:
    def __init__(self, context: AdapterContext) -> None:
        self._context = context

    def patch(self, module: Any) -> None:
        replace(module.Trainer, "train", self._train)
        for name in ("get_eval_dataloader", "get_test_dataloader", "evaluate", "predict", "evaluation_loop"):
            replace(module.Trainer, name, self._evaluate)
        TrainerCallbacks(self._context).patch(module)

    def _evaluate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """``Trainer`` turns gradients off only inside its loop."""
        with self._context.data.evaluating():
            return original(*args, **kwargs)

    def _train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._context.controller.is_run_by_trainer:
            return original(trainer, *args, **kwargs)
        self._context.rank.leader.begin_training()
        if not self._context.knows("Trainer", *((trainer, name) for name in _NEEDED)):
            self._context.data.on_recipe(Recipe())  # (in place of that of its accelerator)
            with self._context.run_by_trainer():
                return original(trainer, *args, **kwargs)
        with replaced(trainer, _inner_training_loop=partial(self._attempt, trainer)):
            named = args[0] if args else kwargs.pop("resume_from_checkpoint", None)
            return original(trainer, self._choose_checkpoint(trainer, named), *args[1:], **kwargs)

    def _choose_checkpoint(self, trainer: Any, named: Any) -> Any:
        if named is True and self._context.rank.leader.is_restarted:
            named = sys.modules["transformers.trainer_utils"].get_last_checkpoint(trainer.args.output_dir) or True
        return self._context.choose_checkpoint(named)

    def _attempt(self, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """With ``auto_find_batch_size``, a training may begin again."""
        return _Training(self._context, trainer, kwargs.get("trial")).run(*args, **kwargs)


@dataclass(frozen=True)
class _MicroBatch:
    """A call of ``training_step``, with this machine's slice of its samples and the number that divides its loss."""

    train: Callable[[], Tensor]
    sliced: float | None
    divisor: int | None


class _Training:
    """One attempt of ``train()``."""

    def __init__(self, context: AdapterContext, trainer: Any, trial: Any) -> None:
        self._state = TrainerState(trainer, trial)
        self._adopted_step = 0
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
        self._tokens = LoadedTokens(trainer, [], None)
        self._planned_steps = 0
        self._earlier_steps = context.controller.global_step
        self._repeats_batches = False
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
            _load_callback_state=self._load_callbacks,
            _load_best_model=self._load_best,
        )
        control = SharedControl(self._context, self._trainer, args[0] if args else kwargs.get("batch_size", 0))
        history = self._context.rank.history.following(self._state)
        with history, self._context.run_by_trainer(), methods, self._optimizer_off, control.follow():
            return original(*args, **kwargs)

    def _load_callbacks(self, original: Callable[[], None]) -> None:
        """By default, a resume forgets the patience of early stopping. The script alone would not have restarted."""
        original()
        if self._context.rank.leader.is_restarted:
            self._state.load_callbacks(self._trainer.state.stateful_callbacks)

    def _load_best(self, original: Callable[[], None]) -> None:
        self._context.check_best(self._trainer.state.best_model_checkpoint)
        original()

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
            if self._controller.has_synced and self._controller.division == BATCHES and recipe.micro_batches == 1:
                context.say_once(
                    "this later training runs undivided, since slices might change its loss. To share it, accumulate "
                    "a micro-batch for each machine"
                )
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
                self._slices = self._context.data.slices.find_latest(count) or [None] * count
                self._tokens = LoadedTokens(self._trainer, *loaded[:2])
                if self._planned_steps < _CHECKED_STEPS:
                    self._repeats_batches = count > 1 and _are_equal(*loaded[0][:2])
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
        self._planned_steps += 1
        plan = self._context.begin_step(count, scales_loss=self._trainer.is_deepspeed_enabled)
        self._controller.set_accumulating(True)
        if self._skips_step:
            self._turn_optimizer_off()
        elif self._controller.needs_all_reduce:
            self._weigh_slices(plan)

    def _weigh_slices(self, plan: StepPlan) -> None:
        """With whole micro-batches, ``Trainer`` has counted the tokens of all machines. With slices, it has not."""
        tokens = self._tokens
        slices = [*(one.sliced for one in self._micro_batches), *self._slices]
        is_one_mean = plan.count == 1 and tokens.has_labels and self._controller.recipe.is_mean
        if None in slices or not (tokens.is_mean_of_step or is_one_mean):
            return
        if tokens.are_equal_on_ranks and len(tokens) == plan.count:
            own = tokens.count(index for index in plan.assigned if slices[index])
            self._controller.weigh_by_tokens(TokenCount(float(tokens.count(range(plan.count))), float(own)))
        elif tokens.has_sequences:
            self._controller.note_deviation(because(Cause.UNCOUNTED_TOKENS))

    def _complete_step(self) -> Tensor | float:
        """Complete the gradients, and return the loss to log. With local steps, that is a mean over the own tokens."""
        plan = self._controller.plan
        assert plan is not None
        tokens = self._tokens
        is_local = not self._controller.all_reduces
        loss = self._context.rank.gradients.complete(self._loss, self._compute)
        if is_local and tokens.is_mean_of_step and len(tokens) == plan.count:
            expected = tokens.count(range(plan.count)) * len(plan.computed) / plan.count
            return loss * expected / tokens.count(plan.computed)
        return loss

    @property
    def _skips_step(self) -> bool:
        """DeepSpeed steps the scheduler in its backward pass, so it computes even while it fast-forwards."""
        return self._controller.is_fast_forwarding and not self._trainer.is_deepspeed_enabled

    def _turn_optimizer_off(self) -> None:
        trainer = self._trainer
        inner = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        vars(trainer.optimizer)["_is_overflow"] = False  # (otherwise the scheduler would wait)
        self._optimizer_off.enter_context(
            replaced(trainer.optimizer, step=lambda *_: self._context.rank.skip_optimizer_step(inner))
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
                loss = loss + self._complete_step()
                self._state.unlogged_loss = self._state.unlogged_loss + loss.nan_to_num(0.0, 0.0, 0.0)
        if ends_step:
            self._micro_batches = []
            self._count = None
        return loss

    def _compute_due(self, *, ends_step: bool) -> None:
        due = self._controller.take_micro_batches(len(self._micro_batches) - 1, ends_step=ends_step)
        for index in due:
            # DeepSpeed steps after any backward pass that synchronizes.
            with assigned(self._trainer.accelerator, "sync_gradients", ends_step and index == due[-1]):
                self._compute_own(index)

    def _compute_own(self, index: int) -> None:
        micro_batch = self._micro_batches[index]
        with assigned(self._trainer, _DIVISOR, micro_batch.divisor):
            self._context.begin_micro_batch(micro_batch.sliced, self._trainer)
            self._loss += self._compute([index])
            self._context.rank.side_effects.after_micro_batch()
        if self._repeats_batches and self._controller.deviation is not None:
            raise UsageError(
                f"{type(self._trainer).__name__} repeats its batches and counts its calls of training_step, so "
                "machines that share a step would drop samples. Add --data own, and give each machine its own files"
            )

    def _compute(self, indices: Sequence[int]) -> Tensor:
        loss = self._zero()
        for micro_batch in (self._micro_batches[index] for index in indices):
            with assigned(self._trainer, _DIVISOR, micro_batch.divisor):
                own = micro_batch.train()
            if scale := self._controller.loss_scale():  # (a loss that does not count may be NaN)
                loss = loss + scale * own
        return loss

    def _check_calls(self) -> None:
        """A step has ended. The loop must have loaded and computed it through the methods that this adapter wraps."""
        controller = self._controller
        if self._expected_step is not None or not controller.shares_steps or controller.recipe.micro_batches == 1:
            return
        problem = "this Trainer bypasses get_batch_samples or training_step, so its micro-batches cannot be shared"
        if self._context.options.divide == "steps":
            raise UsageError(f"{problem}; use --divide epochs")
        self._context.say_once(problem)
        self._context.data.on_recipe(Recipe())

    def _check_step(self) -> None:
        if self._expected_step not in (None, self._trainer.state.global_step):
            raise UsageError(
                "this Trainer does not step where its accumulation ends, so the machines cannot share its "
                "micro-batches; upgrade Transformers, or add --divide epochs"
            )

    def _skip_evaluation(self) -> None:
        trainer = self._trainer
        if trainer.args.metric_for_best_model:
            self._context.note_skipped_evaluation()
        if not self._context.data.keeps_orders or trainer.eval_dataset is None:
            return
        # Each iterator draws a seed, and the order of the next epoch may follow from the same generator.
        with self._context.data.evaluating():
            for name in trainer.eval_dataset if isinstance(trainer.eval_dataset, dict) else [None]:
                next(iter(trainer.get_eval_dataloader(name)), None)

    def _end_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._check_step()
        if self._controller.global_step > self._earlier_steps:
            self._check_calls()
        self._optimizer_off.close()
        trainer = self._trainer
        control = self._trainer.control
        context = self._context
        if control.should_training_stop or (
            self._controller.shares_steps and (control.should_save or control.should_evaluate)
        ):
            context.rank.before_save()
        if context.adopt_history():
            self._adopted_step = trainer.state.global_step
            args = (args[0].fill_(self._state.unlogged_loss), None, *args[2:])  # (it has no norm of the gradients)
        if not self._controller.may_save and not control.should_training_stop:
            control.should_save = False
            # A trial must report the metrics that the run has kept, since they decide whether it is pruned.
            if control.should_evaluate and not trainer.state.is_hyper_param_search:
                self._skip_evaluation()
                control.should_evaluate = False
        if trainer.state.global_step > self._adopted_step and self._controller.fast_forwards(
            self._controller.completed_steps
        ):
            control.should_log = False
            vars(trainer)["_globalstep_last_logged"] = trainer.state.global_step
            args[0].zero_()  # (the sum of the losses since that step)
        result = original(*args, **kwargs)
        self._state.unlogged_loss = args[0].clone()
        return result


def _are_equal(one: object, other: object) -> bool:
    """Compare the tensors, numbers and texts of two micro-batches. Images and other objects are left out."""
    values = _list_values(one)
    return bool(values) and values == _list_values(other)


def _list_values(item: object) -> list[object]:
    if isinstance(item, Tensor):
        return [fingerprint(item)]
    if isinstance(item, (Mapping, list, tuple)):
        parts = item.values() if isinstance(item, Mapping) else item
        return [value for part in parts for value in _list_values(part)]
    return [item] if isinstance(item, (str, int, float)) else []
