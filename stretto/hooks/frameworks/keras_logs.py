"""Gives Keras's callbacks the same logs of an epoch on all machines, so that they stop and lower the rate together."""

from __future__ import annotations

import json
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import torch

from ..intercept.patch import Function, replace, replaced
from ..script.link.leader import Leader
from ..shared.reasons import Cause, because
from ..shared.torch_internals import count_ranks
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController

_ROUNDING: Final = 1e-4


class KerasLogs:
    """Each machine has the training metrics of its slices. Their mean is weighted by their samples.

    That is not exact: all machines compute the first batches, and a metric such as AUC is no mean.
    """

    def __init__(self, controller: StepController, leader: Leader) -> None:
        self._controller = controller
        self._leader = leader
        self._samples: Any = 1.0
        self._has_replayed = False
        """Whether the metrics of this epoch have steps that the script has not really trained."""

    def patch(self, module: Any) -> None:
        replace(module.CallbackList, "on_train_batch_end", self._end_batch)
        replace(module.CallbackList, "on_epoch_end", self._end_epoch)

    def _end_batch(self, original: Function, callbacks: Any, /, *args: Any, **kwargs: Any) -> Any:
        """The validation resets the count before the epoch ends."""
        self._has_replayed |= not self._controller.orders.may_save
        if not self._has_replayed and (tracker := getattr(callbacks.model, "_loss_tracker", None)) is not None:
            self._samples = tracker.count.value.clone()
        return original(callbacks, *args, **kwargs)

    def _end_epoch(self, original: Function, callbacks: Any, /, epoch: int, logs: Any = None) -> Any:
        with unrecorded:
            own = {name: float(x) for name, x in (logs or {}).items() if _is_number(x)}
            shared = self._average(own) if self._is_shared else own
        inexact = {name for name, x in shared.items() if abs(own[name] - x) > _ROUNDING * abs(x)}
        if any(getattr(callback, "monitor", None) == name for callback in callbacks.callbacks for name in inexact):
            self._controller.training.note_deviation(because(Cause.UNEQUAL_METRICS))
        for name, x in shared.items():
            logs[name] = torch.tensor(x, dtype=torch.float64, device="cpu").item()  # A restart replays this read.
        self._has_replayed = False
        with ExitStack() as watches:
            for callback in filter(_is_of_script, callbacks.callbacks if inexact else ()):
                watches.enter_context(replaced(callback, on_epoch_end=partial(self._watch, callbacks.model, inexact)))
            return original(callbacks, epoch, logs)

    def _watch(self, model: Any, inexact: set[str], original: Function, /, epoch: int, logs: dict[str, Any]) -> None:
        """Notice a callback of the script that reads an inexact metric, and then stops or changes the rate."""
        before = _read_choices(model)
        original(epoch, watched := _WatchedLogs(logs))
        logs.clear()
        logs.update(watched)
        if watched.names & inexact and _read_choices(model) != before:
            self._controller.training.note_deviation(because(Cause.UNEQUAL_METRICS))

    @property
    def _is_shared(self) -> bool:
        controller = self._controller
        is_active = controller.syncs.has_synced and controller.all_reduce.is_needed and controller.orders.may_save
        return is_active and count_ranks() == 1

    def _average(self, own: dict[str, float]) -> dict[str, float]:
        place = f"logs after step {self._controller.counter.global_step}"
        texts = self._leader.gather(place, json.dumps([0 if self._has_replayed else float(self._samples), own]))
        parts = [json.loads(ranks[0]) for _, ranks in sorted(texts.items())]
        parts = [(samples, logs) for samples, logs in parts if samples] or [(1, own)]
        total = sum(samples for samples, _ in parts)
        return {name: sum(samples * logs.get(name, x) for samples, logs in parts) / total for name, x in own.items()}


class _WatchedLogs(dict[str, Any]):
    """Logs that remember the ``names`` that were read."""

    names = frozenset[str]()

    def __getitem__(self, name: str) -> Any:
        self.names |= {name}
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        self.names |= {name}
        return super().get(name, default)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # (a script may save its logs)


def _is_of_script(callback: Any) -> bool:
    return not str(getattr(callback.on_epoch_end, "__module__", "")).startswith("keras.")


@unrecorded
def _read_choices(model: Any) -> tuple[bool, float]:
    return bool(model.stop_training), float(getattr(model.optimizer, "learning_rate", 0))


def _is_number(x: object) -> bool:
    return isinstance(x, float) or (isinstance(x, torch.Tensor) and not x.ndim)
