"""Checks that each training of a restarted script begins with the inputs and the losses that it had at first."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import nn

from ..intercept.patch import Function
from ..shared.devices import accelerator_in_use
from ..shared.unrecorded import unrecorded
from .samples import TOLERANCE, are_close, measure, take_samples

_MAX_VALUES: Final = 8
_TOLERANCE_OF_GPU: Final = 0.02
"""A GPU adds in any order, and may compute in half precision."""


class FirstSteps:
    """The measures of the latest batches, inputs and losses, while it ``is_watching``."""

    def __init__(self) -> None:
        self.is_watching = True
        self._batch: list[torch.Tensor] = []
        self._found: dict[str, list[list[float]]] = {"batches": [], "inputs": [], "losses": []}

    def _add(self, kind: str, numbers: list[float]) -> None:
        self._found[kind] = [*self._found[kind], numbers][-_MAX_VALUES:]

    def on_batch(self, batch: object) -> None:
        self._batch = take_samples(batch) if self.is_watching else []

    def on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if self.is_watching and torch.is_grad_enabled() and module.training and not unrecorded.depth:
            with unrecorded:
                data = [x for x in (*args, *kwargs.values()) if not getattr(x, "requires_grad", False)]
                self._add("inputs", measure(take_samples(data)))
        return proceed(module, *args, **kwargs)

    @unrecorded
    def on_loss(self, loss: float | None) -> None:
        self._add("batches", measure(self._batch))
        self._add("losses", [] if loss is None else [loss])

    def end(self, count: int = _MAX_VALUES) -> dict[str, list[list[float]]]:
        """Stop watching, and return the last measures of each kind."""
        found = {kind: values[-count:] for kind, values in self._found.items()}
        self._found = {kind: [] for kind in found}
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
