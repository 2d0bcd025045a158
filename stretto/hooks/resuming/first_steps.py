"""Checks that each training of a restarted script begins with the inputs and the losses that it had at first."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn

from ..data.passes import Pass
from ..files.processes import CommandProcess
from ..intercept import points
from ..intercept.patch import Function
from ..script.gradients.backward import BackwardPasses
from ..script.rank import Rank
from ..shared.devices import accelerator_in_use
from ..shared.features import Feature
from ..shared.logging import logger
from ..shared.reasons import Cause, because
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .samples import TOLERANCE, are_close, measure, take_samples

_MAX_VALUES: Final = 8
_TOLERANCE_OF_GPU: Final = 0.02
"""A GPU adds in any order, and may compute in half precision."""


class FirstSteps:
    """The measures of the latest batches, inputs and losses, while it ``is_watching``."""

    def __init__(self, backward: BackwardPasses) -> None:
        self._backward = backward
        self.is_watching = True
        self._batch: list[torch.Tensor] = []
        self._found = {kind: deque[list[float]](maxlen=_MAX_VALUES) for kind in ("batches", "inputs", "losses")}

    def on_batch(self, current: Pass, batch: object) -> None:
        if current.has_gradients:
            self._batch = take_samples(batch) if self.is_watching else []

    def on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if self.is_watching and torch.is_grad_enabled() and module.training and not unrecorded.depth:
            with unrecorded:
                data = [x for x in (*args, *kwargs.values()) if not getattr(x, "requires_grad", False)]
                self._found["inputs"].append(measure(take_samples(data)))
        return proceed(module, *args, **kwargs)

    def on_backward(self) -> None:
        if self.is_watching:
            with unrecorded:
                loss = self._backward.loss
                self._found["batches"].append(measure(self._batch))
                self._found["losses"].append([] if loss is None else [loss])

    def end(self, count: int = _MAX_VALUES) -> dict[str, list[list[float]]]:
        """Stop watching, and return the last measures of each kind."""
        found = {kind: list(values)[-count:] for kind, values in self._found.items()}
        for values in self._found.values():
            values.clear()
        self._batch = []
        self.is_watching = False
        return found


class FirstStepsCheck:
    """Attaches the measures to the save, or compares them. ``is_exact`` tells whether a later training is computed."""

    def __init__(
        self, rank: Rank, controller: StepController, process: CommandProcess, is_exact: Callable[[], bool]
    ) -> None:
        self._rank = rank
        self._controller = controller
        self._process = process
        self._is_exact = is_exact
        self._steps = FirstSteps(rank.backward)

    def install(self) -> None:
        points.BATCH.set(Feature.FIRST_STEPS, self._steps.on_batch)
        points.BACKWARD_END.set(Feature.FIRST_STEPS, self._steps.on_backward)
        points.NEW_OPTIMIZER.set(Feature.FIRST_STEPS, self._on_optimizer)
        points.FIRST_UPDATE.set(Feature.FIRST_STEPS, self._before_first_update)
        points.BEFORE_FIRST_SYNC.set(Feature.FIRST_STEPS, lambda: self._end(_MAX_VALUES))

    def _on_optimizer(self, _: object) -> None:
        self._steps.is_watching = True
        points.MODULE_CALL.set(Feature.FIRST_STEPS, self._steps.on_module)

    def _before_first_update(self, _: object) -> None:
        if self._controller.syncs.has_synced and self._steps.is_watching:
            self._end(1)

    @unrecorded
    def _end(self, count: int) -> None:
        found = self._steps.end(count)
        points.MODULE_CALL.set(Feature.FIRST_STEPS, None)
        training = self._controller.training
        is_later = self._controller.syncs.has_synced
        if not (training.is_alone or training.is_undivided):
            return
        name = f"first-steps-{self._rank.number}-{self._controller.counter.global_step * is_later}"
        with self._process.watch.paused():
            if (first := self._process.attachments.read(name)) is None or self._process.is_later:
                self._process.attachments.write(name, found)
                return
        is_computed = not is_later or (self._is_exact() and not training.is_run_by_trainer)
        if is_computed and (kind := find_difference(first, found)):
            difference = f"its first steps have other {kind} than at its first start"
            training.note_deviation(because(Cause.OTHER_TRAINING, difference))
            logger.warning(f"the restarted script trains on, but {difference}. So its result may not be its own")


def find_difference(first: dict[str, Any], now: dict[str, Any]) -> str:
    """Return the first kind of which a restart has other values; empty if there is none."""
    for kind, values in first.items():
        tolerance = _TOLERANCE_OF_GPU if accelerator_in_use() and kind != "batches" else TOLERANCE
        if len(values) != len(now[kind]) or not all(map(are_close, values, now[kind], [tolerance] * len(values))):
            return kind
    return ""
