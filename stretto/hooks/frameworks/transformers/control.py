"""Makes the ``TrainerControl`` of a training that of the leader, and lets all machines retry together."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from ...intercept.patch import replaced
from ...messages.leader import STOP
from ...shared.errors import RetryElsewhere
from ..context import AdapterContext
from .callbacks import locate

_END_EPOCH: Final = "end epoch"
_FLAGS: Final = {
    STOP: "should_training_stop",
    _END_EPOCH: "should_epoch_stop",
    "save": "should_save",
    "evaluate": "should_evaluate",
}


class SharedControl:
    """The leader's decisions during one attempt of ``train()``, which has this batch size."""

    def __init__(self, context: AdapterContext, trainer: Any, batch_size: int) -> None:
        self._context = context
        self._leader = context.rank.leader
        self._trainer = trainer
        self._batch_size = batch_size
        self._module = sys.modules["transformers.trainer_callback"]

    @contextmanager
    def follow(self) -> Iterator[None]:
        try:
            with replaced(self._trainer.callback_handler, call_event=self._call):
                yield
        except RuntimeError as e:
            is_out_of_memory = sys.modules["accelerate.utils.memory"].should_reduce_batch_size(e)
            if is_out_of_memory and self._trainer.args.auto_find_batch_size:
                self._join_retry()
            raise

    def _join_retry(self) -> None:
        step = self._leader.find_retry(self._batch_size)
        needs_sync = False
        if step is None:
            step, needs_sync = self._leader.call_retry(self._batch_size)
        self._context.rank.abandon_training(step, needs_sync=needs_sync)

    def _call(self, original: Callable[..., Any], event: str, args: Any, state: Any, control: Any, **more: Any) -> Any:
        if event == "on_train_end":
            self._check_retry()
            self._context.share_ending()
        before = _read(control)
        control = original(event, args, state, control, **more)
        if event == "on_step_begin":  # (the loader has then drawn what it has drawn elsewhere)
            self._check_retry()
        if event == "on_train_begin":
            self._context.count_loaded_steps(state.global_step)
            self._leader.signals.watch()
        due = self._leader.find_due() if event == "on_step_end" else frozenset()
        wished = _read(control) - before - due
        if not self._context.controller.orders.may_save:
            wished.discard(_END_EPOCH)  # (the run has ended its epoch here too, and keeps no record of that)
        if wished and (wished := wished - self._find_scheduled(event, args, state)):
            due |= self._leader.decide(f"{event} {locate(self._context, state)}", wished)
        for action in wished | due:
            setattr(control, _FLAGS[action], action in due)
        if control.should_training_stop:  # (the last save deletes old checkpoints)
            self._context.rank.wait_for_checkpoints()
            if event in ("on_step_end", "on_epoch_end") and self._context.rank.history.is_past():
                self._skip_last_save(state, control)
        return control

    def _skip_last_save(self, state: Any, control: Any) -> None:
        """The script lacks the weights of this step. Its checkpoint would replace the true ones."""
        control.should_save = False
        control.should_evaluate &= state.is_hyper_param_search
        self._context.share_ending()
        if not os.path.exists(state.best_model_checkpoint or ""):
            state.best_model_checkpoint = None

    def _check_retry(self) -> None:
        if self._leader.find_retry(self._batch_size) is not None:
            raise RetryElsewhere

    def _find_scheduled(self, event: str, args: Any, state: Any) -> set[str]:
        """Return what follows from the arguments, and so is equal on all machines."""
        control = self._module.TrainerControl()
        if event in ("on_step_end", "on_epoch_end"):
            getattr(self._module.DefaultFlowCallback(), event)(args, state, control)
        return _read(control)


def _read(control: Any) -> set[str]:
    return {action for action, flag in _FLAGS.items() if getattr(control, flag)}
