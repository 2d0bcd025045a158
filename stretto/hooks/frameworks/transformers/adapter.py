"""The adapter of Hugging Face's ``Trainer`` and its subclasses."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace as replace_fields
from functools import partial
from typing import Any, Final

from ...data.lazy_batches import LazyBatch, load
from ...intercept.patch import replace, replaced
from ...shared.errors import UsageError
from ...shared.recipes import Recipe
from ..context import AdapterContext, counts_batches_itself
from .batches import SharedMicroBatches
from .callbacks import TrainerCallbacks
from .control import SharedControl
from .evaluation import divide_evaluation
from .grpo import SharedPrompts, share_prompts
from .recipe import read_recipe
from .state import TrainerState
from .step import TrainerStep

_NEEDED: Final = (
    "_inner_training_loop",
    "get_batch_samples",
    "_maybe_log_save_evaluate",
    "_load_callback_state",
    "_load_best_model",
    "_save_checkpoint",
    "_get_output_dir",
    "state.log_history",
    "state.best_metric",
)
_NEEDED_OF_CLASS: Final = (
    "_maybe_log_save_evaluate(self, tr_loss, grad_norm, ...)",
    "self._globalstep_last_logged",
    "self._total_loss_scalar",
)


class TrainerAdapter:
    """The patches that follow each training and evaluation of a ``Trainer``."""

    def __init__(self, context: AdapterContext) -> None:
        self._context = context

    def patch(self, module: Any) -> None:
        replace(module.Trainer, "train", self._train)
        replace(module.Trainer, "evaluation_loop", partial(divide_evaluation, self._context))
        for name in ("get_eval_dataloader", "get_test_dataloader", "evaluate", "predict", "evaluation_loop"):
            replace(module.Trainer, name, self._evaluate)
        TrainerCallbacks(self._context).patch(module)

    def _evaluate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """``Trainer`` turns gradients off only inside its loop."""
        with self._context.data.evaluating():
            return original(*args, **kwargs)

    def _train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._context.controller.training.is_run_by_trainer:
            return original(trainer, *args, **kwargs)
        self._context.rank.leader.begin_training()
        if not self._knows(trainer):
            self._context.data.on_recipe(Recipe())  # (in place of that of its accelerator)
            with self._context.run_by_trainer():
                return original(trainer, *args, **kwargs)
        with replaced(trainer, _inner_training_loop=partial(self._attempt, trainer)):
            named = args[0] if args else kwargs.pop("resume_from_checkpoint", None)
            return original(trainer, self._choose_checkpoint(trainer, named), *args[1:], **kwargs)

    def _knows(self, trainer: Any) -> bool:
        return self._context.knows(
            "Trainer",
            *((trainer, need) for need in _NEEDED),
            *((sys.modules["transformers.trainer"].Trainer, need) for need in _NEEDED_OF_CLASS),
            (sys.modules["accelerate.optimizer"].AcceleratedOptimizer, "self._is_overflow"),
        )

    def _choose_checkpoint(self, trainer: Any, named: Any) -> Any:
        if named is True and self._context.rank.leader.is_restarted:
            folder = trainer.args.output_dir  # (a backup may have none of its checkpoints)
            find_last = sys.modules["transformers.trainer_utils"].get_last_checkpoint
            named = find_last(folder) if os.path.isdir(folder) else None
        return self._context.choose_checkpoint(named)

    def _attempt(self, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """With ``auto_find_batch_size``, a training may begin again."""
        return _Training(self._context, trainer, kwargs.get("trial")).run(*args, **kwargs)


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
        self._has_drawn = False
        self._earlier_steps = context.controller.counter.global_step
        self._step = TrainerStep(context, trainer, self._state)
        self._work: SharedMicroBatches | SharedPrompts | None = None
        self._operations: int | None = None

    def run(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._checkpoint = kwargs.get("resume_from_checkpoint")
        methods = replaced(
            self._trainer,
            get_train_dataloader=self._make_loader,
            get_batch_samples=self._load_batches,
            training_step=self._train_batch,
            floating_point_ops=self._count_operations,
            _maybe_log_save_evaluate=self._end_step,
            _load_callback_state=self._load_callbacks,
            _load_best_model=self._load_best,
            _save_checkpoint=self._context.save_if_true,
        )
        control = SharedControl(self._context, self._trainer, args[0] if args else kwargs.get("batch_size", 0))
        history = self._context.rank.history.following(self._state)
        with history, self._context.run_by_trainer(), methods, closing(self._step), control.follow():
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
            if earlier := self._controller.counter.completed_steps:  # (the run counts on through a later training)
                recipe = replace_fields(recipe, steps=0, last_step=recipe.last_step and earlier + recipe.last_step)
            self._work = self._choose_work(recipe, loader)
            self._check_resume()
            is_undivided = recipe.micro_batches == 1 and context.data.loading.leaves_out_batches
            if self._controller.syncs.has_synced and is_undivided:
                context.say_once(
                    "this later training runs undivided, since slices might change its loss. To share it, accumulate "
                    "a micro-batch for each machine"
                )
            if self._controller.division.is_in_lockstep and self._trainer.is_deepspeed_enabled:
                self._controller.all_reduce.give_up("DeepSpeed")
        return loader

    def _choose_work(self, recipe: Recipe, loader: Any) -> SharedMicroBatches | SharedPrompts | None:
        context = self._context
        if prompts := share_prompts(context, self._trainer, self._step, recipe, loader):
            return prompts
        context.data.on_recipe(recipe, loader)
        if counts_batches_itself(self._trainer.accelerator):
            return None
        return SharedMicroBatches(context, self._trainer, self._step, loader)

    def _check_resume(self) -> None:
        """``Trainer`` computes its epoch from the steps of the checkpoint and the length of its loader."""
        controller = self._controller
        is_divided = not controller.training.wanted_division.is_in_lockstep and self._context.data.has_divided_loader
        is_shortened = is_divided and controller.training.recipe.steps > self._trainer.args.num_train_epochs
        if is_shortened and controller.training.recipe.resumes_whole_epochs:
            raise UsageError(
                f"{self._checkpoint} is from one machine, or from machines that have shared their steps. With divided "
                "epochs, Trainer would skip epochs after it; add --divide steps"
            )
        if controller.division.is_in_lockstep and controller.training.recipe.checkpoint == "divided":
            self._context.say_once(
                f"the epochs of {self._checkpoint} had fewer steps, so Trainer repeats some of their data. If joined "
                "machines have divided those epochs, stop, and add --divide epochs"
            )

    def _load_batches(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._work is not None and self._controller.division.is_in_lockstep:
            if not self._has_drawn:  # Which batches are this machine's depends on the step, also after a checkpoint.
                self._has_drawn = True
                self._step.announce()
            return self._work.draw(original, *args, **kwargs)
        loaded = original(*args, **kwargs)
        if len(loaded[0]):
            self._step.announce()
        return loaded

    def _train_batch(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return original(*args, **kwargs) if self._work is None else self._work.train(original, *args, **kwargs)

    def _count_operations(self, original: Callable[[Any], int], inputs: Any) -> int:
        """A batch that is not loaded counts like the latest one that was."""
        if not isinstance(inputs, LazyBatch) or self._operations is None:
            self._operations = original(load(inputs))
        return self._operations

    def _check_calls(self) -> None:
        """A step has ended. The loop must have loaded and computed it through the methods that this adapter wraps."""
        controller = self._controller
        shares_micro_batches = controller.division.is_in_lockstep and controller.training.recipe.micro_batches != 1
        if self._step.has_seen_batch or not shares_micro_batches:
            return
        problem = "this Trainer bypasses get_batch_samples or training_step, so its micro-batches cannot be shared"
        if self._context.options.divide == "steps":
            raise UsageError(f"{problem}; use --divide epochs")
        self._context.say_once(problem)
        self._context.data.on_recipe(Recipe())

    def _skip_evaluation(self) -> None:
        trainer = self._trainer
        if trainer.args.metric_for_best_model:
            self._context.note_skipped_evaluation()
        if not self._context.data.streams.keeps_orders or trainer.eval_dataset is None:
            return
        loading = self._context.data.loading
        # Each iterator draws a seed, and the order of the next epoch may follow from the same generator.
        with self._context.data.evaluating():
            for name in trainer.eval_dataset if isinstance(trainer.eval_dataset, dict) else [None]:
                loader = trainer.get_eval_dataloader(name)
                with loading.deferring(loading.prepare(loader, evaluates=True)):
                    next(iter(loader), None)

    def _end_step(
        self, original: Callable[..., Any], /, tr_loss: Any, grad_norm: Any, *args: Any, **kwargs: Any
    ) -> Any:
        self._step.check()
        if self._controller.counter.global_step > self._earlier_steps:
            self._check_calls()
        self._step.close()
        trainer = self._trainer
        control = self._trainer.control
        context = self._context
        self._step.correct_sum(tr_loss)
        uses_weights = control.should_save or control.should_evaluate
        if control.should_training_stop or (self._controller.division.is_in_lockstep and uses_weights):
            context.rank.before_save()
        if context.adopt_history():
            self._adopted_step = trainer.state.global_step
            tr_loss.fill_(self._state.unlogged_loss)
            grad_norm = self._state.grad_norm
        if context.must_ignore_notice or not (self._controller.orders.may_save or control.should_training_stop):
            control.should_save = False
            # A trial must report the metrics that the run has kept, since they decide whether it is pruned.
            if control.should_evaluate and not trainer.state.is_hyper_param_search:
                self._skip_evaluation()
                control.should_evaluate = False
        lacks_history = trainer.state.global_step > self._adopted_step
        if lacks_history and self._controller.orders.fast_forwards(self._controller.counter.completed_steps):
            control.should_log = False
            vars(trainer)["_globalstep_last_logged"] = trainer.state.global_step
            tr_loss.zero_()  # (the sum of the losses since that step)
        if control.should_log and isinstance(self._work, SharedPrompts):
            self._work.share_metrics()
        logged = len(self._state.logs)
        result = original(tr_loss, grad_norm, *args, **kwargs)
        self._state.unlogged_loss = tr_loss.clone()
        for entry in self._state.logs[logged:][::-1]:  # (of several datasets, the first one stays)
            context.rank.report_evaluation(entry)
        return result
