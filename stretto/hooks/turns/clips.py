"""Lets a step without an update show the gradient norms of the last update, before and after each clipping."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from weakref import ref

import torch
from torch import Tensor

from ..intercept.tensors import peek_gradient
from ..shared.torch_internals import multiply_all

_EPSILON: Final = 1e-6
"""``clip_grad_norm_()`` adds it to the norm."""


class RepeatedClips:
    """The calls of ``clip_grad_norm_()`` in the latest step with an update."""

    def __init__(self) -> None:
        self._calls: list[tuple[Tensor, float]] = []  # Each has its norm and its limit.
        self._recorded_step = self._repeated_step = 0
        self._repeated = 0
        self._applied: list[tuple[list[ref[Tensor]], Tensor, float]] = []

    def forget_gradients(self) -> None:
        """Call it before new ones are computed."""
        self._applied = []

    def record(self, step: int, parameters: Sequence[Tensor], norm: Tensor, limit: float) -> None:
        if step != self._recorded_step:
            self._recorded_step = step
            self._calls = []
            self._applied = []
        self._calls.append((norm.detach().clone(), limit))
        self._applied.append(([*map(ref, parameters)], *self._calls[-1]))

    def repeat(self, step: int, parameters: Sequence[Tensor]) -> Tensor:
        """Clip these parameters as the same call has, and return its norm."""
        self._repeated = self._repeated + 1 if step == self._repeated_step else 0
        self._repeated_step = step
        if not self._calls:
            return torch.zeros(())
        # After a norm that was not finite, the loop may have made the same step with another batch.
        calls = [(norm, limit) for norm, limit in self._calls if norm.isfinite()] or self._calls
        norm, limit = calls[self._repeated % len(calls)]
        _scale(parameters, _find_factor(norm, limit))
        self._applied.append(([*map(ref, parameters)], norm, limit))
        return norm.clone()

    def undo(self) -> None:
        """Give the gradients that an idle step shows the size that they had before the clipping."""
        while self._applied:
            references, norm, limit = self._applied.pop()
            _scale([p for find in references if (p := find()) is not None], 1 / _find_factor(norm, limit))


def _find_factor(norm: Tensor, limit: float) -> float:
    factor = float(limit) / (float(norm) + _EPSILON)
    return factor if 0 < factor < 1 else 1.0


@torch.no_grad()
def _scale(parameters: Sequence[Tensor], factor: float) -> None:
    if factor != 1:
        multiply_all([x for x in map(peek_gradient, parameters) if x is not None], factor)
