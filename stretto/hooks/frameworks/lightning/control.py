"""Lets a Lightning ``Trainer`` stop, save and validate when the leader's does, and by the leader's metrics."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch

from ...intercept.patch import assigned, replaced
from ...messages.leader import STOP
from ..context import AdapterContext

_STOPPING_HOOKS: Final = ("on_train_start", "on_train_batch_end", "on_validation_end", "on_train_epoch_end")
"""All machines call these. Any other hook may run only for this machine's micro-batches."""


class LightningControl:
    """The leader's decisions and metrics during one call of ``fit()``."""

    def __init__(self, context: AdapterContext, trainer: Any) -> None:
        self._context = context
        self._leader = context.rank.leader
        self._trainer = trainer
        self._metrics: dict[str, torch.Tensor] = {}  # The leader's, until Lightning computes new ones.
        self._has_stopped = False
        self._wants_stop = False
        self._validated_step = -1

    @contextmanager
    def follow(self, package: str) -> Iterator[None]:
        connector = type(self._trainer._logger_connector)
        read = connector.callback_metrics.fget

        def read_shared(owner: Any) -> Any:
            metrics = read(owner)
            metrics.update(self._metrics if owner.trainer is self._trainer else {})
            return metrics

        saver = sys.modules[f"{package}.callbacks"].ModelCheckpoint
        with (
            assigned(connector, "callback_metrics", property(read_shared)),
            replaced(saver, on_train_batch_end=self._save_by_clock),
        ):
            yield

    @property
    def _place(self) -> str:
        return self._context.locate(self._trainer.current_epoch if self._trainer.is_last_batch else None)

    @property
    def _is_between_steps(self) -> bool:
        return not self._trainer.fit_loop._should_accumulate()

    # Metrics

    def before_callbacks(self, hook: str, *, has_monitors: bool) -> None:
        if hook == "on_train_start":
            self._context.count_loaded_steps(self._trainer.global_step)
        if hook in ("on_train_batch_start", "on_validation_start", "on_train_epoch_end"):
            self._metrics = {}
        if not (has_monitors and self._is_monitored(hook)):
            return
        if self._context.controller.orders.may_save:
            self._share_metrics(hook)
        elif hook == "on_validation_end":
            self.recall_validation()

    def _share_metrics(self, hook: str) -> None:
        """The run keeps those of each validation, for a script that replays its steps."""
        own = {name: x for name, x in self._trainer.callback_metrics.items() if _is_number(x)}
        is_kept = hook == "on_validation_end" and self._context.controller.division.is_in_lockstep
        numbers = {name: x.item() for name, x in own.items()}
        shared = self._leader.share(f"metrics {hook} {self._place}", numbers, is_kept=is_kept)
        self._metrics = {name: torch.full_like(own[name], x) for name, x in shared.items() if name in own}
        if hook == "on_validation_end":
            self._context.rank.report_evaluation(shared)

    def recall_validation(self) -> None:
        """Give a replaying script the metrics that this validation has had.

        A run of version 0.4.0 has kept none. A scheduler that waits for a plateau fails without its metric, and gets
        its state back later.
        """
        trainer = self._trainer
        unknown = {config.monitor: math.nan for config in trainer.lr_scheduler_configs if config.reduce_on_plateau}
        kept = self._leader.share(f"metrics on_validation_end {self._place}", unknown, is_kept=True)
        device = trainer.lightning_module.device
        trainer.callback_metrics.update({name: torch.tensor(x, device=device) for name, x in kept.items()})

    def _is_monitored(self, hook: str) -> bool:
        trainer = self._trainer
        if hook == "on_validation_end":
            return not trainer.sanity_checking
        monitors = [callback for callback in trainer.callbacks if getattr(callback, "monitor", None)]
        if hook == "on_train_epoch_end":
            return bool(monitors) or any(config.reduce_on_plateau for config in trainer.lr_scheduler_configs)
        if hook != "on_train_batch_end" or not self._is_between_steps:
            return False
        intervals = filter(None, (getattr(callback, "_every_n_train_steps", 0) for callback in monitors))
        return any(trainer.global_step % interval == 0 for interval in intervals)

    # Decisions

    def after_hook(self, hook: str) -> None:
        trainer = self._trainer
        if hook == "on_train_start":
            self._leader.signals.watch()
        if hook not in _STOPPING_HOOKS or trainer.sanity_checking or self._has_stopped:
            return
        self._wants_stop |= trainer.should_stop
        if hook != "on_train_batch_end" or self._is_between_steps:
            self._has_stopped = self._decide(STOP, is_wished=self._wants_stop)
            self._wants_stop = False
        trainer.should_stop = self._has_stopped

    def _decide(self, action: str, *, is_wished: bool) -> bool:
        if action in self._leader.find_due():
            return True
        return is_wished and action in self._leader.decide(f"{action} {self._place}", [action])

    def _save_by_clock(self, original: Callable[..., None], callback: Any, /, *args: Any, **kwargs: Any) -> None:
        """The first thing that the callback broadcasts from rank 0 is whether its time has yet to come."""
        actions = [f"save {callback.state_key}"] if callback._train_time_interval is not None else []

        def broadcast(among_ranks: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            value = among_ranks(*args, **kwargs)
            if not actions:
                return value
            action = actions.pop()
            return not (self._is_between_steps and self._decide(action, is_wished=not value))

        with replaced(type(self._trainer.strategy), **({"broadcast": broadcast} if actions else {})):
            original(callback, *args, **kwargs)

    def should_validate(self, *, is_due: bool) -> bool:
        trainer = self._trainer
        if getattr(trainer, "_val_check_time_interval", None) is None or self._has_stopped:
            return is_due
        if not self._is_between_steps:
            return False
        if self._validated_step != trainer.global_step and self._decide("validate", is_wished=is_due):
            self._validated_step = trainer.global_step  # (Lightning may ask twice)
        return bool(self._validated_step == trainer.global_step)


def _is_number(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_complex()
