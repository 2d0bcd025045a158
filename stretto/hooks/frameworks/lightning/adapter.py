"""The adapter of Lightning's ``Trainer``. Its loop goes through all batches, and computes only this machine's."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace as replace_fields
from functools import partial
from typing import Any, Final

import torch

from ...calls.forward_pass import ForwardPass
from ...intercept.patch import assigned, replace, replaced
from ...script.history.verdict import LOST_METRICS
from ...shared.reasons import Cause, because
from ...shared.recipes import Recipe
from ...shared.shortcuts import SKIPPING
from ..context import AdapterContext, MicroBatchQueue
from ..signatures import has
from .batches import LightningBatches
from .control import LightningControl
from .csv_rows import cut_later_rows
from .log_folders import LogFolders
from .loggers import Loggers
from .state import MONITORS, LightningState, is_one_of
from .step_logs import StepLogs

_NAME: Final = "Lightning"
_NEEDED: Final = (
    "epoch_loop.automatic_optimization.run(optimizer, batch_idx, kwargs)",
    "epoch_loop.automatic_optimization._make_zero_grad_fn(batch_idx, optimizer)",
    "epoch_loop.automatic_optimization.optim_progress.optimizer.step",
    "epoch_loop._should_check_val_fx",
    "epoch_loop.val_loop.run",
    "epoch_loop.val_loop.setup_data()",
    "epoch_loop.val_loop._combined_loader",
    "_should_accumulate()",
    "on_run_end",
    "_data_fetcher",
    "epoch_loop._results.batch",
    "epoch_loop._results.batch_size",
)
"""What the fit loop must have, with the parameters of each method whose arguments the adapter reads or supplies."""


class LightningAdapter:
    """The patches that follow each call of Lightning's ``fit()``."""

    def __init__(self, context: AdapterContext) -> None:
        self._context = context
        self._calls: Any = None
        self._loggers: Loggers

    def patch(self, module: Any) -> None:
        if self._context.knows(_NAME, (module.Trainer, "_run"), (module, "call")):
            self._calls = module.call
            context = self._context
            package = _package_of(module.call)
            self._loggers = Loggers(context.rank.leader, package, context.controller, lambda: context.is_repeating)
            LogFolders(context).patch(package)
            replace(module.Trainer, "_run", self._run)
            if has(module.call, "_interrupt"):
                replace(module.call, "_interrupt", self._interrupt)

    def _interrupt(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """After an exception or SIGTERM has ended ``_run``, callbacks may save."""
        with _without_monitors(trainer) if self._context.lacks_weights else nullcontext():
            return original(trainer, *args, **kwargs)

    def _run(self, original: Callable[..., Any], trainer: Any, model: Any, /, *args: Any, **kwargs: Any) -> Any:
        self._loggers.patch(map(type, trainer.loggers))
        if trainer.state.fn != "fit" or self._context.controller.training.is_run_by_trainer or not self._knows(trainer):
            return original(trainer, model, *args, **kwargs)
        self._context.rank.leader.begin_training()
        if "ckpt_path" in kwargs:
            kwargs["ckpt_path"] = self._context.choose_checkpoint(kwargs["ckpt_path"])
        with self._context.run_by_trainer(), _Fitting(self._context, trainer, model).follow(self._calls):
            return original(trainer, model, *args, **kwargs)

    def _knows(self, trainer: Any) -> bool:
        return self._context.knows(
            _NAME,
            *((trainer.fit_loop, need) for need in _NEEDED),
            (type(trainer), "_results"),
            (trainer, "_logger_connector._callback_metrics"),
            (sys.modules[type(trainer.fit_loop).__module__], "_request_dataloader"),
            (sys.modules[f"{_package_of(self._calls)}.callbacks"].ModelCheckpoint, "self._train_time_interval"),
            (self._calls, "_call_callback_hooks"),
            (self._calls, "_call_lightning_module_hook"),
        )


def _package_of(calls: Any) -> str:
    return str(calls.__name__).removesuffix(".trainer.call")


def _log_once(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    """Under DDP, ``training_step`` is inside the call of a module, which a comparison of slices repeats."""
    if not ForwardPass.is_repeating:
        original(*args, **kwargs)


def _without_monitors(trainer: Any) -> AbstractContextManager[None]:
    return assigned(trainer, "callbacks", [one for one in trainer.callbacks if not is_one_of(one, MONITORS)])


def _list_accumulations(trainer: Any) -> list[int]:
    """Return each number of micro-batches that the steps of some epoch have."""
    for callback in trainer.callbacks:
        if is_one_of(callback, {"GradientAccumulationScheduler"}):
            return list(callback.scheduling.values())
    return [trainer.accumulate_grad_batches]


class _Fitting:
    """One call of ``fit()``. It patches classes, because scripts copy and pickle models that refer to their trainer."""

    def __init__(self, context: AdapterContext, trainer: Any, model: Any) -> None:
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._control = LightningControl(context, trainer)
        self._state = LightningState(trainer, lambda: context.controller.training.is_alone, self._cut_rows)
        self._is_automatic = model.automatic_optimization and not trainer.strategy.handles_gradient_accumulation
        self._queue: MicroBatchQueue | None = None
        self._batches = LightningBatches(context, trainer)
        self._logs = StepLogs(context, trainer)
        self._is_first_batch = True
        self._skipped_epoch = 0  # The latest one with a validation that was skipped.
        self._computed: tuple[Any, Any] | None = None
        """The latest outputs, with their batch."""

    @contextmanager
    def follow(self, calls: Any) -> Iterator[None]:
        trainer = self._trainer
        epochs = self._trainer.fit_loop.epoch_loop
        self._context.data.on_recipe(self._read_recipe())
        optimization = type(epochs.automatic_optimization)
        with (
            replaced(sys.modules[type(trainer.fit_loop).__module__], _request_dataloader=self._make_loader),
            self._batches.follow(),
            self._logs.follow(),
            replaced(sys.modules[_package_of(calls)].LightningModule, log=_log_once),
            replaced(optimization, run=self._train_batch),
            replaced(sys.modules[optimization.__module__].Closure, closure=self._compute),
            replaced(type(epochs), _should_check_val_fx=self._should_validate),
            replaced(type(epochs.val_loop), run=self._sync_first),
            replaced(type(trainer.fit_loop), on_run_end=self._end),
            replaced(type(trainer), save_checkpoint=self._sync_first),
            replaced(type(trainer), save_checkpoint=self._context.save_if_true),
            replaced(calls, _call_callback_hooks=self._call_callbacks, _call_lightning_module_hook=self._call_hook),
            self._control.follow(_package_of(calls)),
            self._context.rank.history.following(self._state),
        ):
            self._context.rank.own_state.watch_early(self._state.restored_callbacks)
            yield

    def _cut_rows(self, writer: Any) -> None:
        """A machine that trains alone gets the files of its save. Another one may share the leader's file."""
        rank = self._context.rank
        if rank.own_state.is_leader() and not (self._controller.training.is_alone or rank.history.is_past()):
            cut_later_rows(writer, rank.own_state.logs.cut)

    def _make_loader(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loader = original(*args, **kwargs)
        self._context.data.name_training(loader)
        return loader

    def _read_recipe(self) -> Recipe:
        trainer = self._trainer
        if not self._is_automatic:
            return Recipe()
        ends_by_steps = trainer.max_steps > 0 and trainer.max_epochs in (None, -1)
        last_step = trainer.max_steps if ends_by_steps and not self._controller.counter.completed_steps else None
        return Recipe(
            framework=_NAME, micro_batches=min(_list_accumulations(trainer)), last_step=last_step, counts_steps=True
        )

    def _note_length(self) -> None:
        """Tell the run how long its first training is. Lightning knows that only once it has its loader."""
        controller = self._controller
        if controller.syncs.has_synced or not controller.division.is_in_lockstep:
            return
        if 0 < (steps := self._trainer.estimated_stepping_batches) < math.inf:
            recipe = controller.training.recipe
            last_step = int(steps) if steps == self._trainer.max_steps else recipe.last_step
            self._context.data.on_recipe(replace_fields(recipe, steps=int(steps), last_step=last_step))

    def _judge_checkpoint(self) -> None:
        """A run that has divided its epochs has made fewer steps than these epochs have."""
        trainer = self._trainer
        controller = self._controller
        has_loaded_epochs = trainer.ckpt_path and trainer.current_epoch
        if has_loaded_epochs and controller.division.is_in_lockstep and trainer.num_training_batches < math.inf:
            steps = trainer.current_epoch * (trainer.num_training_batches // max(_list_accumulations(trainer)))
            if trainer.global_step < 0.75 * steps:
                self._context.data.on_recipe(replace_fields(controller.training.recipe, checkpoint="divided"))

    def _train_batch(self, original: Callable[..., Any], owner: Any, optimizer: Any, index: int, inputs: Any) -> Any:
        trainer = self._trainer
        if owner.trainer is not trainer or not self._is_automatic:
            return original(owner, optimizer, index, inputs)
        if self._is_first_batch:
            self._is_first_batch = False
            self._note_length()
            self._judge_checkpoint()
        number = trainer.global_step + 1
        self._controller.announce_step(number, needs_full_sync=number == trainer.max_steps)
        if not self._controller.division.is_in_lockstep:
            return original(owner, optimizer, index, inputs)
        left = trainer.accumulate_grad_batches - index % trainer.accumulate_grad_batches
        queue = self._queue or MicroBatchQueue(self._context, min(left, trainer.num_training_batches - index))
        ends_step = not trainer.fit_loop._should_accumulate()
        self._queue = None if ends_step else queue
        self._controller.all_reduce.set_accumulating(True)
        due = () if self._can_skip_step() else queue.swap(inputs, ends_step=ends_step, owner=trainer.lightning_module)
        for own in due:
            with self._logs.computing(queue.due_index):
                computed = self._batches.compute(own, partial(original, owner, optimizer, index, own))
            self._context.rank.side_effects.after_micro_batch()
            self._check_monitors()
            self._computed = computed or self._computed
            return computed[0] if computed else {}
        if self._computed is not None:
            self._batches.show(self._computed[1])
        if (zero_grad := owner._make_zero_grad_fn(index, optimizer)) is not None:
            zero_grad()
        if ends_step:
            owner.optim_progress.optimizer.step.increment_ready()
            self._context.rank.skip_optimizer_step(optimizer)
            owner.optim_progress.optimizer.step.increment_completed()
        return {}

    def _check_monitors(self) -> None:
        """What ``training_step`` logs may cover only this machine's batches, or be no mean over the samples."""
        trainer = self._trainer
        logged = self._logs.inexact
        if not self._logs.are_shared:
            logged = {key.removeprefix("training_step.") for key in trainer._results}
        names = {name + ending for name in logged for ending in ("", "_step", "_epoch")}
        stoppers = [one for one in trainer.callbacks if is_one_of(one, {"EarlyStopping"})]
        for one in (*stoppers, *(config for config in trainer.lr_scheduler_configs if config.reduce_on_plateau)):
            if one.monitor in names:
                self._controller.training.note_deviation(because(Cause.FOLLOWS_OWN_METRIC, one.monitor))

    def _can_skip_step(self) -> bool:
        """The last step of an epoch computes a batch, because the hooks that follow expect what it logs.

        So does the first step of a replay, which creates the means that the save is going to fill.
        """
        creates_means = self._computed is None and self._controller.training.is_alone
        return self._controller.orders.is_fast_forwarding and not (self._trainer.is_last_batch or creates_means)

    def _compute(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Lightning unscales and clips after its closure, which runs inside the step of the optimizer."""
        run = partial(original, *args, **kwargs)
        result = self._context.carried_state.compute(self._trainer._results.batch, run, lambda result: result.loss)
        if self._is_automatic and self._controller.division.is_in_lockstep and self._queue is None:
            gradients = self._context.rank.gradients
            plan = self._controller.work.plan
            loss = 0.0 if result.loss is None else result.loss.sum()
            gradients.complete(loss, attach=partial(self._logs.pack, result.loss))
            self._logs.end_step(gradients.attachments, 1 if plan is None else plan.count)
            if self._controller.orders.is_fast_forwarding:
                for p in self._trainer.lightning_module.parameters():
                    p.grad = None if self._trainer.scaler is None else p.grad
        return result

    def _call_callbacks(
        self, original: Callable[..., Any], trainer: Any, name: str, /, *args: Any, **kwargs: Any
    ) -> Any:
        if trainer is self._trainer:
            self._context.adopt_history()
            self._control.before_callbacks(name, has_monitors=kwargs.get("monitoring_callbacks") is not False)
            original = original if name == "setup" else partial(self._call_quietly, original)
        return self._call_hook(original, trainer, name, *args, **kwargs)

    def _call_hook(self, original: Callable[..., Any], trainer: Any, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if trainer is not self._trainer:
            return original(trainer, name, *args, **kwargs)
        with self._context.rank.own_state.running_callback(may_train=not name.startswith("on_")):
            result = self._call_own_hook(original, name, *args, **kwargs)
        self._control.after_hook(name)
        return result

    def _call_own_hook(self, original: Callable[..., Any], name: str, /, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if not self._controller.division.is_in_lockstep:
            return original(trainer, name, *args, **kwargs)
        if name == "on_before_zero_grad":  # Each machine calls it once in each step.
            self._context.rank.side_effects.after_micro_batch()
        if name == "on_train_batch_end" and self._is_automatic:
            if self._computed is None:
                return None
            args = (*self._computed, *args[2:])
        return original(trainer, name, *args, **kwargs)

    def _call_quietly(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Use it for callbacks only. The module's hooks contain sync points, which describe the monitors' folders."""
        is_quiet = self._controller.division.is_in_lockstep and self._is_quiet()
        with _without_monitors(self._trainer) if is_quiet else nullcontext():
            return original(*args, **kwargs)

    def _is_quiet(self) -> bool:
        trainer = self._trainer
        if self._context.rank.history.is_past() or self._context.must_ignore_notice:
            return True
        is_last_epoch = 0 < (trainer.max_epochs or 0) <= trainer.current_epoch + trainer.is_last_batch
        return not self._controller.orders.may_save and trainer.global_step != trainer.max_steps and not is_last_epoch

    def _should_validate(self, original: Callable[..., bool], /, *args: Any, **kwargs: Any) -> bool:
        """A replay skips the validations, unless a hook of the script has failed without them."""
        is_due = self._control.should_validate(is_due=original(*args, **kwargs))
        trainer = self._trainer
        next_validation = self._skipped_epoch + (trainer.check_val_every_n_epoch or 1)
        if trainer.current_epoch > next_validation:  # Its hooks have had that whole epoch to miss a metric.
            self._context.data.shortcuts.end(SKIPPING)
        if not (is_due and self._is_quiet()):
            return is_due
        if trainer.fit_loop.epoch_loop.restarting:  # (Lightning would otherwise train a batch in its place)
            return True
        if any(getattr(callback, "monitor", None) for callback in trainer.callbacks):
            self._context.note_skipped_evaluation()
        if not self._context.data.shortcuts.begin(SKIPPING):
            if not self._context.rank.past.continues_save:  # (that puts back all variables and files)
                self._context.rank.verdict.fail(LOST_METRICS)
            return True
        self._control.recall_validation()
        self._skipped_epoch = trainer.current_epoch
        if self._context.data.streams.keeps_orders:  # (the next order follows from what these iterators draw)
            validation = trainer.fit_loop.epoch_loop.val_loop
            validation.setup_data()
            with torch.no_grad():
                for loader in validation._combined_loader.flattened:
                    iter(loader)
        return False

    def _sync_first(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._controller.division.is_in_lockstep and not self._trainer.interrupted:
            self._context.rank.try_before_save()
        return original(*args, **kwargs)

    def _end(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._context.rank.before_save()
        self._context.adopt_history()
        self._context.share_ending()
        for saver in self._state.savers:
            self._context.check_best(saver.best_model_path if saver.monitor and self._trainer.is_global_zero else None)
        return original(*args, **kwargs)
