"""The mean loss of a rank's steps. The sums stay on their device until a sync point, which waits for it anyway."""

from __future__ import annotations

import torch
from torch import Tensor

from ...shared.parts import local_part


def _add(sums: dict[torch.device, Tensor], x: Tensor, factor: float = 1.0) -> None:
    """A script may have losses on several devices, and a copy would wait."""
    before = sums.get(x.device)
    sums[x.device] = x.float() * factor if before is None else torch.add(before, x, alpha=factor)


class StepLosses:
    """The loss of a step is the sum of its backward passes, as its gradient is. It counts by the rank's part of it."""

    def __init__(self) -> None:
        self._total: dict[torch.device, Tensor] = {}
        self._weight = 0.0
        self._begin_step()

    def _begin_step(self) -> None:
        self._step: dict[torch.device, Tensor] = {}
        self._fractions: list[float] = []
        self._of_framework: Tensor | None = None
        self._call: int | None = None

    def add(self, loss: Tensor, fraction: float, call: int | None) -> None:
        """Count a backward pass.

        Args:
            fraction: the rank's part of the batch.
            call: the number of the call of ``step()`` whose closure this is. L-BFGS repeats it with other weights.
        """
        if loss.is_meta or (call is not None and call == self._call):
            return
        self._call = call
        self._fractions.append(fraction)
        if fraction:  # (a loss that does not count may be NaN)
            _add(self._step, local_part(loss).reshape(()), fraction)

    def replace_step(self, loss: Tensor) -> None:
        """An adapter knows the loss of this step better, since it has counted the tokens."""
        self._of_framework = local_part(loss).mean()

    def end_step(self, micro_batches: float) -> None:
        """``micro_batches``: the fraction of them that the rank has contributed."""
        if weight := micro_batches * sum(self._fractions) / max(1, len(self._fractions)):
            self._weight += weight
            if self._of_framework is not None:
                _add(self._total, self._of_framework, weight)
            else:
                for part in self._step.values():
                    _add(self._total, part)
        self._begin_step()

    def take(self) -> tuple[float | None, float]:
        """Return the mean since the last call, and its weight in whole steps."""
        weight = self._weight
        total = sum(map(float, self._total.values()))
        self._total = {}
        self._weight = 0.0
        return total / weight if weight else None, weight
