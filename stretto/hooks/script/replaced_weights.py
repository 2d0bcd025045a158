"""Notices that the script has loaded other weights between two steps, and trains on from them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from .parts import local_part

_NUMEL: Final = 32
_SAME_FRACTION: Final = 0.25
_HISTORY: Final = 16
"""Steps before the interval that tell whether the script changes its weights in every step."""
_ROUNDING: Final = 4
"""In units in the last place. Some scripts compute their weights back after an evaluation."""


class ReplacedWeights:
    """Copies a few elements of one tensor after each step and before the next, and compares them at the next round.

    So a swap for an evaluation does not count if the script swaps back. Neither does a change in every step, such as
    a normalization: that is a part of the training.
    """

    def __init__(self) -> None:
        self._tensor: Tensor | None = None
        self._after: Tensor | None = None
        self._pairs: list[tuple[Tensor, Tensor]] = []
        self._history: list[bool] = []

    def watch(self, tensors: Sequence[Tensor]) -> None:
        """Begin an interval. The watched tensor is one near the end, since rows of embeddings may never change."""
        large = [p for p in tensors if local_part(p).numel() >= _NUMEL]
        self._tensor = next(reversed(large or tensors), None)
        self.after_step()

    def after_step(self) -> None:
        self._after = self._copy()

    def before_step(self) -> None:
        if self._after is not None and (present := self._copy()) is not None:
            self._pairs.append((self._after, present))

    def _copy(self) -> Tensor | None:
        if self._tensor is None:
            return None
        x = local_part(self._tensor)
        return (x.view(-1) if x.is_contiguous() else x[0].flatten())[:_NUMEL].clone()

    def pop_replaced(self) -> bool:
        """Return whether the script has replaced the weights in this interval."""
        if not self._pairs:
            return False
        device = self._pairs[0][0].device
        after, before = (torch.stack([x.to(device) for x in side]).cpu() for side in zip(*self._pairs, strict=True))
        is_same = torch.isclose(after, before, rtol=_ROUNDING * torch.finfo(after.dtype).eps, atol=0, equal_nan=True)
        replaced = (is_same.float().mean(1) < _SAME_FRACTION).tolist()
        self._pairs, self._history = [], self._history[-_HISTORY:] + replaced
        return any(replaced) and 2 * sum(self._history) <= len(self._history)
