"""Checks that each training of a restarted script begins with the inputs and the losses that it had at first."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

import torch
from torch import nn

from ..data.passes import Pass
from ..intercept.patch import Function
from ..script.gradients.backward import BackwardPasses
from ..shared.devices import accelerator_in_use
from ..shared.unrecorded import unrecorded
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


def find_difference(first: dict[str, Any], now: dict[str, Any]) -> str:
    """Return the first kind of which a restart has other values; empty if there is none."""
    for kind, values in first.items():
        tolerance = _TOLERANCE_OF_GPU if accelerator_in_use() and kind != "batches" else TOLERANCE
        if len(values) != len(now[kind]) or not all(map(are_close, values, now[kind], [tolerance] * len(values))):
            return kind
    return ""
